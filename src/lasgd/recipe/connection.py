"""Connects a rank of `lasgd train` to the others, in the way that its place in the run requires.

place                        connects to             DDP over     passes to `attach`
lone rank                    all ranks               nobody       its group
rank of a static node        all ranks               its node     nothing
leader of an elastic node    its node, all leaders   its node     the group of the leaders
follower of an elastic node  its node                its node     nothing
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack

from torch import nn

from lasgd.library.api import connect
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.transport.base import TransportFactory
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.library.runtime.averaging import Averaging
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.dataset_consistency import wait_same_data
from lasgd.recipe.intra_node_ddp import wait_agreed_nodes, wait_node_ddp
from lasgd.recipe.settings import TrainSettings


class Connection:
    """The connection of a lone rank, which is a replica of its own."""

    def __init__(self, group: RankGroup, settings: TrainSettings):
        self.group = group
        """The ranks with which this one starts and finishes the run."""
        self.settings = settings
        """The run's settings, with the number of nodes on which the ranks have agreed."""

    @property
    def report_group(self) -> RankGroup | None:
        """The ranks that report in run.json, or None for those that average with each other."""
        return self.group

    @property
    def averaging_group(self) -> RankGroup | None:
        """The group that `attach` takes over, or None if it connects by itself."""
        return self.group

    def wait_wrapped(self, model: nn.Module) -> nn.Module:
        """Returns the module to pass to `attach`. Collective."""
        return model

    def adopt_group(self, averaging: Averaging) -> None:
        """Continues with the group of `averaging`, unless this connection has one of all ranks."""


class _StaticNodeConnection(Connection):
    """The connection of a rank in a run whose nodes are fixed."""

    @property
    def averaging_group(self) -> RankGroup | None:
        # This group has all ranks, but only the nodes' leaders average.
        return None

    def wait_wrapped(self, model: nn.Module) -> nn.Module:
        nodes = self.settings.replicas
        return wait_node_ddp(model, nodes, self.group, self.settings.start_timeout_s)


class _ElasticNodeConnection(Connection):
    """The connection of an elastic node's leader, whose group has the leaders of all nodes."""

    def __init__(self, group: RankGroup, settings: TrainSettings, node_group: RankGroup):
        super().__init__(group, settings)
        self._node_group = node_group

    @property
    def report_group(self) -> RankGroup | None:
        return None

    def wait_wrapped(self, model: nn.Module) -> nn.Module:
        # The leader may be waiting for other machines, so the usual timeout is too short.
        self._node_group.wait_exchange("connected", b"", MAX_TIMEOUT_S)
        return wait_node_ddp(model, 1, self._node_group, self.settings.start_timeout_s)

    def adopt_group(self, averaging: Averaging) -> None:
        self.group = averaging.runtime.group


class _FollowerConnection(_ElasticNodeConnection):
    """The connection of any other rank of an elastic node. It knows only its own node."""

    @property
    def averaging_group(self) -> RankGroup | None:
        return None


def wait_connection(
    settings: TrainSettings,
    data: ImageSplits,
    transport: TransportFactory,
    resumes: bool,
    stack: ExitStack,
) -> Connection:
    """Connects this rank, and leaves its groups when `stack` exits. Collective.

    Raises ConfigurationError if the ranks have different datasets or nodes, or PeerError.
    """
    connection: Connection
    if settings.elastic_node_size == 1:
        group, settings = _wait_run_group(settings, data, transport, resumes)
        if settings.nodes is None:
            connection = Connection(group, settings)
        else:
            connection = _StaticNodeConnection(group, settings)
    else:
        # Without a lighthouse, `connect` uses the torchrun variables, which describe the node.
        config = AveragingConfig(lighthouse="", start_timeout_s=settings.start_timeout_s)
        node_group = connect(config)
        on_exit(stack, node_group.leave)
        if node_group.rank == 0:
            group, settings = _wait_run_group(settings, data, transport, resumes)
            connection = _ElasticNodeConnection(group, settings, node_group)
        else:
            connection = _FollowerConnection(node_group, settings, node_group)
    # The group is looked up at the exit, because `adopt_group` may have replaced it.
    on_exit(stack, lambda reason: connection.group.leave(reason))
    return connection


def lighthouse_address(settings: TrainSettings) -> str:
    """Returns the address of the membership server of an elastic run, or "" in a static one."""
    return os.environ.get("LASGD_LIGHTHOUSE", "") if settings.elastic else ""


def on_exit(stack: ExitStack, close: Callable[[str | None], None]) -> None:
    """Calls `close` when `stack` exits, with a description of the exception or else None."""

    def callback(_: object, error: BaseException | None, __: object) -> None:
        close(None if error is None else _describe(error))

    stack.push(callback)


def _wait_run_group(
    settings: TrainSettings, data: ImageSplits, transport: TransportFactory, resumes: bool
) -> tuple[RankGroup, TrainSettings]:
    """Returns the group of the run, and the settings with the agreed number of nodes."""
    timeout_s = settings.start_timeout_s
    lighthouse = lighthouse_address(settings)
    config = AveragingConfig(start_timeout_s=timeout_s, transport=transport, lighthouse=lighthouse)
    group = connect(config, resumes=resumes)
    try:
        nodes = settings.nodes
        if not settings.elastic:  # each member of an elastic run is a whole node already
            nodes = wait_agreed_nodes(group, settings)
        group.wait_retrying(
            lambda: wait_same_data(group, settings.data, data, timeout_s), timeout_s
        )
    except BaseException as error:
        group.leave(_describe(error))  # so that the errors of the other ranks name the cause
        raise
    return group, settings.model_copy(update={"nodes": nodes})


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"
