"""Averages the wrappers of a DDP program in the background, from one switch to the next."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.averager import Averager
from lasgd.averaging.node_averager import NodeAverager
from lasgd.averaging.node_group import MultiGpuNode, member_module
from lasgd.averaging.optimizer.override import has_torch_step
from lasgd.averaging.optimizer.step_hooks import (
    OptimizerHooks,
    check_optimizers,
    optimizer_parameters,
)
from lasgd.averaging.round_options import RoundOptions, RuleOptions, wait_precisions
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.families import VARIABLE, family_of
from lasgd.ddp.checks.lockstep import Lockstep, Status
from lasgd.ddp.checks.optimizers import OptimizerWatch
from lasgd.ddp.checks.unaveraged import UnaveragedState, Watched, read_buffer
from lasgd.ddp.choice.lead import Lead
from lasgd.ddp.choice.reduction import Reduction
from lasgd.ddp.pauses.agreement import PausingRunState
from lasgd.ddp.pauses.pausing import Pauses
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.link_share import LinkShare
from lasgd.errors import ConfigurationError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.system.output import report
from lasgd.system.timeouts import MAX_TIMEOUT_S
from lasgd.system.torch_distributed import is_dtensor, local_tensor

WHAT_HAPPENS = (
    "Each machine trains its own copy of the model without waiting, and the program gets the mean "
    "of the copies whenever it evaluates or saves"
)
WHY_SAFE = (
    "That is safe, because the mean of these steps has your effective learning rate and weight "
    "decay, and your schedule and checkpoints keep your values. "
    f"{VARIABLE}=unchanged leaves the optimizer as it is"
)


class BackgroundAveraging:
    """Owns the `Averager` of the models of `reductions`, and calls it at the optimizers' steps.

    `optimizer.step` never raises a failure of the averaging, because all ranks must react at the
    same pass. `add_pass` reports it instead.
    """

    def __init__(
        self,
        cluster: Cluster,
        lockstep: Lockstep,
        watch: OptimizerWatch,
        reductions: Sequence[Reduction],
        say: Callable[[str], None],
        reason: str,
    ):
        """Connects, and gives all ranks the weights of rank 0. Collective.

        It prints the first line, with `reason`, once it knows where the averages are.
        """
        self._first_line = f"averaging in the background, because {reason}. {WHAT_HAPPENS}"
        self._cluster = cluster
        self._say = say
        self._timer = reductions[0].coordinator.timer
        optimizers = watch.averaged
        grid = reductions[0].grid
        self._model = model = _combine(reductions, optimizers)
        self._shards = _unwrap_shards(model)
        layout = FlatLayout(model, model.parameters())
        self.averaged = [slot.tensor() for slot in layout.slots]
        equalized = self.averaged + _find_dropped(reductions, optimizers)
        cluster.wait_broadcast(equalized, "the weights", grid and grid.ranks)
        peers = cluster.wait_new_peers(grid and grid.ranks)
        self.averager = averager = _wait_averager(cluster, peers, model, optimizers)
        self.link_share = LinkShare(cluster, peers, grid.row_size if grid else 1)
        frozen = _find_unstepped(reductions, optimizers)
        self.pauses = Pauses(
            cluster, lockstep, watch, reductions, averager, layout, frozen, self.link_share
        )
        self._is_link_faster = False
        # ZeRO copies its master weights to the model within the step.
        self._merges_early = any(getattr(each, "is_view", False) for each in optimizers)

        self._reductions = reductions
        self._unaveraged = UnaveragedState(
            frozen,
            lambda: [mask for each in reductions for mask in each.find_masks().values()],
            _find_buffers(reductions),
            self.averaged,
            cluster.leaders,
        )
        self.lead = Lead()

        self._hooks = OptimizerHooks(
            optimizers,
            self._before_step,
            self._after_step,
            self,
            expects_backward=lambda: any(each.expects_pass for each in reductions),
        )
        if isinstance(averager, NodeAverager):
            averager.wait_synchronized()
        self._rule_notes = [
            f"{note}. {WHY_SAFE}" if "lr x" in note else note for note in averager.pop_notes()
        ]
        if averager.placement is None:
            self._say_first_line()

    def add_pass(self, status: Status) -> Status:
        """Returns the `status` of a pass with what the averaging has noticed."""
        self.pauses.board.move(passes=1)
        problem = status.problem
        if failure := self.averager.lifecycle.failure:
            problem = f"averaging has stopped ({failure})"
        is_faster = self._is_link_faster
        self._is_link_faster = False
        status = status._replace(problem=problem, is_link_faster=is_faster)
        return self._unaveraged.add_pass(status)

    def follow(self, statuses: Mapping[int, Status]) -> str:
        """Takes the statuses of a pass. Returns how they show a need for one model, or ""."""
        self.lead.add_pass(status.wait_ratio for status in statuses.values())
        if problem := self._unaveraged.find_problem(statuses):
            shared = set(self._unaveraged.shared_frozen)
            for one in self._reductions:
                one.drifted_frozen = [each for each in one.find_frozen() if each in shared]
                one.has_drifted_masks = self._unaveraged.have_masks_differed
        return problem

    def _say_first_line(self) -> None:
        if not self._first_line:
            return
        place = self.averager.describe_place()
        sentences = [self._first_line, place[0].upper() + place[1:]]
        self._first_line = ""
        for line in (". ".join(sentences + self._cluster.describe_limit()), *self._rule_notes):
            self._say(line)

    def close(self) -> None:
        """Removes the hooks and stops the rounds. The model keeps this rank's weights."""
        self._say_first_line()
        self._hooks.remove()
        self.averager.communicator.close()  # or the end of a pause would let it begin a round
        self.pauses.close()
        self.averager.close()
        if self.averager.override is not None:
            self.averager.override.fit_moments()
        # A GPU may still be merging from the buffers that are about to be freed.
        self.averager.replica.fences.wait_training_access()

    def accept(self) -> None:
        """Tells the write detectors that an optimizer may have changed the model."""
        self.averager.write_monitor.accept()
        self.pauses.accept()

    def check(self) -> None:
        """Tells the averager that the program may have changed the model."""
        self.averager.write_monitor.check()
        self.pauses.constraints.accept()

    def _before_step(self) -> None:
        averager = self.averager
        # FSDP gives a parameter a new shard if the program moves its model.
        for name, parameter in self._shards.items():
            self._model._parameters[name] = local_tensor(parameter).detach()
        if not averager.has_started:
            # If averaging began in the closure of a step, that step has run without hooks.
            averager.write_monitor.accept()
        with self._timer.spending("rounds_s"):
            averager.before_step()
            self.pauses.before_step()
            self.pauses.constraints.before_step(averager.conditions().written)
            if self._merges_early:
                averager.replica.merge_and_defer()

    def _after_step(self, skipped: int) -> None:
        averager = self.averager
        with self._timer.spending("rounds_s"):
            averager.after_step(skipped, self._hooks.is_in_use)
        notes = averager.pop_notes()
        if not self._first_line:
            for note in notes:
                self._say(note)
        else:
            self._rule_notes += [note for note in notes if note != averager.describe_place()]
            if averager.placement is None or averager.placement.is_decided:
                self._say_first_line()
        steps = averager.counters.local_steps
        self._is_link_faster |= self.link_share.add_step(steps, averager.group.bytes_sent)
        self.pauses.accept()
        self.pauses.board.move(passes=0)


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


def _find_dropped(reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Returns the tensors that earlier local steps may have left different, and none will mend."""
    stepped = set(optimizer_parameters(optimizers))
    drifted = (each for one in reductions if one.has_drifted for each in one.parameters)
    return [local_tensor(each) for each in drifted if each not in stepped]


def _find_unstepped(
    reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]
) -> list[Tensor]:
    """Returns the weights that the plain program keeps equal, and that are not averaged."""
    stepped = set(optimizer_parameters(optimizers))
    unstepped = [each for one in reductions for each in one.parameters if each not in stepped]
    return unstepped + [each for one in reductions for each in one.find_frozen()]


def _find_buffers(reductions: Sequence[Reduction]) -> list[Watched]:
    return [
        Watched(f"buffers, such as {name!r},", functools.partial(read_buffer, *place))
        for reduction in reductions
        for name, place in reduction.find_buffers().items()
    ]


def _unwrap_shards(model: Any) -> dict[str, Tensor]:
    """Replaces the DTensors of a combined `model` with their local shards, and returns them."""
    sharded = {name: each for name, each in model._parameters.items() if is_dtensor(each)}
    model._parameters.update({name: local_tensor(each).detach() for name, each in sharded.items()})
    return sharded


@contextlib.contextmanager
def unfrozen(reductions: Sequence[Reduction]) -> Iterator[None]:
    """Makes the averager include the parameters that the program has frozen only for now."""
    frozen = [each for one in reductions for each in one.parameters if not each.requires_grad]
    try:
        for parameter in frozen:
            parameter.requires_grad_(True)
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def find_unsupported(reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]) -> str:
    """Returns why the averager would refuse these arguments, or ""."""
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


def _wait_averager(
    cluster: Cluster, peers: Peers, model: nn.Module, optimizers: Sequence[Optimizer]
) -> Averager:
    """Connects the rounds, and returns the averager of this rank or of its node. Collective."""
    options = RoundOptions()
    has_one_build = len({contact.gloo_build for contact in peers.contacts}) == 1
    allows_gloo = options.transport != "zeromq"  # which LASGD_TRANSPORT may demand
    vote = cluster.is_fast and has_one_build and allows_gloo
    uses_gloo = all(cluster.wait_gathered("the transport", vote, bool))
    connect = GlooTransport if uses_gloo else lambda peers, _: ZmqTransport(peers)
    # A rank may pause for any time, as under DDP. `Lockstep` detects a lost rank.
    timeout_s = MAX_TIMEOUT_S
    if len(cluster.nodes) >= peers.world_size:
        group = RankGroup.from_transport(connect(peers, timeout_s))
        rule = RuleOptions(low_precision=wait_precisions(optimizers, group, timeout_s))
        return Averager(
            model,
            optimizers,
            group,
            options,
            create_run_state=PausingRunState,
            rule=rule,
            warn=report,
        )

    node = MultiGpuNode(model, cluster.node_group, peers, timeout_s)
    group = node.wait_static_group(connect, timeout_s)
    own = None if node.local_rank else wait_precisions(optimizers, group, timeout_s)
    # As under DDP, a node counts by its number of ranks.
    largest = max(map(len, cluster.nodes))
    weights = {ranks[0]: len(ranks) / largest for ranks in cluster.nodes}
    return NodeAverager(
        node,
        optimizers,
        group,
        options,
        layout=FlatLayout(member_module(node)),
        create_run_state=functools.partial(PausingRunState, weights=weights),
        rule=RuleOptions(low_precision=node.wait_first("precisions", own)),
        warn=report,
    )
