"""Resolving --nodes."""

import pytest

from lasgd.commands.validation import collapse_nodes, reject_nodes, resolve_nodes
from lasgd.errors import ConfigurationError
from lasgd.lab.recipe.settings import SimulationSettings, TrainSettings


def resolve(local_ranks: int | None = None, **settings) -> TrainSettings:
    return resolve_nodes(TrainSettings(ranks=4, **settings), local_ranks)


def test_every_rank_trains_by_itself_unless_nodes_are_asked_for():
    assert resolve().nodes is resolve(local_ranks=2).nodes is None
    assert resolve(nodes=2).nodes == 2
    assert resolve(nodes=4).nodes is None, "nodes of one rank"


def test_nodes_make_a_run_elastic_except_under_torchrun():
    assert resolve(nodes=2).elastic and not resolve(local_ranks=2, nodes=2).elastic


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"nodes": 3}, "4 ranks cannot be divided among them equally"),
        ({"nodes": 2, "algorithm": "sgp"}, "sgp does not support nodes"),
        ({"nodes": 2, "local_ranks": 3}, "must be on one machine"),
        ({"nodes": 2, "local_ranks": 2, "condition": "link=1gbit"}, "cannot be emulated"),
    ],
)
def test_conflicting_options_are_refused(settings, said):
    with pytest.raises(ConfigurationError, match=said):
        resolve(**settings)


def test_a_simulation_takes_a_node_for_one_rank_with_all_its_samples():
    settings = collapse_nodes(SimulationSettings(ranks=64, nodes=8, batch_size=32))
    assert (settings.world_size, settings.batch_size, settings.nodes) == (8, 256, None)
    with pytest.raises(ConfigurationError, match="10 ranks cannot be divided"):
        collapse_nodes(SimulationSettings(ranks=10, nodes=4))


def test_other_commands_say_what_to_do_instead():
    with pytest.raises(ConfigurationError, match="Use one rank per node"):
        reject_nodes(TrainSettings(nodes=2))
