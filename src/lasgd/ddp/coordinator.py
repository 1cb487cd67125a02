"""Switches all ranks between exact DDP and averaging, at the same pass.

    measuring ──the link is slow──> averaging ──an assumption fails──> exact
        └──────────the link is fast, or the program is unsuitable────────^

Steps are exact while measuring. A new wrapper or a new optimizer begins a new measurement. A
process has one coordinator for all its wrappers, because they share the link.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from lasgd.ddp import optimizers
from lasgd.ddp.engine import Engine, find_unsupported
from lasgd.ddp.lockstep import Lockstep, Status
from lasgd.ddp.machines import Cluster
from lasgd.ddp.notices import format_duration, report
from lasgd.ddp.optimizers import CollectiveWatch, WarmUp
from lasgd.ddp.reduction import Reduction
from lasgd.ddp.timing import MAX_PASSES, Measurement, Summary
from lasgd.runtime.membership.broadcast import digest
from lasgd.runtime.optimizer.override import has_known_step

LEAD = 6
"""The number of passes by which a rank may be ahead of the slowest one."""
END_WAIT_S = 2.0
"""A rank that has ended waits for a slower rank as long as that rank makes a pass this often."""

UNLIKE_DATA = (
    "the ranks have unlike data: their gradients keep differing in the same direction. Shuffle "
    "the data across the ranks to average"
)
BYPASSED = (
    "training without LASGD, because the optimizer steps without a backward pass through the DDP "
    "wrapper. Unless the program reduces its gradients itself, each rank trains its own model"
)
BYPASSED_STEPS = 3
"""The optimizer steps without a pass after which BYPASSED is printed. A program may take fewer
steps before training, only to create the optimizer's state."""
_EQUALIZED = "from the mean weights, with new optimizer state"
_FORCED = 'the mode is "averaging"'
_NEW_OPTIMIZER = "a new optimizer"


class Coordinator:
    """Chooses between exact DDP and averaging, and owns the connections and the engine.

    Only the training thread calls it.
    """

    def __init__(self, cluster: Cluster, timeout_s: float):
        self.cluster = cluster
        self.watches_passes = True
        """Whether passes are checked. False once a run that was never averaged stays exact."""
        self.has_scaler = False
        """Whether the program has a GradScaler on any rank."""
        self._lockstep = Lockstep(cluster.peers, cluster.leaders, timeout_s)
        self._summary = Summary()
        self._reductions: list[Reduction] = []  # the wrappers of the current training
        self._measurement: Measurement | None = None
        self._engine: Engine | None = None
        self._optimizers: list[Optimizer] = []  # the optimizers that are or were averaged
        self._stepped = weakref.WeakKeyDictionary[Optimizer, int]()
        self._has_new_optimizer = False
        self._said = ""
        self._warm_up = WarmUp()
        self._collectives = CollectiveWatch(lambda: self._engine is not None)
        # These global hooks enclose an engine's hooks, which change the learning rate too.
        uncompiled: Any = torch.compiler.disable
        self._step_hooks = (
            register_optimizer_step_pre_hook(uncompiled(self._warm_up.before_step)),
            register_optimizer_step_pre_hook(uncompiled(self._collectives.before_step)),
            register_optimizer_step_post_hook(uncompiled(self._on_step)),
        )

    # Wrappers

    def wait_reached(self, event: Any, timeout_s: float | None = None) -> None:
        """Waits until all nodes create a wrapper or end. Raises PeerError if a node does not."""
        self._lockstep.send(Status(event))
        try:
            self._lockstep.wait_compared(0, timeout_s)
        finally:
            self._stop_engine()

    def add(self, wrapper: Any, mode: str) -> Reduction:
        """Adds a wrapper to the training that is about to begin."""
        if self._measurement is None or self._measurement.passes:
            self._reductions = []
            self._optimizers = []
            self._measure()
        reduction = Reduction(wrapper, mode, self)
        self._reductions.append(reduction)
        weakref.finalize(wrapper, self._remove, weakref.ref(reduction)).atexit = False
        return reduction

    def _remove(self, reference: weakref.ref[Reduction]) -> None:
        """Releases the memory of a wrapper that has been deleted."""
        if reduction := reference():
            reduction.remove_hooks()
            self._reductions = [each for each in self._reductions if each is not reduction]
        # The garbage collector may also call this on one of the threads that would be joined.
        if not self._reductions and not threading.current_thread().name.startswith("lasgd"):
            self._stop_engine()
            self._optimizers = []

    def allow_uneven_inputs(self) -> None:
        """Makes the run exact, and stops comparing the passes of the ranks."""
        self._use_exact("the program uses join() for uneven inputs")
        self.watches_passes = False

    # Passes and steps

    def begin_forward(self, reduced_bytes: int) -> None:
        """Counts a forward pass with gradients, of which DDP would reduce `reduced_bytes`."""
        self._summary.add_forward(reduced_bytes and self.cluster.cost.duration_s(reduced_bytes))
        if self._measurement:
            self._measurement.start_clock()

    def wait_pass(self, reduction: Reduction) -> None:
        """Compares the ranks at a pass, and switches between exact DDP and averaging if needed.

        Collective, but a rank may be up to LEAD passes ahead. Raises PeerError.
        """
        if not self.watches_passes:
            return
        self._lockstep.send(self._status())
        statuses = self._lockstep.wait_compared(LEAD)
        self._summary.add_statuses(statuses)
        if self._engine:
            self._check(self._engine, statuses, reduction.mode)
        if reduction not in self._reductions:  # it is trained along with a newer wrapper
            self._reductions.append(reduction)
            self._measure()
        if self._measurement:
            self._wait_chosen(self._measurement, reduction)

    def _on_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._warm_up.after_step()
        self._collectives.after_step(optimizer)
        self._summary.add_step(self._engine is not None)
        if self._engine and optimizer not in self._stepped and optimizer not in self._optimizers:
            self._has_new_optimizer |= self._is_wrapped(optimizer)
        steps = self._stepped[optimizer] = self._stepped.get(optimizer, 0) + 1
        is_suspicious = self._measurement and not self._measurement.passes
        if is_suspicious and steps == BYPASSED_STEPS and self._is_wrapped(optimizer):
            self._say(BYPASSED)

    def _is_wrapped(self, optimizer: Optimizer) -> bool:
        return bool(optimizers.optimizers_of(self._parameters, [optimizer]))

    @property
    def _parameters(self) -> list[Tensor]:
        return [parameter for each in self._reductions for parameter in each.parameters]

    def _status(self) -> Status:
        lr = optimizers.total_lr(self._optimizers)
        if not self._engine:
            return Status("pass", lr=lr)
        problem = _NEW_OPTIMIZER if self._has_new_optimizer else self._engine.check_pass()
        problem = problem or self._collectives.find(self._optimizers)
        steps = sum(self._stepped.get(optimizer, 0) for optimizer in self._optimizers)
        return Status("pass", problem, lr, steps, self._engine.sampler.pop())

    def _check(self, engine: Engine, statuses: Mapping[int, Status], mode: str) -> None:
        """Ends the averaging if one of its assumptions has failed."""
        problem = max((status.problem for status in statuses.values()), default="")
        if problem == _NEW_OPTIMIZER:
            self._measure()
        elif problem:
            self._use_exact(problem)
        elif len({status.steps for status in statuses.values()}) > 1:
            self._use_exact(
                "some ranks have skipped an optimizer step. To average, all-reduce the condition "
                "for skipping"
            )
        elif engine.comparison.has_unlike_data(statuses):
            if mode == "averaging":
                self._say(f"the result may be worse than DDP's, because {UNLIKE_DATA}")
            else:
                self._use_exact(UNLIKE_DATA)

    # Switching

    def _measure(self) -> None:
        self._stop_engine()
        self._measurement = Measurement(self.cluster.cost)
        self.watches_passes = True
        self._stepped.clear()

    def _wait_chosen(self, measurement: Measurement, reduction: Reduction) -> None:
        is_due = measurement.add_pass(reduction.gradient_bytes, reduction.parameters[0].is_cpu)
        is_final = measurement.passes >= MAX_PASSES
        duration = format_duration(self.cluster.cost.duration_s(reduction.gradient_bytes))
        reason = f"an all-reduce of the gradients takes about {duration}"
        if reduction.mode == "averaging":
            self._wait_started(_FORCED, is_final)
        elif reduction.mode == "exact" or self.cluster.is_one_machine:
            reason = reduction.find_obstacle() or "all ranks are on one machine"
            self._say(f"using exact DDP, because {reason}")
            if is_final:
                self._wait_settled(reduction, reason)
        elif is_due:
            vote = measurement.favors_averaging()
            if all(self.cluster.wait_gathered("the choice", vote, bool)):
                self._wait_started(f"{reason}, a large part of a DDP step", is_final)
            elif is_final:
                self._wait_settled(reduction, f"{reason}, so averaging would save little")

    def _wait_settled(self, reduction: Reduction, reason: str) -> None:
        """Ends a measurement that has not chosen averaging."""
        self._use_exact(reason)
        # If the ranks have resumed from their own replicas, exact DDP would keep their weights
        # different. A program that asks for exact DDP or has its own hook may want that.
        own = "" if reduction.find_obstacle() else "".join(map(digest, reduction.parameters))
        if len(set(self.cluster.wait_gathered("the replicas", own, str))) > 1:
            self._say(f"the weights of the ranks differ, so they continue {_EQUALIZED}")
            optimizers.wait_equalized(self._parameters, self._stepped, self._warm_up)

    def _wait_started(self, reason: str, is_final: bool) -> None:
        """Begins to average, unless the program is unsuitable on some rank."""
        self._lockstep.wait_compared(0)  # the earlier statuses do not concern the new engine
        candidates, has_scaler = optimizers.find_optimizers()
        found = optimizers.optimizers_of(self._parameters, candidates | set(self._stepped))
        # A wrapper without an optimizer, such as a teacher, stays as it is.
        trained = [
            each for each in self._reductions if optimizers.optimizers_of(each.parameters, found)
        ]
        if not trained:  # the missing optimizers are then reported as a mismatch
            trained = self._reductions
        parameters = [parameter for each in trained for parameter in each.parameters]
        obstacle = max(reduction.find_obstacle() for reduction in trained)
        if optimizers.find_mismatch(parameters, found):  # some may be left from earlier trainings
            found = optimizers.optimizers_of(parameters, self._stepped)
        mismatch = optimizers.find_mismatch(parameters, found)
        obstacle = obstacle or find_unsupported(trained, found) or self._collectives.find(found)
        named = optimizers.name_families(found)
        _, family_error = named
        if reason != _FORCED and not family_error:
            obstacle = obstacle or optimizers.find_unknown(found)
        # Only an exact step shows whether a class of the program communicates.
        unseen = [each for each in found if each not in self._stepped]
        must_wait = not is_final and not all(map(has_known_step, unseen))

        own = (obstacle, mismatch, has_scaler, must_wait, named)
        schema = tuple[str, str, bool, bool, tuple[str, str]]
        *columns, all_named = zip(
            *self.cluster.wait_gathered("the program", own, schema), strict=True
        )
        # The maximum is empty or False only if it is so on all ranks.
        obstacle, mismatch, self.has_scaler, must_wait = map(max, columns)
        if not mismatch:
            optimizers.check_families(all_named)
        if obstacle or (mismatch and is_final):
            self._use_exact(obstacle or mismatch)
        # Otherwise the next steps may show which optimizers are in use.
        elif not mismatch and not must_wait:
            self._say(f"averaging in the background, because {reason}")
            self._wait_averaging(trained, found)

    def _wait_averaging(self, trained: list[Reduction], found: list[Optimizer]) -> None:
        for reduction in trained:
            reduction.node_group = self.cluster.node_group
        self._engine = Engine(self.cluster, trained, found)
        self._optimizers = found
        self._measurement = None
        self._has_new_optimizer = False
        self._stepped.clear()

    def _use_exact(self, reason: str) -> None:
        if self._engine:
            self._say(f"continuing as exact DDP {_EQUALIZED}, because {reason}")
        else:
            self._say(f"using exact DDP, because {reason}")
        self._stop_engine()
        self._measurement = None
        # After averaging, the ranks may still decide differently, based on values from that time.
        self.watches_passes = self._summary.averaged_steps > 0

    def wait_equalized(self, reduction: Reduction) -> bool:
        """Makes the replicas equal and returns True, unless averaging may resume. Collective."""
        if self._measurement:
            return False
        candidates = [*self._optimizers, *self._stepped]
        optimizers.wait_equalized(reduction.parameters, candidates, self._warm_up)
        return True

    def _stop_engine(self) -> None:
        engine, self._engine = self._engine, None
        if engine:
            engine.close()
        for reduction in self._reductions:
            reduction.node_group = None

    def _say(self, message: str) -> None:
        if self.cluster.is_first_on_machine and message != self._said:
            self._said = message
            report(message)

    def wait_closed(self) -> None:
        """Ends the run, and prints its summary. Raises PeerError."""
        for hook in self._step_hooks:
            hook.remove()
        self.watches_passes = False
        try:
            self.wait_reached("end", END_WAIT_S)
        finally:
            self._lockstep.close()
        if self._summary.steps:
            self._say(self._summary.describe(self.cluster.nodes))
