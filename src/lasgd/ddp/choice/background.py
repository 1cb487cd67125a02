"""Averages the wrappers of a DDP program with the runtime of `attach`.

Unlike a run of `attach`, the group of ranks is fixed, and there is no training budget.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.optimizer.override import has_torch_step
from lasgd.averaging.optimizer.step_hooks import (
    check_optimizers,
    optimizer_parameters,
)
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.families import VARIABLE, family_of
from lasgd.ddp.checks.lockstep import Status
from lasgd.ddp.checks.unaveraged import ChangeWatch, read_buffer
from lasgd.ddp.choice.link_share import LinkShare
from lasgd.ddp.choice.reduction import Reduction
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.elastic.loop.plan import RunArguments
from lasgd.elastic.loop.role import Role
from lasgd.elastic.state.config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.errors import ConfigurationError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.runtime.construction import wait_workers
from lasgd.runtime.nodes.role_selection import wait_node_role
from lasgd.runtime.workers import RankWorkers
from lasgd.system.output import report
from lasgd.system.torch_distributed import is_dtensor, local_tensor

IDLE_S = 10.0
IDLE_STEPS = 4
"""Rounds pause when there was no step for IDLE_S, and for the duration of this many steps."""


class Engine:
    """Averages the models of `reductions` in the background, at the steps of `optimizers`.

    `optimizer.step` never raises a failure of the averaging, because all ranks must react at the
    same pass. `add_pass` reports it instead.
    """

    def __init__(
        self,
        cluster: Cluster,
        reductions: Sequence[Reduction],
        optimizers: Sequence[Optimizer],
        say: Callable[[str], None],
        reason: str,
    ):
        """Connects, and gives all ranks the weights of rank 0. Collective.

        It prints the first line, with `reason`, once it knows where the averages are.
        """
        self._first_line = [f"averaging in the background, because {reason}"]
        self._cluster = cluster
        self._say = say
        grid = reductions[0].grid
        self._model = model = _combine(reductions, optimizers)
        self._shards = _unwrap_shards(model)
        self.averaged = [slot.tensor() for slot in FlatLayout(model, model.parameters()).slots]
        cluster.wait_broadcast(self.averaged, "the weights", grid and grid.ranks)
        peers = cluster.wait_new_peers(grid and grid.ranks)
        self._workers = workers = _wait_workers(cluster, peers, model, optimizers, self._inform)
        self.link_share = LinkShare(cluster, peers, grid.row.size() if grid else 1)
        self._is_link_faster = False
        # ZeRO copies its master weights to the model within the step.
        self._merges_early = any(getattr(each, "is_view", False) for each in optimizers)

        self._buffers = []
        for reduction in reductions:
            for name, place in reduction.find_buffers().items():
                self._buffers.append((reduction, name, place))
        self._buffer_watch = ChangeWatch(
            lambda: [read_buffer(*place) for _, _, place in self._buffers], cluster.leaders
        )

        workers.hook_into_optimizers(
            self._before_step,
            self._after_step,
            expects_backward=lambda: any(each.expects_pass for each in reductions),
        )
        self.context = workers.context
        # Lockstep reports a silent rank, and a program may pause for any time.
        self.context.peer_stats.stall_detector.mute()
        self._stepped = threading.Condition()
        self._stepped_s = time.perf_counter()
        self.context.interval_callbacks.append(self._wait_while_idle)
        workers.sync.wait_synchronized()
        if cluster.rank == 0:
            self._inform(f"{VARIABLE}=unchanged leaves the optimizer as it is")
        if workers.placement.is_decided:
            self._inform(workers.placement.describe())
            self._say_first_line()

    def add_pass(self, status: Status) -> Status:
        """Returns the `status` of a pass with what the engine has noticed."""
        problem = status.problem
        if self.context.lifecycle.failure or self.context.run_state.end:
            problem = f"averaging has stopped ({self.context.lifecycle.failure or 'on request'})"
        is_faster = self._is_link_faster
        self._is_link_faster = False
        buffers = self._buffer_watch.add_pass() if self._buffers else []
        return status._replace(problem=problem, is_link_faster=is_faster, buffers=buffers)

    def share_buffers(self, statuses: Mapping[int, Status]) -> None:
        """Makes the wrappers broadcast the buffers in which the `statuses` differ."""
        for index in sorted(self._buffer_watch.find_different(statuses)):
            reduction, name, place = self._buffers[index]
            if not reduction.different_buffers:
                self._say(
                    f"buffers such as {name!r} differ between the ranks, so each forward pass "
                    "waits for their values from rank 0, as under DDP"
                )
            reduction.different_buffers[name] = place

    @property
    def sent_bytes(self) -> int:
        """The payload that this rank has sent in rounds."""
        return self.context.group.bytes_sent

    def on_round(self, callback: Callable[[], None]) -> None:
        """Makes the communicator call `callback` whenever a mean has arrived."""

        def on_interval(kind: str, begin_s: float, end_s: float) -> None:
            if kind == "round":
                callback()

        self.context.interval_callbacks.append(on_interval)

    def describe_rounds(self) -> tuple[str, float, float, float]:
        """Returns the wire format, its bits per element, the staleness and the distance."""
        controller = self.context.run_state.round_format.controller
        bits = 32 * controller.size_ratio(controller.codec)
        distance = math.hypot(*self.context.replica.recovery.drifts.copy().values())
        return controller.wire, bits, self.context.counters.staleness.recent_steps, distance

    def _inform(self, description: str) -> None:
        if self._first_line:
            self._first_line.append(description[0].upper() + description[1:])
        else:
            self._say(description)

    def _say_first_line(self) -> None:
        if self._first_line:
            self._say(". ".join([*self._first_line, *self._cluster.describe_limit()]))
            self._first_line = []

    def close(self) -> None:
        """Removes the hooks and stops the rounds. The model keeps this rank's weights."""
        self._say_first_line()
        self._resume_rounds(float("inf"))
        self._workers.close()
        # A GPU may still be merging from the buffers that are about to be freed.
        self.context.replica.fences.wait_training_access()

    def _before_step(self) -> None:
        # FSDP gives a parameter a new shard if the program moves its model.
        for name, parameter in self._shards.items():
            self._model._parameters[name] = local_tensor(parameter).detach()
        if not self._workers.has_started:
            # If averaging began in the closure of a step, that step has run without hooks.
            self._workers.write_monitor.accept()
            self._workers.start()
            self.context.counters.skip_step_duration()
        self._workers.before_step()
        if self._merges_early:
            self._workers.sync.merge()

    def _after_step(self, skipped: int) -> None:
        self._workers.after_step(skipped)
        if self._workers.placement.is_decided:
            self._say_first_line()
        steps = self.context.counters.local_steps
        self._is_link_faster |= self.link_share.add_step(steps, self.sent_bytes)
        self._resume_rounds(time.perf_counter())

    def _resume_rounds(self, now_s: float) -> None:
        with self._stepped:
            self._stepped_s = now_s
            self._stepped.notify()

    def _wait_while_idle(self, kind: str, begin_s: float, end_s: float) -> None:
        """Blocks the communicator after a round while the program evaluates, or has finished."""
        if kind == "round":
            idle_s = max(IDLE_S, IDLE_STEPS * self.context.counters.step_s)
            with self._stepped:
                self._stepped.wait_for(lambda: end_s - self._stepped_s < idle_s)


def _combine(reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]) -> Any:
    """Returns one module with all parameters of the optimizers, of which it ignores the local ones.

    Like DDP, it refers to the tensors themselves, so the program may rename them, as pruning does.
    It has no buffers: running statistics must fit their replica, and unaveraged.py has the others.
    """
    names = {}
    for index, reduction in enumerate(reductions):
        suffix = f" of wrapper {index}" if index else ""
        current_names: Any = {each: name for name, each in reduction.module.named_parameters()}
        for position, parameter in enumerate(reduction.parameters):
            names[parameter] = current_names.get(parameter, str(position)) + suffix

    stepped = dict.fromkeys(optimizer_parameters(optimizers))
    averaged = {name: each for each, name in names.items() if each in stepped}
    local = {f"local {index}": each for index, each in enumerate(stepped) if each not in names}
    model: Any = nn.Module()
    model._parameters.update(averaged | local)
    model._ddp_params_and_buffers_to_ignore = list(local)
    return model


def _unwrap_shards(model: Any) -> dict[str, Tensor]:
    """Replaces the DTensors of a combined `model` with their local shards, and returns them."""
    sharded = {name: each for name, each in model._parameters.items() if is_dtensor(each)}
    model._parameters.update({name: local_tensor(each).detach() for name, each in sharded.items()})
    return sharded


@contextlib.contextmanager
def unfrozen(reductions: Sequence[Reduction]) -> Iterator[None]:
    """Makes the runtime include the parameters that the program has frozen only for now."""
    frozen = [each for one in reductions for each in one.parameters if not each.requires_grad]
    try:
        for parameter in frozen:
            parameter.requires_grad_(True)
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def find_unsupported(reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]) -> str:
    """Returns why an engine would refuse these arguments, or ""."""
    if len({each.grid for each in reductions}) > 1:
        return "the program trains a sharded model along with a DDP wrapper"
    model = _combine(reductions, optimizers)
    try:
        check_optimizers(optimizers)
        if reductions[0].grid and (problem := _find_unsupported_shards(model, optimizers)):
            return problem
        _unwrap_shards(model)
        FlatLayout(model, model.parameters())
    except ConfigurationError as error:
        return str(error)
    return ""


def _find_unsupported_shards(model: Any, optimizers: Sequence[Optimizer]) -> str:
    local = [model._parameters[name] for name in model._ddp_params_and_buffers_to_ignore]
    if any(each.requires_grad for each in local):  # each machine would clip their gradients its way
        return "the optimizer also updates parameters that fully_shard does not manage"
    for optimizer in optimizers:
        if family_of(optimizer).momentum == "none" and not has_torch_step(optimizer):
            return f"the optimizer {type(optimizer).__name__} cannot be averaged on shards"
    return ""


def _wait_workers(
    cluster: Cluster,
    peers: Peers,
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    inform: Callable[[str], None],
) -> RankWorkers:
    has_one_build = len({contact.gloo_build for contact in peers.contacts}) == 1
    allows_gloo = AveragingConfig().transport != "zeromq"  # which LASGD_TRANSPORT may demand
    vote = cluster.is_fast and has_one_build and allows_gloo
    uses_gloo = all(cluster.wait_gathered("the transport", vote, bool))
    connect = GlooTransport if uses_gloo else lambda peers, _: ZmqTransport(peers)
    # A rank may pause for any time, as under DDP. The watchdog detects a lost rank.
    config = AveragingConfig(transport=connect, lighthouse=None, start_timeout_s=MAX_TIMEOUT_S)
    role = Role(model)
    node_sizes = dict.fromkeys(range(peers.world_size), 1)
    if len(cluster.nodes) < peers.world_size:
        node_sizes = {node[0]: len(node) for node in cluster.nodes}
        role = wait_node_role(model, model, cluster.node_group, peers, config)
    group = role.wait_group(config, lambda: RankGroup.from_transport(connect(peers, MAX_TIMEOUT_S)))
    arguments = RunArguments(
        optimizers=optimizers, config=config, warn=report, inform=inform, node_sizes=node_sizes
    )
    return wait_workers(arguments, role, group)
