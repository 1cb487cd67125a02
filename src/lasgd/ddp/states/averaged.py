"""The averaged state, in which each machine takes local steps, and the rounds run beside them."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.averager import Averager
from lasgd.averaging.node_averager import NodeAverager
from lasgd.averaging.node_group import MultiGpuNode, member_module
from lasgd.averaging.optimizer.local_steps import LocalSteps
from lasgd.averaging.round_options import RoundOptions, RuleOptions, wait_precisions
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.families import VARIABLE
from lasgd.ddp.checks.optimizer_support import find_skipped
from lasgd.ddp.checks.unaveraged import UnaveragedState
from lasgd.ddp.checks.verdict import NOTHING, Verdict
from lasgd.ddp.choice.decision import Event
from lasgd.ddp.choice.lead import Lead
from lasgd.ddp.clipping.norm_ratios import NormRatios
from lasgd.ddp.pauses.agreement import PausingRunState
from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.pauses.pausing import Pauses
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.link_share import LinkShare
from lasgd.ddp.ranks.reports import Status
from lasgd.ddp.states.combined_model import (
    combine,
    find_buffers,
    find_dropped,
    find_unstepped,
    unwrap_shards,
)
from lasgd.ddp.states.contract import State
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.system.output import report
from lasgd.system.timeouts import MAX_TIMEOUT_S
from lasgd.system.torch_distributed import local_tensor

WHAT_HAPPENS = (
    "Each machine trains its own copy of the model without waiting, and the program gets the mean "
    "of the copies whenever it evaluates or saves"
)
WHY_SAFE = (
    "That is safe, because the mean of these steps has your effective learning rate and weight "
    "decay, and your schedule and checkpoints keep your values. "
    f"{VARIABLE}=unchanged leaves the optimizer as it is"
)


class AveragedState(State):
    """Owns the `Averager` of the wrapped models, and calls it at the optimizers' steps.

    `optimizer.step` never raises a failure of the averaging, because all ranks must react at the
    same pass. `add_facts` reports it instead.
    """

    kind = "averaged"

    def __init__(
        self,
        run: RunContext,
        models: Sequence[WrappedModel],
        optimizers: list[Optimizer],
        has_scaler: bool,
        reason: str,
    ):
        """Connects, and gives all ranks the weights of rank 0. Collective.

        It prints the first line, with `reason`, once it knows where the averages are.
        """
        self._first_line = f"averaging in the background, because {reason}. {WHAT_HAPPENS}"
        self._run = run
        self._models = models
        cluster = run.cluster
        for each in models:
            each.is_averaged = True
            each.has_scaler = has_scaler
        run.optimizers.begin_averaging(optimizers)
        grid = models[0].grid
        self._model = model = combine(models, optimizers)
        self._shards = unwrap_shards(model)
        layout = FlatLayout(model, model.parameters())
        self.tensors = [slot.tensor() for slot in layout.slots]
        equalized = self.tensors + find_dropped(models, optimizers)
        cluster.wait_broadcast(equalized, "the weights", grid and grid.ranks)
        peers = cluster.wait_new_peers(grid and grid.ranks)
        self.averager = averager = _wait_averager(cluster, peers, model, optimizers)
        self.link_share = LinkShare(cluster, peers, grid.row_size if grid else 1)
        frozen = find_unstepped(models, optimizers)
        self.pauses = Pauses(run, models, averager, layout, frozen, self.link_share)
        self._is_link_faster = False
        # ZeRO copies its master weights to the model within the step.
        self._merges_early = any(getattr(each, "is_view", False) for each in optimizers)

        self._norms = NormRatios(cluster.leaders, is_leader=cluster.rank in cluster.leaders)
        self._unaveraged = UnaveragedState(
            frozen,
            lambda: [mask for each in models for mask in each.find_masks().values()],
            find_buffers(models),
            self.tensors,
            cluster.leaders,
        )
        self._lead = Lead()

        self._local_steps = LocalSteps(
            optimizers,
            self.before_step,
            self.after_step,
            self,
            expects_backward=lambda: any(each.expects_pass for each in models),
        )
        if isinstance(averager, NodeAverager):
            averager.wait_synchronized()
        self._rule_notes = [
            f"{note}. {WHY_SAFE}" if "lr x" in note else note for note in averager.pop_notes()
        ]
        if averager.placement is None:
            self._say_first_line()
        run.monitor.begin_averaging(averager, has_scaler)
        run.lockstep.begin_averaging()

    def reading(self, module: nn.Module | None, access: Access) -> AbstractContextManager[None]:
        """Returns a context that may pause, and then gives the models their mean."""
        return self.pauses.reads.reading(module, access)

    def allowed_lead(self, wrappers: int) -> int:
        """Returns the lead that hides the latency."""
        return self._lead.passes

    def add_facts(self, status: Status, model: WrappedModel) -> Status:
        """Returns the `status` of a pass with what the averaging has noticed."""
        self.pauses.agreement.move(passes=1)
        problem = status.problem
        if model.grid:  # its adapter may find an obstacle at any time
            problem = problem or model.find_obstacle() or self._run.models.obstacle
        if failure := self.averager.lifecycle.failure:
            problem = f"averaging has stopped ({failure})"
        is_faster = self._is_link_faster
        self._is_link_faster = False
        status = status._replace(
            problem=problem, is_link_faster=is_faster, projections=self._norms.pop()
        )
        return self._unaveraged.add_pass(status)

    def judge(self, statuses: Mapping[int, Status]) -> Verdict:
        """Returns whether the statuses of a pass show that the program needs one model."""
        self._lead.add_pass(status.wait_ratio for status in statuses.values())
        self._norms.compare(statuses)
        if difference := self._unaveraged.find_problem(statuses):
            shared = set(self._unaveraged.shared_frozen)
            for model in self._models:
                model.drifted_frozen = [each for each in model.find_frozen() if each in shared]
                model.has_drifted_masks = self._unaveraged.have_masks_differed
            return Verdict(Event.OBSTACLE, difference, is_lasting=True, shows_difference=True)
        problem = max(status.problem for status in statuses.values()) or find_skipped(statuses)
        return Verdict(Event.OBSTACLE, problem) if problem else NOTHING

    def read_norm_ratio(self, parameters: int, gradients: Iterable[Tensor]) -> float:
        """Returns the measured ratio of the mean gradient's norm to a local one."""
        return self._norms.read(parameters, gradients)

    def wait_last_mean(self) -> bool:
        """Pauses for the last time, and returns whether that is possible now."""
        return self.pauses.wait_last_mean()

    def _say_first_line(self) -> None:
        if not self._first_line:
            return
        place = self.averager.describe_place()
        sentences = [self._first_line, place[0].upper() + place[1:]]
        self._first_line = ""
        for line in (". ".join(sentences + self._run.cluster.describe_limit()), *self._rule_notes):
            self._run.monitor.say(line)

    def close(self) -> None:
        """Removes the hooks and stops the rounds. The model keeps this rank's weights."""
        self._run.monitor.end_averaging()
        self._say_first_line()
        self._local_steps.remove()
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

    def before_step(self) -> None:
        """Lets the averager see the program's writes since the previous step."""
        averager = self.averager
        # FSDP gives a parameter a new shard if the program moves its model.
        for name, parameter in self._shards.items():
            self._model._parameters[name] = local_tensor(parameter).detach()
        if not averager.has_started:
            # If averaging began in the closure of a step, that step has run without hooks.
            averager.write_monitor.accept()
        with self._run.timer.spending("rounds_s"):
            averager.before_step()
            self.pauses.before_step()
            self.pauses.constraints.before_step(averager.conditions().written)
            if self._merges_early:
                averager.replica.merge_and_defer()

    def after_step(self, skipped: int) -> None:
        """Merges the means that have arrived, and hands the next fragments over."""
        averager = self.averager
        with self._run.timer.spending("rounds_s"):
            averager.after_step(skipped, self._local_steps.is_in_use)
        notes = averager.pop_notes()
        if not self._first_line:
            for note in notes:
                self._run.monitor.say(note)
        else:
            self._rule_notes += [note for note in notes if note != averager.describe_place()]
            if averager.placement is None or averager.placement.is_decided:
                self._say_first_line()
        steps = averager.counters.local_steps
        self._is_link_faster |= self.link_share.add_step(steps, averager.group.bytes_sent)
        self.pauses.accept()
        self.pauses.agreement.move(passes=0)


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
