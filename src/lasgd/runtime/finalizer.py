"""The end of a run for one rank: it takes no more local steps, and answers the others until all have agreed to end."""

from __future__ import annotations

import time
import warnings

from lasgd.algorithms.registry import Algorithm
from lasgd.core.replica import Replica
from lasgd.core.run_state import EndReason, RunState
from lasgd.errors import ConfigurationError, ProtocolError
from lasgd.runtime.lifecycle.phase import Phase
from lasgd.runtime.rank_runtime import Components, Connections

POLL_INTERVAL_S = 0.05
"""While a rank that takes no more steps waits for the end, how often it looks whether something has gone wrong."""

LONG_STEPS = 10
"""A rank that waits for this many of its own local steps, and for a second, has left long before the others."""

REMEDY = (
    "Loop over your data with `for batch in averaging.batches(loader)`, which ends when the budget is used, and set no "
    "limit of your own"
)


class Finalizer:
    """Used by the training thread."""

    def __init__(
        self, algorithm: Algorithm, replica: Replica, run_state: RunState, parts: Components, connections: Connections
    ):
        self.is_over = False
        """`wait` has come to its end; the replica is the last exact average, unless the end was an early one."""
        self.has_warned = False
        """This rank has waited long for the others, and has said so."""
        self._algorithm, self._replica, self._run_state, self._connections = algorithm, replica, run_state, connections
        self._parts, self._lifecycle, self._communicator = parts, parts.lifecycle, parts.communicator

    def wait(self) -> None:
        """See `Averaging.wait_end`."""
        if self.is_over:
            return
        if self._lifecycle.phase in (Phase.READY, Phase.CLOSED):
            now = self._lifecycle.phase.value
            raise ConfigurationError(f"wait_end comes between start and close; this averaging is {now}")
        begin_s, counters = time.monotonic(), self._replica.counters
        counters.has_left = True
        if not self._algorithm.shares_run_state and self._run_state.end is None:
            self._run_state.update_locally(counters)
        for part in self._parts.all:
            part.begin()
        if self._algorithm.communicate is None or self._algorithm.uses_p2p:
            self._answer_without_steps()
            begin_s = time.monotonic()
        self._wait_communicator(begin_s)
        self._lifecycle.raise_failure()
        if self._run_state.end in (EndReason.SAMPLES, EndReason.LEFT):
            self._replica.apply_final_average()
            self._parts.passes.wait_equal_buffers(self._connections.group, self._connections.timeout_s)
        self.is_over = True
        # Before the agreed end this was waiting; after it there is nothing left to do.
        counters.waited_s += max(0.0, (self._communicator.end_agreed_s or begin_s) - begin_s)
        if self._run_state.end is not EndReason.DEPARTED:
            for part in self._parts.all:
                part.wait_recorded()
        if (self._parts.agreed.end or self._run_state.end) is EndReason.LEFT:
            self._warn_of_unused_budget()

    def warn_if_missed(self) -> None:
        """Called when the process ends without an error, and nobody has waited for the end."""
        if not self.is_over and self._replica.counters.local_steps:
            warnings.warn(
                f"{self._lifecycle.where}: the script ended without averaging.finish(), at {self._run_state.progress:.1%} of "
                f"the budget. The last average is missing, so the ranks' models differ. {REMEDY}",
                stacklevel=2,
            )

    def _answer_without_steps(self) -> None:
        """For a rank that takes no more steps: does what others wait for until the agreed end, and takes part in it."""
        steps = self._parts.steps
        if not steps.have_ended and not self._algorithm.supports_uneven_steps:
            raise ConfigurationError(
                f"{self._lifecycle.where}: its loop has ended after {self._replica.counters.samples:,} samples, but "
                f"{self._algorithm.name} needs every rank in every step until the agreed end. {REMEDY}"
            )
        if not self._algorithm.must_run_after_leaving:
            while self._run_state.end is None and not self._communicator.ended.wait(POLL_INTERVAL_S):
                self._lifecycle.raise_failure()
        while not steps.have_ended:
            self._lifecycle.raise_failure()
            steps.advance()

    def _wait_communicator(self, begin_s: float) -> None:
        long_s = max(1.0, LONG_STEPS * self._replica.counters.step_s)
        while not self._communicator.ended.wait(1.0):
            if not self._communicator.is_alive and not self._communicator.ended.is_set():
                raise ProtocolError(f"{self._lifecycle.where}: the communicator's thread is gone")
            if self._parts.agreed.end is None and not self.has_warned and time.monotonic() - begin_s > long_s:
                self.has_warned = True
                warnings.warn(
                    f"{self._lifecycle.where}: its loop has ended at {self._run_state.progress:.1%} of the budget, while "
                    f"others go on. It waits for them and learns nothing. {REMEDY}",
                    stacklevel=4,
                )

    def _warn_of_unused_budget(self) -> None:
        run_state = self._run_state
        used = f"{run_state.samples:,} of {run_state.budget:,} samples"
        if run_state.budget is None:
            used = f"{run_state.elapsed_s:,.0f} of {run_state.budget_s:,.0f} seconds"
        warnings.warn(
            f"the run has ended after {used} ({run_state.progress:.1%} of the budget), because every rank's loop had ended. "
            f"{REMEDY}",
            stacklevel=4,
        )
