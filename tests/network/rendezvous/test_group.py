"""Static and elastic runs use the same group and the same transport factory."""

import dataclasses
import inspect
from unittest.mock import Mock

import pytest
import torch

import lasgd
from helpers import LIMIT_S, small_model, until_finished
from lasgd import AveragingConfig, ConfigurationError, PeerError, RankGroup
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import MalformedMessageError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.rendezvous.group import StaticRendezvous
from scripted_network import ScriptedNetwork


class ShrinkingRendezvous(StaticRendezvous):
    """Starts with two ranks, of which rank 1 is already lost, and continues with rank 0 alone."""

    def __init__(self, is_elastic: bool = True):
        network = ScriptedNetwork(2, deliver_at_once=True)
        network.group(1).leave("out of memory")
        super().__init__(network.group(0))
        self.has_model = True
        self.is_elastic = is_elastic

    def wait_next(self, has_failed):
        self.members = (0,)
        return ScriptedNetwork(1, deliver_at_once=True).group(0)


def exchange_after_a_loss(is_elastic: bool) -> list[bytes]:
    group = RankGroup(ShrinkingRendezvous(is_elastic))
    return group.wait_retrying(lambda: group.wait_exchange("topic", b"value", LIMIT_S), LIMIT_S)


def test_the_rendezvous_alone_decides_whether_a_lost_rank_ends_the_run():
    assert exchange_after_a_loss(is_elastic=True) == [b"value"]
    with pytest.raises(PeerError, match="out of memory"):
        exchange_after_a_loss(is_elastic=False)


def test_a_rank_with_the_model_stops_repeating_an_exchange_that_the_others_have_completed():
    group = RankGroup(ShrinkingRendezvous())
    exchange = Mock(side_effect=[PeerError("first"), PeerError("second"), None])
    with pytest.raises(PeerError, match="second"):
        group.wait_retrying(exchange, timeout_s=0.0)


def test_an_elastic_run_does_not_repeat_an_exchange_whose_message_was_malformed():
    group = RankGroup(ShrinkingRendezvous())
    group.handle_failure(PeerError("lost"))
    with pytest.raises(MalformedMessageError):
        group.handle_failure(MalformedMessageError("malformed"))


@pytest.mark.parametrize("elastic", [False, True])
def test_a_second_transport_needs_only_a_factory(elastic, monkeypatch):
    network, secret = ScriptedNetwork(1, deliver_at_once=True), Secret.generate()
    monkeypatch.setenv("LASGD_SECRET", secret.environment()["LASGD_SECRET"])
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        config = AveragingConfig(
            lighthouse=server.address if elastic else None,
            transport=lambda peers, timeout_s: network.group(peers.rank),
        )
        with lasgd.attach(model, optimizer, samples=5, batch_size=1, config=config) as averaging:
            until_finished(0, model, averaging, optimizer)
    assert averaging.runtime.group.is_elastic is elastic
    assert network.collectives > averaging.stats().rounds > 0


def test_attach_has_at_most_thirteen_parameters_and_its_config_is_frozen():
    assert len(inspect.signature(lasgd.attach).parameters) <= 13
    with pytest.raises(dataclasses.FrozenInstanceError):
        AveragingConfig().wire = "int8"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("lighthouse", "host"),
        ("ddp", "no"),
        ("transport", "nccl"),
        ("must_match", [1]),
    ],
)
def test_an_invalid_config_cannot_be_created(name, value):
    with pytest.raises(ConfigurationError, match=f"{name} should be"):
        AveragingConfig(**{name: value})
