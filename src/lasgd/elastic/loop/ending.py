"""Takes a rank from the end of its training loop to the final average."""

from __future__ import annotations

import time
import warnings
from collections.abc import Mapping, Sequence
from typing import cast

from torch import Tensor

from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import RankRequestFlags, is_requested
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.membership.final_rounds import wait_equal_buffers, wait_late_writes
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.elastic.monitoring.stats import RankStatusHistory
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, InternalError
from lasgd.system.timeouts import POLL_INTERVAL_S

WARN_AFTER_IDLE_STEPS = 10
"""How long a rank whose loop has ended waits for the other ranks before it warns, in steps."""
LOOP_ADVICE = (
    "Loop over your data with `for batch in averaging.batches(loader)`, which ends when the budget "
    "is used, and set no limit of your own"
)


class RunEnding:
    """Finishes the run on one rank. Only the training thread calls its methods."""

    def __init__(
        self,
        plan: RunPlan,
        averager: Averager,
        peer_stats: RankStatusHistory,
        components: Sequence[RunComponent],
    ):
        """Keeps a reference to the `components`, which it finalizes after the final average."""
        self._components = components
        self.has_finished = False
        """Whether the run has ended, and the model holds the final average if there is one."""
        self.has_warned_of_idling = False
        self._plan = plan
        self._averager = averager
        self._peer_stats = peer_stats
        self._communicator = averager.communicator
        self._loop_state = cast(SharedRunState, averager.loop_state)
        self._lifecycle = averager.lifecycle
        self._run_state = cast(SharedRunState, averager.run_state)
        self._replica = averager.replica
        self._counters = self._replica.counters

    def wait_finished(self) -> None:
        """Keeps averaging until all ranks have finished, and applies the final average once."""
        if self.has_finished:
            return
        phase = self._lifecycle.phase
        if phase in (LifecyclePhase.READY, LifecyclePhase.CLOSED):
            raise ConfigurationError(
                f"training can end only between start and close; this averaging is {phase.value}"
            )
        self._plan.role.wait_loop_ended()
        self._end_local_steps()

        begin_s = time.perf_counter()
        self._wait_communicator(begin_s + max(1.0, WARN_AFTER_IDLE_STEPS * self._counters.step_s))
        self._lifecycle.raise_failure()
        self._wait_final_weights()
        self.has_finished = True
        end_s = self._communicator.end_agreed_s or begin_s
        self._counters.add_wait(max(0.0, end_s - begin_s))

        if self._run_state.end is not EndReason.DEPARTED:
            for component in self._components:
                component.wait_finalized()
        self._warn_of_unused_budget()

    def warn_if_unfinished(self) -> None:
        """Warns if the process exits after training without having waited for the final average."""
        if not self.has_finished and self._counters.local_steps:
            warnings.warn(
                f"{self._lifecycle.where}: the script ended without averaging.finish(), at "
                f"{self._run_state.progress:.1%} of the budget. The final average is missing, so "
                f"the ranks' models differ. {LOOP_ADVICE}",
                stacklevel=2,
            )

    def _end_local_steps(self) -> None:
        """Hands the model over to the communicator, so that rounds include the last local steps."""
        self._averager.write_monitor.undo_initial_writes()  # if the rank has taken no step
        self._averager.write_monitor.check()
        self._replica.final.release()
        self._announce_last_step()

    def _announce_last_step(self) -> None:
        self._communicator.has_loop_ended.set()
        self._counters.record_loop_end()
        self._communicator.begin()  # a rank that has never stepped must take part in rounds too

    def _wait_communicator(self, warn_at_s: float) -> None:
        """Waits until the communicator has ended. Each of its rounds has a timeout."""
        communicator = self._communicator
        while not communicator.ended.wait(POLL_INTERVAL_S):
            self._replica.reader.serve()
            where = self._lifecycle.where
            if not communicator.is_alive and not communicator.ended.is_set():
                raise InternalError(f"{where}: the communicator's thread is gone")
            is_idle = self._loop_state.end is None and not self._counters.is_leaving
            if is_idle and not self.has_warned_of_idling and time.perf_counter() > warn_at_s:
                self.has_warned_of_idling = True
                warnings.warn(
                    f"{where}: its loop has ended at {self._run_state.progress:.1%} of the budget, "
                    f"so it is idle until the other ranks finish. {LOOP_ADVICE}",
                    stacklevel=4,
                )

    def _wait_final_weights(self) -> None:
        replica = self._replica
        if self._run_state.has_final_average:
            written = self._averager.write_monitor.copy_late_writes()
            replica.final.apply()
            self._wait_late_writes(written)
            self._wait_equal_buffers()
        elif self._plan.role.is_alone and replica.store.is_released and replica.is_healthy:
            # Without a final average, these are the rank's own weights with their last corrections.
            replica.final.apply()
        self._plan.role.wait_ended()

    def _wait_late_writes(self, written: Mapping[str, Tensor]) -> None:
        """Gives all ranks the tensors that the leader has `written` too late for the rounds."""
        plan = self._plan
        writes = self._replica.writes
        if writes.detector is None:
            return
        layout = self._replica.layout
        kept: set[str] = set()
        # All ranks have the same last header. Without a report in it, none waits for a slow rank.
        if is_requested(self._peer_stats.headers.latest, RankRequestFlags.WRITES):
            kept = wait_late_writes(plan.group, layout, written, plan.config.start_timeout_s)
        elif plan.group.rank == plan.group.members[0] or not writes.has_leader_written:
            # The final average had begun, so this counts like a write after the end of the run.
            kept = set(written)
            for slot in layout.slots:
                if slot.name in kept:
                    slot.values().detach().copy_(written[slot.name])
        self._averager.write_monitor.warn_at_end(undone=sorted(written.keys() - kept))

    def _wait_equal_buffers(self) -> None:
        plan = self._plan
        if plan.role.is_member:
            has_stepped = self._counters.local_steps > 0
            layout = self._replica.layout
            model = plan.role.averaged
            timeout_s = plan.config.start_timeout_s  # frozen parameters may take long to compare
            changed = wait_equal_buffers(plan.group, model, layout, has_stepped, timeout_s)
            if names := [name for name in changed if name not in layout.stand_ins]:
                self._plan.warn(
                    f"the buffer {names[0]!r} cannot be averaged, so the ranks have trained with "
                    "different values, and the final model has those of one rank. That is harmless "
                    "for statistics. Fill a constant before lasgd.attach, and give a mask a "
                    "floating-point type"
                )

    def _warn_of_unused_budget(self) -> None:
        state = self._run_state
        end = self._loop_state.end or state.end
        if end is not EndReason.LEFT:
            return
        if state.budget.samples is None:
            used = f"{state.elapsed_s:,.0f} of {state.budget.seconds:,.0f} seconds"
        else:
            used = f"{state.samples:,} of {state.budget.samples:,} samples"
        warnings.warn(
            f"the run has ended after {used} ({state.progress:.1%} of the budget), because every "
            f"rank's loop had ended. {LOOP_ADVICE}",
            stacklevel=4,
        )
