"""Owns the state of a run, and changes it on all ranks at the same backward pass.

choice/decision.py has the table of legal moves. After each move, the state follows its phase:

    phase                          state
    SAFE, CHECKING, UNLIKE_DATA    exact or compressed, as choice/safe_state.py says
    TRIAL, AVERAGING               averaged
    FIXED                          exact

After the last wrapper has been deleted, each rank stops averaging on its own. The phase then
follows with the next wrapper.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Mapping

from lasgd.averaging.averager import CAPTURED_STEP
from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.checks.verdict import Verdict
from lasgd.ddp.choice.decision import Choice, Event, Phase
from lasgd.ddp.choice.safe_state import SafeChoice
from lasgd.ddp.interception.first_replica import save_first_replica
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import IS_COMPRESSED, UNEVEN_INPUTS, WrappedModel
from lasgd.ddp.ranks.reports import IterationTimes, Status
from lasgd.ddp.states.averaged import AveragedState
from lasgd.ddp.states.combined_model import unfrozen
from lasgd.ddp.states.contract import State
from lasgd.ddp.states.gradient_exchange import Exchanges
from lasgd.ddp.states.safe import CompressedState, ExactState, SafeState
from lasgd.ddp.training.repairs import EQUALIZED, Repairs
from lasgd.ddp.training.suitability import Program, wait_examined
from lasgd.ddp.training.timing import Timing
from lasgd.errors import ConfigurationError

SETTLED_PASSES = 24
"""A training that has been exact for this many passes says so."""


class Switch:
    """All ranks make the same moves at the same points, because they have the same facts."""

    def __init__(self, run: RunContext):
        self.state: State = ExactState()
        self.comparison: GradientComparison | None = None
        """It exists while the run is averaged, or has stopped that because of unlike data."""
        self._run = run
        self._choice = Choice()
        self._safe = SafeChoice()
        self._exchanges = Exchanges(run.cluster, run.lockstep)
        run.monitor.count_gradient_bytes = self._exchanges.count_bytes
        self.timing = Timing(run, self._choice, self._safe)
        self._repairs = Repairs(run)
        self._reason = ""  # for a safe state, once the program has been found to need one
        self._needs_exact = False
        self._has_explained = False

    @property
    def averaged(self) -> AveragedState | None:
        """The state, if it is the averaged one."""
        return self.state if isinstance(self.state, AveragedState) else None

    @property
    def is_exact_for_good(self) -> bool:
        """Whether the ranks have stopped comparing their passes."""
        return self._choice.phase is Phase.FIXED

    def safe_state_of(self, model: WrappedModel) -> SafeState:
        """Returns what reduces the gradients of a model, unless that is averaged."""
        if isinstance(self.state, CompressedState) and not model.find_need_for_exact():
            return self.state
        return ExactState()

    def end_iteration(self) -> list[IterationTimes]:
        """Returns this rank's times that are known by now, and begins the next iteration."""
        return self.timing.end_iteration(self.state.kind)

    # Moves

    def move(self, event: Event, reason: str = "") -> None:
        """Makes the move that the table has for an event. A `reason` asks for a safe state."""
        run = self._run
        choice = self._choice
        was_averaged = self.averaged is not None
        choice.move(event)
        if not choice.is_averaging:
            self.stop_averaging()
        if not choice.is_averaging and choice.phase is not Phase.UNLIKE_DATA:
            self.comparison = None
        if event is Event.NEVER:
            self._needs_exact = True
            run.optimizers.rates.shared.clear()  # the ranks no longer exchange them
            run.lockstep.allow_other_calls()
        elif event is Event.CHANGE and self._safe.codec:  # the program is checked again at once
            choice.restart_evidence(is_waiting=True)

        is_first_reason = not self._reason and not choice.fallbacks
        has_other_bits = bool(reason or event is Event.NEVER) and self._choose_bits()
        if not reason:
            return
        self._reason = reason
        self._has_explained = True
        if was_averaged:
            run.monitor.say(f"continuing as {run.monitor.safe_state} {EQUALIZED}, because {reason}")
        elif is_first_reason or has_other_bits:
            self._say_safe(reason)

    def apply(self, verdict: Verdict) -> None:
        """Follows the verdict of a check."""
        if verdict.is_lasting:
            self._run.models.forbid_averaging(verdict.reason)
        self._repairs.is_suspect |= verdict.shows_difference
        if verdict.event:
            self.move(verdict.event, verdict.reason)
        elif verdict.reason:
            self._run.monitor.say(verdict.reason)

    def compare_data(self, statuses: Mapping[int, Status], model: WrappedModel) -> None:
        """Looks for unlike data in the statuses of one pass."""
        if comparison := self.comparison:
            comparison.compare(statuses)
            if self.averaged:
                verdict = comparison.judge_averaged(is_forced=model.mode == "averaging")
            else:
                verdict = comparison.judge_safe(self._choice.fallbacks)
            if comparison.is_finished:
                self.comparison = None
            self.apply(verdict)

    def wait_link_measured(self, model: WrappedModel) -> None:
        """Ends the averaging if the link has become so fast that it saves little. Collective."""
        if not self.averaged:
            return
        is_useless = self.timing.wait_link_measured(model)
        self.averaged.link_share.update()
        if model.mode != "auto":
            return
        if all(self._run.cluster.wait_gathered("a vote", is_useless, bool)):
            self.move(Event.NO_FASTER, "the link has become fast enough")

    def enter_join(self) -> None:
        """Leaves the averaging for a pass within `join()`, where the ranks differ by design."""
        self._run.lockstep.allow_other_calls()
        self._run.optimizers.rates.shared.clear()
        if self.averaged:
            self.move(Event.OBSTACLE, UNEVEN_INPUTS)

    def end_join(self) -> None:
        """Lets averaging begin without the delay that the passes within a join have built up."""
        self._choice.end_delay()

    def wait_exact_for_good(self, reason: str) -> None:
        """Makes the run exact at once, and stops comparing the passes of the ranks. Collective."""
        was_exact_for_good = self.is_exact_for_good
        self.move(Event.NEVER, reason)
        if self._choice.fallbacks and not was_exact_for_good:
            self._repairs.wait_all_equalized()

    def allow_capture(self) -> None:
        """Makes the run exact. Raises ConfigurationError if it has been averaged already."""
        # Replicas cannot be made equal during a capture, which only records operations.
        if self.averaged or self._choice.fallbacks:
            raise ConfigurationError(f"rank {self._run.cluster.rank}: {CAPTURED_STEP}")
        self.move(Event.NEVER, "the program captures its training step in a CUDA graph")

    def reset(self) -> None:
        """Returns to exact gradients, for a new training."""
        self._safe.reset()
        self._enter_safe_state()
        self.timing.restart()
        self._reason = ""
        self._repairs.is_suspect = False

    # The choice at each pass

    def wait_chosen(self, model: WrappedModel) -> None:
        """Makes the moves that follow from the times so far. Collective."""
        passes = self._run.models.passes
        never = ""
        if passes <= SETTLED_PASSES and not self.averaged:
            never = model.find_need_for_exact()
            if self._run.cluster.is_one_machine and model.mode == "auto":
                never = never or "all ranks are on one machine"
        if model.first_forward_s:
            self._wait_first_pass(model, time.perf_counter() - model.first_forward_s)

        if never:
            self._say_safe(never)
        else:
            self._follow_times(model.mode)
        if self._choice.phase is Phase.CHECKING:
            self.timing.add_switch()
            with unfrozen(self._run.models):
                self._wait_checked(model)

        if self.averaged:
            return
        if passes == SETTLED_PASSES:
            self._settle(is_for_good=bool(never))
        if passes == SETTLED_PASSES or (self._choice.fallbacks and self._repairs.is_due):
            self._repairs.wait_compared(model)

    def _wait_first_pass(self, model: WrappedModel, forward_s: float) -> None:
        if not self.averaged:
            self.timing.wait_flushed()
            self.move(Event.FIRST_PASS)
        self.timing.wait_estimated(model, forward_s)
        model.first_forward_s = 0.0

    def _follow_times(self, mode: str) -> None:
        if mode == "compressed" and not self.averaged:
            if self._safe.force(self._run.cluster.is_fast):
                self._enter_safe_state()
                self._has_explained = True
                self._say_safe(IS_COMPRESSED)
            return
        event = self._choice.next_event(is_forced=mode == "averaging")
        if event is Event.NO_FASTER:
            self._run.monitor.drop_trial_saving()
            self.move(event, "averaged steps were no faster")
        elif event:
            self.move(event)
        elif self._reason and not self.averaged and self._choose_bits():
            self._say_safe(self._reason if self._safe.codec else "compressed steps were no faster")

    def _settle(self, is_for_good: bool) -> None:
        """Explains a training that has not begun to average in its first passes."""
        if is_for_good:
            self.move(Event.NEVER)
        elif not self._has_explained:
            reason = "averaging would save little so far"
            self._say_safe(". ".join([reason, *self._run.cluster.describe_limit()]))

    def _wait_checked(self, model: WrappedModel) -> None:
        """Begins to average, unless the program is unsuitable on some rank."""
        run = self._run
        self.timing.wait_flushed()
        program = wait_examined(run, is_forced=model.mode == "averaging")
        check = program.check
        self._needs_exact = check.needs_exact
        must_wait = check.must_wait and run.models.passes < SETTLED_PASSES
        if not (check.obstacle or must_wait):
            self._wait_averaging(model, program)
            return
        # A sharded model is added at its first pass, so before a step some may be missing.
        is_early = model.grid and not run.monitor.totals.steps
        self.move(Event.OBSTACLE, "" if must_wait or is_early else check.obstacle)

    # Entering the states

    def _choose_bits(self) -> bool:
        """Chooses between exact and compressed gradients, and returns whether that has changed."""
        choice = self._choice
        cost = self._run.cluster.cost
        if not self._safe.choose(cost, choice.wait_s, choice.is_waiting, self._needs_exact):
            return False
        choice.restart_evidence()
        self._enter_safe_state()
        return True

    def _enter_safe_state(self) -> None:
        codec = self._safe.codec
        self.state = CompressedState(codec, self._exchanges) if codec else ExactState()
        self._run.monitor.gradient_bits = self._safe.wire_bits
        self.timing.add_switch()

    def _say_safe(self, reason: str) -> None:
        monitor = self._run.monitor
        monitor.say(f"using {monitor.safe_state}, because {reason}")

    def _wait_averaging(self, model: WrappedModel, program: Program) -> None:
        run = self._run
        reason = run.monitor.describe_wait(self._choice.wait_s)
        if model.mode == "averaging":
            reason = 'the mode is "averaging"'
        if run.models.passes > SETTLED_PASSES:  # the link may have changed
            run.cluster.cost = model.handshake.wait_cost()
        self._safe.begin_averaging()
        self._enter_safe_state()
        self._reason = ""
        self.state = state = AveragedState(
            run, program.models, program.optimizers, program.check.has_scaler, reason
        )
        compared = [parameter for each in program.models for parameter in each.compared]
        self.comparison = GradientComparison(compared or state.tensors, run.cluster.leaders)
        save_first_replica()
        self.move(Event.SUITABLE)
        self._has_explained = True

    def stop_averaging(self) -> None:
        """Leaves the averaged state, if the run is in it, and frees its memory."""
        # These are also set if the averaging has failed to begin.
        self._run.optimizers.end_averaging()
        for model in self._run.models:
            model.is_averaged = False
        if not self.averaged:
            return
        state = self.state
        self._enter_safe_state()
        state.close()
        # Its parts refer to each other, and DDP or a new averager may need their memory.
        del state
        gc.collect()

    def release(self) -> None:
        """Drops the references to the tensors of a finished training. A finalizer may call it."""
        self._run.optimizers.release()
        self.comparison = None

    def wait_equalized(self, model: WrappedModel) -> None:
        """Makes the replicas of a model equal, for its first safe pass. Collective."""
        self.timing.add_switch()
        self._repairs.wait_equalized(model)

    def close(self) -> None:
        """Ends all comparisons between the ranks, without a message."""
        self._choice.move(Event.NEVER)
