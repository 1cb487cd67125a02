"""Switches all ranks between the safe state and averaging, at the same pass.

decision.py has the states, and this module performs their transitions. A process has one
coordinator for all its wrappers, because they share the link.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from zlib import crc32

import torch.distributed as dist
from torch import Tensor

from lasgd.averaging.averager import CAPTURED_STEP
from lasgd.averaging.optimizer.step_hooks import optimizer_parameters
from lasgd.ddp.checks import optimizers
from lasgd.ddp.checks.lockstep import (
    CallLog,
    Collator,
    IterationTimes,
    Kind,
    Lockstep,
    Status,
)
from lasgd.ddp.checks.norm_decisions import NormExchange
from lasgd.ddp.checks.norms import NormRatios
from lasgd.ddp.checks.optimizers import OptimizerWatch
from lasgd.ddp.checks.unaveraged import Samples
from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.choice.background import BackgroundAveraging, find_unsupported, unfrozen
from lasgd.ddp.choice.decision import MIN_SHARE, Choice, Event, IterationTimer, State
from lasgd.ddp.choice.equalizing import wait_equal_wrappers
from lasgd.ddp.choice.reduction import IS_COMPRESSED, UNEVEN_INPUTS, Reduction
from lasgd.ddp.choice.safe_state import SafeState
from lasgd.ddp.interception import program_calls
from lasgd.ddp.interception.first_replica import save_first_replica
from lasgd.ddp.pauses import looks
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.reporting.monitor import Monitor
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count, Seconds
from lasgd.system import pinned_memory
from lasgd.system.devices import is_capturing
from lasgd.system.threads import TrainingThread, call_when_collected
from lasgd.system.user_input import read_variable

FIRST_PASSES = 3
"""In the first passes of a training, no rank may lead, so that all decide without a delay."""
SETTLED_PASSES = 24
"""A training that has been exact for this many passes says so."""
COMPARED_PASSES = 64
"""After a return to the safe state, the replicas of a DDP wrapper are compared this often."""
SUSPECT_PASSES = 8
"""The same while the program may still hold something that has come to differ."""
MAX_REPAIRS = 2
"""One repair may precede the shared learning rates, and a mask may change soon after another."""
ALIKE_WINDOWS = 16
"""After unlike data, the gradients must look alike for this many windows."""
END_WAIT_S = 2.0
"""A rank that has ended waits for a slower rank as long as that rank makes a pass this often."""

OPPOSED = "the gradients of the ranks keep differing in the same direction"
UNLIKE_DATA = (
    "the ranks have unlike data, since their gradients differ even with equal weights. Shuffle the "
    "data across the ranks to average"
)
NO_EVIDENCE = (
    "the ranks have no dense gradient in common, so unlike data could not be detected. If the data "
    "is shuffled across the ranks, set LASGD_DDP=averaging"
)
KEEP_DIFFERING = (
    "the weights of the ranks keep coming to differ, although they have one gradient. While they "
    "were averaged, the program has derived something from its own gradients or weights, such as a "
    "mask, which lasgd cannot make equal. Start again with LASGD_DDP=compressed, which gives all "
    "ranks one model"
)
BYPASSED = (
    "training without LASGD, because the optimizer steps without a backward pass through the DDP "
    "wrapper. Unless the program reduces its gradients itself, each rank trains its own model"
)
BYPASSED_STEPS = 3
"""The optimizer steps without a pass after which BYPASSED is printed. A program may take fewer
steps before training, only to create the optimizer's state."""
_EQUALIZED = "from the mean weights, with the first machine's optimizer state"


class Coordinator:
    """Owns the connections, the choice and the averaging.

    The training thread calls it, and so do the hooks of a backward pass for which that thread
    waits. Only `_remove` may run at any time.
    """

    def __init__(self, cluster: Cluster, timeout_s: float | None):
        self.cluster = cluster
        self.thread = TrainingThread()
        self.timer: IterationTimer | None = None
        self.gradients: GradientComparison | None = None
        self.has_scaler = False
        """Whether the program has a GradScaler on any rank."""
        self.obstacle = ""
        """Why the current training must not be averaged again. It may be known on one rank only."""
        node = next(node for node in cluster.nodes if cluster.rank in node)
        self.calls = CallLog(node, self.thread)
        program_calls.add_handler(self._on_call)
        self._lockstep = Lockstep(cluster.peers, cluster.leaders, timeout_s, self.calls)
        self.safe = SafeState(cluster, self._lockstep)
        self.monitor = Monitor(cluster.nodes, cluster.is_first_on_machine, self.safe)
        self._say = self.monitor.say
        self._norms: NormRatios | None = None
        self._exchange = NormExchange(cluster, self._lockstep, self._say, self.thread)
        self._choice = Choice()
        self._reason = ""  # for the safe state, once the program has been found to need it
        self._needs_exact = False
        self._has_differed = False  # whether something that DDP keeps equal has done so
        self._repairs = 0  # the latest comparisons in a row that have found different weights
        self._times = Collator[IterationTimes](cluster.leaders)
        self._kind: Kind = "exact"  # of the current iteration
        self.total_passes = 0
        self._passes = 0  # of the current training
        self._cost_s = 0.0  # that averaging is expected to add to an iteration
        self._earlier_saved_s = 0.0  # before the latest trial
        self._is_timer_outdated = False
        self._has_new_pass = False
        self._has_explained = False
        self._wrappers: dict[Reduction, None] = {}  # of the current training, as an ordered set
        self._numbers = itertools.count()
        self.background: BackgroundAveraging | None = None
        self._optimizers = OptimizerWatch(
            lambda: self._parameters,
            self._exchange.end_probe,
            # Such a step takes no part in the rounds, so it had better begin from the mean.
            lambda: looks.wait_look(None, looks.Look.ALONE),
            self._on_step,
            self.calls,
        )
        self._recorder: Any = None

    @property
    def failure(self) -> str:
        """Why the checks have ended the run on all ranks, or ""."""
        return self._lockstep.failure

    # Wrappers

    def wait_wrapper(self) -> None:
        """Waits until all nodes create a wrapper. Raises PeerError if a node does not."""
        self._wait_reached(Status("wrapper"))

    def _wait_last_mean(self) -> bool:
        """Gives the models the mean before averaging ends. Returns whether it may end here."""
        return not self.background or self.background.pauses.wait_last_mean()

    def _wait_reached(self, status: Status, timeout_s: float | None = None) -> None:
        self.thread.claim()  # the earlier training is over, on whichever thread it has run
        try:
            if not status.problem:
                self._wait_last_mean()
            self._lockstep.send(status)
            self._wait_flushed(timeout_s)
        finally:
            self._move(Event.CHANGE)

    def add(self, wrapper: Any, reduction: Reduction) -> None:
        """Adds a wrapper to the training that is about to begin."""
        if self._passes:
            self._passes = 0
            self._wrappers.clear()
            self._is_timer_outdated = True
            self.safe.reset()
            self._reason = self.obstacle = ""
            self._has_differed = False
        self._optimizers.forget_wrappers()
        reduction.number = next(self._numbers)
        self._wrappers[reduction] = None
        self._optimizers.has_shards = all(each.grid for each in self._reductions)
        call_when_collected(wrapper, self._remove, weakref.ref(reduction))

    def _remove(self, reference: weakref.ref[Reduction]) -> None:
        """Forgets a wrapper that has been deleted. It is a finalizer, so it must not wait."""
        if reduction := reference():
            reduction.remove_hooks()
            self._wrappers.pop(reduction, None)
        if self._wrappers:
            return
        if background := self.background:
            # The module may outlive its wrapper and must get the mean, which takes a pause.
            background.pauses.defer(self._wait_released)
        else:
            self._release_training()

    def _wait_released(self) -> None:
        """Ends the averaging of wrappers that have all been deleted, and frees its memory."""
        if not self._wrappers and self._wait_last_mean():
            self._release_training()
            self._stop_averaging()

    def _release_training(self) -> None:
        self._optimizers.release()
        self.gradients = None

    def wait_exact_for_good(self, reason: str) -> None:
        """Makes the run exact at once, and stops comparing the passes of the ranks. Collective."""
        was_fixed = self._choice.state is State.FIXED
        self._move(Event.NEVER, reason)
        if self._choice.fallbacks and not was_fixed:
            drifted = self._find_drifted()
            wait_equal_wrappers(drifted, self._optimizers, self.cluster)
            for reduction in drifted:
                reduction.has_drifted = False

    def end_join(self) -> None:
        """Lets averaging begin without the delay that the passes within a join have built up."""
        self._choice.end_pause()

    def allow_capture(self) -> None:
        """Makes the run exact. Raises ConfigurationError if it has been averaged already."""
        # Replicas cannot be made equal during a capture, which only records operations.
        if self.background or self._choice.fallbacks:
            raise ConfigurationError(f"rank {self.cluster.rank}: {CAPTURED_STEP}")
        self._move(Event.NEVER, "the program captures its training step in a CUDA graph")

    @property
    def _reductions(self) -> list[Reduction]:
        return list(self._wrappers)  # a copy, because a finalizer may remove one at any time

    @property
    def _parameters(self) -> list[Tensor]:
        return [parameter for each in self._reductions for parameter in each.parameters]

    @property
    def is_in_step(self) -> bool:
        """Whether an optimizer is updating a wrapper's parameters."""
        return self._optimizers.is_in_step

    @property
    def has_equal_replicas(self) -> bool:
        """Whether no wrapper of the current training takes local steps, or has yet to recover."""
        return not any(each.is_averaged or each.has_drifted for each in self._reductions)

    def has_gradient_among(self, tensors: Iterable[Tensor]) -> bool:
        """Returns whether any of the tensors is the gradient of a wrapper's parameter."""
        ids = set(map(id, tensors))
        return any(id(each.grad) in ids for one in self._reductions for each in one.parameters)

    def read_norm_ratio(self, parameters: int, gradients: Iterable[Tensor]) -> float:
        """Returns the factor by which the norm of these gradients would be smaller under DDP."""
        return self._norms.read(parameters, gradients) if self._norms else 1.0

    def wait_norm_adjusted(self, norm: Tensor, count: int, gradients: Iterable[Tensor]) -> float:
        """Gives the `norm` of `count` parameters DDP's size, and returns the factor."""
        ratio = self.read_norm_ratio(count, gradients)
        if ratio != 1:
            norm.mul_(ratio)
        if self.is_in_step or self._choice.state is State.FIXED:
            return ratio
        step_s = self.background.averager.counters.step_s if self.background else None
        grid = self._reductions[0].grid
        return ratio * self._exchange.wait_shared(norm, grid, step_s, self._timing_collective())

    @contextlib.contextmanager
    def _timing_collective(self) -> Iterator[None]:
        assert self.timer is not None
        self.monitor.account.add_collective()
        with self.timer.spending("collectives_s"):
            yield

    # Passes and steps

    def begin_forward(self, reduction: Reduction) -> None:
        """Starts the clocks and the recording, at the first forward pass with gradients."""
        self.thread.claim()
        self._exchange.end_probe()
        if self.timer is not None:
            if self._is_timer_outdated:
                self._is_timer_outdated = False
                self._kind = "exact"
                self.timer.restart()
            return
        if self.cluster.rank == 0 and (folder := read_variable("LASGD_RUN")):
            from lasgd.ddp.reporting.recording import DdpRecorder  # pydantic is slow to import

            model = reduction.module.__class__.__name__
            self._recorder = DdpRecorder(folder, self.monitor, model, dist.get_world_size())
        self.timer = IterationTimer(reduction.device)
        self.monitor.start_clock()

    def wait_pass(self, reduction: Reduction, timer: IterationTimer) -> None:
        """Compares the ranks at a pass, and switches between the safe state and averaging.

        Collective, but while averaging, a rank may lead by a few passes. Raises PeerError.
        """
        times = self._end_iteration(timer) if timer.begins_iteration(id(reduction)) else []
        self._passes += 1
        self.total_passes += 1
        self._has_new_pass = True
        trained = [each for each in self._reductions if each.first_forward_s is not None]
        self._optimizers.add_pass(is_only_wrapper=len(trained) == 1)
        pinned_memory.release_freed()  # of averaging that has ended
        if self._choice.state is State.FIXED:
            return

        if reduction.is_joining:  # on all ranks, so they need not compare their statuses first
            self._lockstep.allow_other_calls()
            self._optimizers.rates.shared.clear()  # the schedules now differ by design
            if self.background:
                self._move(Event.OBSTACLE, UNEVEN_INPUTS)
        # In the safe state, the ranks wait for each other in the all-reduce anyway.
        lead = self.background.lead.passes if self.background else timer.wrapper_count
        if self._passes <= FIRST_PASSES:
            lead = 0
        status = self._status(times, reduction)
        self._lockstep.send(status)
        with timer.waiting():
            is_early = self.background and status.is_change_synchronized
            if is_early and self._lockstep.wait_all_changed():
                lead = 0
            compared = self._lockstep.wait_compared(lead)
        for statuses in compared:
            self._add_times(statuses)
            self._wait_followed(statuses, reduction)
        if reduction not in self._wrappers:  # it is trained along with a newer wrapper
            self._wrappers[reduction] = None
            self._optimizers.expect_other_parameters()
            self._move(Event.CHANGE)
        self._wait_chosen(reduction)

    def _end_iteration(self, timer: IterationTimer) -> list[IterationTimes]:
        """Returns the times of the iterations that are known by now, and begins the next."""
        times = timer.end_iteration(self._kind)
        self.monitor.totals.waited_s += sum(each.wait_s for each in times)
        if self.background:
            self.monitor.add_saving(self._choice.wait_s, self._cost_s)
        elif self._kind == "compressed" and times and self._choice.wait_s:
            self.monitor.add_saving(self._choice.wait_s, times[-1].wait_s)
        self._kind = "compressed" if self.safe.codec else "exact"
        if self.background:
            self._kind = "averaged"
        return times

    def add_backward(self, witness: Tensor) -> None:
        """Notes that a backward pass begins, which has not reached the parameter `witness` yet."""
        self._optimizers.add_backward(witness)

    def _on_call(self, call: program_calls.Call) -> None:
        """Counts a collective of the program, and times it if it delays an averaged step."""
        earlier = self.calls.between_machines
        self.calls.add_call(call)
        is_delaying = self.background and self.calls.between_machines > earlier
        if is_delaying and self.timer and not self.timer.is_waiting:
            self.monitor.account.add_collective()
            call.timing = self.timer.spending("collectives_s")

    def _on_step(self, steps: int) -> None:
        """Counts a step of an optimizer that has now taken `steps`."""
        if self._reductions and is_capturing(self._reductions[0].device):
            self.allow_capture()
        elif self._has_new_pass:
            self._has_new_pass = False
            self.monitor.add_step()
            if self.gradients:
                self.gradients.add_step(self.background is not None)
        elif steps == BYPASSED_STEPS and not self._passes:
            self._say(BYPASSED)

    def _status(self, times: list[IterationTimes], reduction: Reduction) -> Status:
        status = self._exchange.add_pass(self._optimizers.pop_status())._replace(times=times)
        if reduction.mode == "exact":
            status = status._replace(resumed=None)
        if self.gradients:
            status = status._replace(signs=self.gradients.pop())
        if self.background and reduction.grid:  # its adapter may find an obstacle at any time
            problem = status.problem or reduction.find_obstacle() or self.obstacle
            status = status._replace(problem=problem)
        if self._norms:
            status = status._replace(projections=self._norms.pop())
        return self.background.add_pass(status) if self.background else status

    def _add_times(self, statuses: Mapping[int, Status]) -> None:
        for times in self._times.add({rank: each.times for rank, each in statuses.items()}):
            self.safe.choice.add_iteration(times)
            if times[0].kind != "exact" or not self.safe.codec:  # or it is from before a switch
                self._choice.add_iteration(times, self._cost_s)
            if times[0].kind != "switch":
                self.monitor.add_times(times)

    def _wait_flushed(self, timeout_s: float | None = None) -> None:
        """Waits for all statuses so far, of which only the times concern a new averaging."""
        for statuses in self._lockstep.wait_compared(0, timeout_s):
            self._add_times(statuses)

    def _wait_followed(self, statuses: Mapping[int, Status], reduction: Reduction) -> None:
        """Reacts to what the nodes have reported at one pass."""
        if any(status.has_changed for status in statuses.values()):
            self._move(Event.CHANGE)
        if self.background:
            problem = max(status.problem for status in statuses.values())
            problem = problem or optimizers.find_skipped(statuses)
            if difference := self.background.follow(statuses):
                problem = self.obstacle = difference
                self._has_differed = True
            if problem:
                self._move(Event.OBSTACLE, problem)
        if not self.background and not reduction.is_joining:
            self._optimizers.rates.follow(self._optimizers.averaged, statuses)
        if self.background and any(status.is_link_faster for status in statuses.values()):
            self._wait_link_measured(reduction)
        self._exchange.follow(statuses)
        if self._norms:
            self._norms.compare(statuses)
        if self.gradients:
            self._compare_gradients(self.gradients, statuses, reduction.mode)

    def _wait_link_measured(self, reduction: Reduction) -> None:
        assert self.background is not None
        before_s = self.cluster.cost.duration_s(reduction.gradient_bytes)
        # The rounds compete with this measurement, so a lower result says nothing about the link.
        measured = reduction.handshake.wait_cost()
        self.cluster.cost = max(self.cluster.cost, measured, key=lambda cost: cost.bytes_per_s)
        self.background.link_share.update()
        self._choice.wait_s *= self.cluster.cost.duration_s(reduction.gradient_bytes) / before_s
        is_useless = self._choice.wait_s < MIN_SHARE / 2 * self.monitor.totals.step_s
        if reduction.mode == "auto" and all(self.cluster.wait_gathered("a vote", is_useless, bool)):
            self._move(Event.NO_FASTER, "the link has become fast enough")

    def _compare_gradients(
        self, gradients: GradientComparison, statuses: Mapping[int, Status], mode: str
    ) -> None:
        gradients.compare(statuses)
        if not self.background:
            if gradients.is_unlike:
                self._say(UNLIKE_DATA)
            elif gradients.alike_windows >= ALIKE_WINDOWS * self._choice.fallbacks:
                self._move(Event.ALIKE)
        elif gradients.lacks_evidence:
            self.gradients = None
            if mode != "averaging":
                self.obstacle = NO_EVIDENCE
                self._move(Event.OBSTACLE, NO_EVIDENCE)
        elif gradients.is_unlike and mode == "averaging":
            self._say(f"the result may be worse than DDP's, because {OPPOSED}")
            self.gradients = None
        elif gradients.is_unlike:
            # The replicas may be the cause, if the loss spans all ranks. Safe steps will tell.
            gradients.restart_test()
            self._move(Event.UNLIKE, OPPOSED)

    # Switching

    def _move(self, event: Event, reason: str = "") -> None:
        """Changes the state, and ends the averaging if the new state has none."""
        has_drifted = self.background is not None
        self._choice.move(event)
        if event is Event.NEVER:
            self._needs_exact = True
            self._optimizers.rates.shared.clear()  # the ranks no longer exchange them
            self._lockstep.allow_other_calls()
        elif event is Event.CHANGE and self.safe.codec:  # the program is checked again at once
            self._choice.restart_evidence(is_waiting=True)
        is_new = reason and not self._reason and not self._choice.fallbacks
        self._reason = reason or self._reason
        self._has_explained |= bool(reason)
        has_changed = bool(reason or event is Event.NEVER) and self._choose_bits()
        if reason and has_drifted:
            self._say(f"continuing as {self.monitor.safe_state} {_EQUALIZED}, because {reason}")
        elif reason and (is_new or has_changed):
            self._say_safe(reason)
        if not self._choice.is_averaging:
            self._stop_averaging()
            if self._choice.state is not State.UNLIKE_DATA:
                self.gradients = None

    def _choose_bits(self) -> bool:
        """Chooses the bits of the safe state, and returns whether they have changed."""
        if not self.safe.choose(self._choice.wait_s, self._choice.is_waiting, self._needs_exact):
            return False
        self._choice.restart_evidence()
        self._kind = "switch"
        return True

    def _say_safe(self, reason: str) -> None:
        self._say(f"using {self.monitor.safe_state}, because {reason}")

    def _wait_chosen(self, reduction: Reduction) -> None:
        is_forced = reduction.mode == "averaging"
        never = ""
        if self._passes <= SETTLED_PASSES and not self.background:
            never = reduction.find_need_for_exact()
            if self.cluster.is_one_machine and reduction.mode == "auto":
                never = never or "all ranks are on one machine"
        if reduction.first_forward_s:
            self._wait_estimated(reduction, time.perf_counter() - reduction.first_forward_s)
            reduction.first_forward_s = 0.0

        if never:
            self._say_safe(never)
        elif reduction.mode == "compressed" and not self.background:
            if self.safe.force():
                self._kind = "switch"
                self._has_explained = True
                self._say_safe(IS_COMPRESSED)
        elif event := self._choice.next_event(is_forced):
            reason = ""
            if event is Event.NO_FASTER:
                reason = "averaged steps were no faster"
                self.monitor.totals.saved_s = self._earlier_saved_s  # the trial has saved nothing
            self._move(event, reason)
        elif self._reason and not self.background and self._choose_bits():
            self._say_safe(self._reason if self.safe.codec else "compressed steps were no faster")
        if self._choice.state is State.CHECKING:
            self._kind = "switch"
            with unfrozen(self._reductions):
                self._wait_checked(reduction)
        interval = SUSPECT_PASSES if self._has_differed else COMPARED_PASSES
        if self._passes == SETTLED_PASSES and not self.background:
            self._wait_settled(reduction, never)
        elif self._choice.fallbacks and self._passes % interval == 0 and not self.background:
            self._wait_replicas_compared(reduction)

    def _wait_estimated(self, reduction: Reduction, forward_s: float) -> None:
        """Estimates the all-reduces and the cost of averaging, at the first pass of a wrapper."""
        if not self.background:
            self._wait_flushed()
            self._move(Event.FIRST_PASS)
        used = [each for each in self._reductions if each.first_forward_s is not None]
        n_bytes = sum(each.gradient_bytes for each in used)
        # The ranks must agree, although their devices and their garbage collectors may not.
        own = forward_s, n_bytes, sum(each.averaging_cost_s for each in used)
        rows = self.cluster.wait_gathered("a first pass", own, tuple[Seconds, Count, Seconds])
        forward_s, n_bytes, self._cost_s = map(max, zip(*rows, strict=True))
        self.safe.choice.compute_s = self.safe.choice.compute_s or forward_s
        self.safe.gradient_bytes = n_bytes
        self.safe.element_bits = reduction.element_bits
        self._choice.add_estimate(self.cluster.cost.duration_s(n_bytes), forward_s + self._cost_s)

    def _wait_settled(self, reduction: Reduction, never: str) -> None:
        """Explains a training that has not begun to average, and checks its replicas."""
        if never:
            self._move(Event.NEVER)
        elif not self._has_explained:
            reason = "averaging would save little so far"
            self._say_safe(". ".join([reason, *self.cluster.describe_limit()]))
        self._wait_replicas_compared(reduction)

    def _wait_replicas_compared(self, reduction: Reduction) -> None:
        """Makes the weights equal if the ranks have loaded their own replicas. Collective."""
        # One gradient would keep them different. A program that asks for exact DDP or has its own
        # hook may want that. Sharded models have a check of their own (shard_copies.py).
        is_exempt = reduction.grid or reduction.is_joining or reduction.find_need_for_exact()
        is_compared = self.has_equal_replicas and not is_exempt
        own = Samples(reduction.parameters).wait_checksum() if is_compared else 0
        differ = len(set(self.cluster.wait_gathered("the replicas", own, int))) > 1
        self._repairs = (self._repairs + 1) * differ
        if self._has_differed and self._repairs > MAX_REPAIRS:
            self._lockstep.raise_failure(KEEP_DIFFERING)
        if differ:
            self._say(f"the weights of the ranks differ, so they continue {_EQUALIZED}")
            wait_equal_wrappers(self._reductions, self._optimizers, self.cluster)

    def _wait_checked(self, reduction: Reduction) -> None:
        """Begins to average, unless the program is unsuitable on some rank."""
        self._wait_flushed()
        is_forced = reduction.mode == "averaging"
        found, check = self._optimizers.check(is_forced)
        # A wrapper without an optimizer, such as a teacher, stays as it is.
        trained = [each for each in self._reductions if optimizers.select(each.parameters, found)]
        if trained:
            obstacle = max(each.find_obstacle() for each in trained)
            obstacle = obstacle or self.obstacle or find_unsupported(trained, found)
            stepped = set(optimizer_parameters(found))
            positions = bytes(each in stepped for one in trained for each in one.parameters)
            check = check._replace(obstacle=obstacle or check.obstacle, parameters=crc32(positions))
        if any(each.find_need_for_exact() for each in trained or self._reductions):
            check = check._replace(needs_exact=True)
        check = optimizers.agree(self.cluster.wait_gathered("the program", check, type(check)))
        self._needs_exact = check.needs_exact
        must_wait = check.must_wait and self._passes < SETTLED_PASSES
        if check.obstacle or must_wait:
            # A sharded model is added at its first pass, so before a step some may be missing.
            is_early = reduction.grid and not self.monitor.totals.steps
            self._move(Event.OBSTACLE, "" if must_wait or is_early else check.obstacle)
            return

        reason = self.monitor.describe_wait(self._choice.wait_s)
        if is_forced:
            reason = 'the mode is "averaging"'
        if self._passes > SETTLED_PASSES:  # the link may have changed
            self.cluster.cost = reduction.handshake.wait_cost()
        for each in trained:
            each.is_averaged = True
        self.has_scaler = self.monitor.account.has_scaler = check.has_scaler
        self._earlier_saved_s = self.monitor.totals.saved_s
        self.safe.begin_averaging()
        self._reason = ""
        self._optimizers.begin_averaging(found)
        self.background = BackgroundAveraging(
            self.cluster, self._lockstep, self._optimizers, trained, self._say, reason
        )
        self.monitor.averager = self.background.averager
        compared = [parameter for each in trained for parameter in each.compared]
        self.gradients = GradientComparison(
            compared or self.background.averaged, self.cluster.leaders
        )
        leaders = self.cluster.leaders
        self._norms = NormRatios(leaders, is_leader=self.cluster.rank in leaders)
        self._lockstep.begin_averaging()
        save_first_replica()
        self._move(Event.SUITABLE)
        self._has_explained = True

    def wait_equalized(self, reduction: Reduction) -> None:
        """Makes the replicas of a wrapper equal, for its first safe pass. Collective."""
        self._kind = "switch"
        # Other DDP wrappers may never make another pass. They remain marked all the same, since
        # they may still step with a local gradient.
        others = [] if reduction.grid else self._find_drifted()
        wait_equal_wrappers([reduction, *others], self._optimizers, self.cluster)
        reduction.has_drifted = False

    def _find_drifted(self) -> list[Reduction]:
        exact = (each for each in self._reductions if not (each.grid or each.is_averaged))
        return [each for each in exact if each.has_drifted]

    def _stop_averaging(self) -> None:
        background, self.background = self.background, None
        self.monitor.averager = self._norms = None
        self._optimizers.is_averaging = False
        if background:
            self._kind = "switch"
            self.monitor.totals.sent_bytes += background.averager.group.bytes_sent
            background.close()
            # Its parts refer to each other, and DDP or a new averager may need their memory.
            del background
            gc.collect()
        for reduction in self._reductions:
            reduction.is_averaged = False

    def wait_closed(self, failure: str) -> None:
        """Ends the run, and prints its summary. `failure` says why the program has ended early.

        Raises PeerError.
        """
        self._exchange.end_probe()
        self._optimizers.close()
        program_calls.remove_handler(self._on_call)
        if self._recorder:
            self._recorder.stop_logging()  # while the statistics are still those of the training
        try:
            self._wait_reached(Status("end", failure), END_WAIT_S)
        finally:
            self._choice.move(Event.NEVER)
            self._lockstep.close()
            if self.monitor.account.iterations:
                self._say(self.monitor.describe_time())
            if self.monitor.totals.steps:
                self._say(self.monitor.describe_run())
            if self._recorder:
                failure = self._lockstep.failure or failure
                status = "interrupted" if "Ctrl-C" in failure else "failed"
                self._recorder.write_result(status if failure else "finished", failure)
