"""Resolving --nodes and --within-node."""

from collections.abc import Sequence
from functools import partial

import pytest

from helpers import wait_all
from lasgd.commands.multi_gpu_options import collapse_nodes, reject_nodes, resolve_nodes
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.recipe.intra_node_ddp import _wait_check_gpus, wait_agreed_nodes
from lasgd.recipe.settings import SimulationSettings, TrainSettings
from scripted_network import ScriptedNetwork


def nodes(environment: dict[str, str] | None = None, **settings) -> int | None:
    return resolve_nodes(TrainSettings(**settings), environment or {}).nodes


def test_every_rank_trains_by_itself_unless_nodes_are_asked_for():
    assert nodes(ranks=4) is None
    assert nodes(ranks=4, nodes=2) == 2
    assert nodes(ranks=4, nodes=4) is None, "nodes of one rank"
    assert nodes(ranks=4, within_node="async") is None


def test_a_machine_of_an_elastic_run_can_be_a_single_node():
    assert nodes(ranks=4, within_node="sync", elastic=True) == 1
    assert nodes(ranks=1, nodes=1, within_node="sync", elastic=True) is None


def test_torchrun_determines_how_many_nodes_there_are():
    assert nodes({"LOCAL_WORLD_SIZE": "4"}, ranks=8, within_node="sync") == 2
    assert nodes({"LOCAL_WORLD_SIZE": "8"}, ranks=8, nodes=2) == 2, (
        "one machine that stands for two"
    )


@pytest.mark.parametrize(("gpus", "found"), [(0, None), (1, None), (4, 2), (8, 2)])
def test_with_a_gpu_for_every_rank_the_ranks_of_a_node_train_together_by_themselves(
    monkeypatch, gpus, found
):
    monkeypatch.setattr("lasgd.library.common.devices.count_accelerators", lambda: gpus)
    environment = {"LOCAL_WORLD_SIZE": "4"}
    assert nodes(environment, ranks=8) == found
    assert nodes(environment, ranks=8, device="cpu") is None
    assert nodes(environment, ranks=8, algorithm="sync_sgd") is None
    assert nodes(environment, ranks=4) is None, "a single node"


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"nodes": 3}, "4 ranks cannot be divided among them equally"),
        ({"within_node": "sync"}, "all ranks are on one node, .* --nodes 2"),
        ({"within_node": "sync", "nodes": 4}, "each node has only one rank"),
        ({"nodes": 2, "within_node": "async"}, "cannot be combined with --within-node async"),
        ({"nodes": 2, "algorithm": "sgp"}, "sgp does not support nodes"),
    ],
)
def test_conflicting_options_are_refused(settings, said):
    with pytest.raises(ConfigurationError, match=said):
        nodes(ranks=4, **settings)


def test_links_that_would_not_be_slow_are_refused_under_torchrun():
    assert nodes(ranks=4, nodes=2, condition="link=1gbit") == 2
    with pytest.raises(ConfigurationError, match="under torchrun links cannot be emulated"):
        nodes({"RANK": "0", "LOCAL_WORLD_SIZE": "2"}, ranks=4, nodes=2, condition="link=1gbit")


def test_nodes_with_different_numbers_of_ranks_are_refused():
    with pytest.raises(ConfigurationError, match="5 ranks, of which 3 are on this node"):
        nodes({"LOCAL_WORLD_SIZE": "3"}, ranks=5, within_node="sync")


@pytest.mark.parametrize(("local", "size"), [(2, 1), (2, 2), (4, 2), (1, 2), (3, 2), (2, 4)])
def test_the_ranks_of_a_node_are_on_one_machine(monkeypatch, local, size):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(local))
    found = agreed([8 // size] * 8)
    if local % size == 0:
        assert found == [8 // size] * 8
    else:
        assert all(
            f"make nodes of {size}, but the machine of rank 0 has {local}" in str(error)
            for error in found
        )


def test_with_unequal_machines_every_rank_trains_by_itself(monkeypatch):
    monkeypatch.setattr("lasgd.library.common.devices.count_accelerators", lambda: 8)
    assert nodes({"LOCAL_WORLD_SIZE": "8"}, ranks=9) is None


def agreed(nodes_of_ranks: Sequence[int | None], within_node: str = "sync") -> list[object]:
    network = ScriptedNetwork(len(nodes_of_ranks), deliver_at_once=True)
    settings = [TrainSettings(nodes=nodes, within_node=within_node) for nodes in nodes_of_ranks]
    groups = [RankGroup.from_transport(network.group(rank)) for rank in range(len(settings))]
    return wait_all(
        [
            partial(wait_agreed_nodes, group, own)
            for group, own in zip(groups, settings, strict=True)
        ]
    )


def test_ranks_choose_nodes_by_themselves_only_where_machines_are_alike():
    assert agreed([2, 2, 2, 2], "auto") == [2] * 4
    assert agreed([2, 2, 2, 2, 4, 4, 4, 4], "auto") == [None] * 8, "machines with 4, 2 and 2 ranks"
    assert agreed([None, None, 3, 3, None, None], "auto") == [None] * 6, (
        "only one machine has enough GPUs"
    )


def test_a_resumed_run_keeps_its_nodes(monkeypatch):
    monkeypatch.setattr("lasgd.library.common.devices.count_accelerators", lambda: 4)
    environment = {"LOCAL_WORLD_SIZE": "4"}
    begun = resolve_nodes(TrainSettings(ranks=8), environment)
    assert begun.nodes == 2 and resolve_nodes(begun, environment, resumes=True) == begun
    alone = TrainSettings(ranks=8)  # as it was on machines that differed
    assert resolve_nodes(alone, environment, resumes=True) == alone
    asked = resolve_nodes(TrainSettings(ranks=8, nodes=4), environment)
    assert resolve_nodes(asked, environment, resumes=True) == asked


def test_explicit_nodes_are_distinguished_from_automatic_ones():
    assert resolve_nodes(TrainSettings(ranks=4, nodes=2), {}).within_node == "sync"
    errors = agreed([2, None], "sync")
    assert all("ranks disagree" in str(error) for error in errors)


def test_mismatched_node_counts_raise_on_all_machines():
    assert agreed([2, 2, 2, 2]) == [2] * 4
    for words, said in (
        ([4, 4, 2], "4 nodes, rank 2 with 2 nodes"),
        ([None, 2], "none, rank 1 with 2 nodes"),
    ):
        errors = agreed(words)
        assert {type(error) for error in errors} == {ConfigurationError}
        assert {str(error) for error in errors} == {str(errors[0])}
        assert said in str(errors[0])


def test_ranks_that_share_a_gpu_are_named():
    network = ScriptedNetwork(3, deliver_at_once=True)
    errors = wait_all(
        [
            lambda rank=rank: _wait_check_gpus(network.group(rank), "ABA"[rank], 10.0)
            for rank in range(3)
        ]
    )
    assert all("ranks 0 and 2 share a GPU" in str(error) for error in errors)


def test_a_simulation_takes_a_node_for_one_rank_with_all_its_samples():
    settings = collapse_nodes(SimulationSettings(ranks=64, nodes=8, batch_size=32))
    assert (settings.world_size, settings.batch_size, settings.nodes) == (8, 256, None)
    with pytest.raises(ConfigurationError, match="10 ranks cannot be divided"):
        collapse_nodes(SimulationSettings(ranks=10, nodes=4))


def test_other_commands_say_what_to_do_instead():
    with pytest.raises(ConfigurationError, match="Use one rank per node"):
        reject_nodes(TrainSettings(nodes=2))
