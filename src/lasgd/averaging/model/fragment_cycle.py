"""Schedules a replica's fragments: which one each round averages, and when each is copied.

`FragmentCycle` takes the fragments in round-robin order. `CopySchedule` decides how many of the
upcoming fragments the training thread copies for the communicator after a step.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Iterable

import torch

from lasgd.averaging.interface.status import Health, RankCounters
from lasgd.averaging.model.external_writes import ExternalWrites
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.recovery import Recovery
from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.averaging.tensors.model_reader import ModelReader

READ_TIMEOUT_S = 3600.0
"""How long `FragmentCycle.extend` waits to read the new parameters on MPS. The script may be
evaluating, and an elastic run continues without this rank meanwhile."""


class FragmentCycle:
    """Chooses the fragment of each round, and adds unfrozen parameters between two rounds."""

    def __init__(
        self,
        store: FragmentStore,
        recovery: Recovery,
        writes: ExternalWrites,
        reader: ModelReader,
        fragments: int,
    ):
        self._store = store
        self._reader = reader
        self._recovery = recovery
        self._writes = writes
        self._requested_fragments = fragments  # a small model may yield fewer
        self.position = len(store.fragments) - 1
        """The index of the fragment that was averaged last. The first round takes fragment 0."""

    def advance(self) -> ModelFragment:
        """Returns the next fragment."""
        self.position = (self.position + 1) % len(self._store.fragments)
        return self._store.fragments[self.position]

    def upcoming(self, count: int) -> list[int]:
        """Returns the indices of the next `count` fragments. Call it under the lock."""
        total = len(self._store.fragments)
        return [(self.position + 1 + ahead) % total for ahead in range(min(count, total))]

    def resume_from(self, position: int) -> None:
        """Continues from another member's `position`."""
        self.position = position

    def rejoin(self, position: int, health: Health) -> None:
        """Continues from another member's `position`, and only receives means for a cycle.

        A RETURNING rank keeps the progress that it made meanwhile. A JOINING rank copies the mean.
        """
        self.resume_from(position)
        self._recovery.start(health)

    @torch.no_grad()
    def extend(self, added: Iterable[str]) -> None:
        """Switches to a layout with the `added` parameters, and begins a new cycle."""
        old_names = set(self._store.layout.slot_names)
        layout = self._store.layout.with_added(added)
        tensors = {slot.name: slot.tensor() for slot in layout.slots if slot.name not in old_names}
        on_host = self._reader.wait_on_host(list(tensors.values()), READ_TIMEOUT_S)
        values = dict(zip(tensors, on_host, strict=True))

        store = self._store
        with store.fences.side_stream():
            partition = store.allocate_partition(self._requested_fragments, layout)
            with store.lock:
                store.fences.before_communicator_access()
                # A recovery restarts even if it only awaits its merge, because its means lack the
                # new parameters.
                store.switch_to(partition, values, awaits_mean=not self._recovery.is_healthy)
                store.fences.after_communicator_access()
                # The ranks may have loaded or trained the new parameters differently.
                self._writes.add(old_names.symmetric_difference(layout.slot_names))
        self._recovery.divergence.reset()
        self.position = len(self._store.fragments) - 1


# Copies for the communicator


ALL_FRAGMENTS = sys.maxsize

COPIES_PER_ROUND = 8
"""While a round lasts many steps, the next fragment is copied about this many times, and not after
every step."""

MAX_STEP_GROWTH = 1.5
"""The next step is expected to take at most this many times as long as a typical step."""

REPEAT_ROUNDS = 8
CAUTIOUS_ROUNDS = 32
"""If two of REPEAT_ROUNDS rounds lack their copy, the times from `expect_rounds` are ignored for
CAUTIOUS_ROUNDS rounds. Irregular steps could otherwise make the same fragment miss every cycle."""


class CopySchedule:
    """Predicts from the pace of rounds which fragments are sent before the next step boundary.

    A wrong prediction is harmless: a fragment without a copy contributes no update, and its
    progress is sent one cycle later.
    """

    def __init__(self) -> None:
        self.wants_all = False
        """Whether the communicator needs all fragments, for the final average."""
        self._rounds = 0  # the snapshots so far; only the communicator writes it
        self._missed_round = -math.inf  # only the communicator writes these two, too
        self._cautious_until = 0
        self._step = -1
        self._due = 0
        self._counted_rounds = 0
        self._rounds_in_previous_step = 0
        self._idle_steps = 0  # since the latest snapshot
        self._steps_per_round = 1
        self._recent_steps = deque([1], maxlen=REPEAT_ROUNDS)  # per round
        self._recent_rounds = deque([1], maxlen=REPEAT_ROUNDS)  # per step that has had any
        self._timetable = (0.0, 0.0)  # when the next round is due, and the seconds between rounds

    # Communicator thread

    def count_round(self, has_copy: bool) -> None:
        """Counts the snapshot of an ordinary round, and whether its fragment had been copied."""
        self._rounds += 1
        if has_copy:
            return
        if self._rounds - self._missed_round < REPEAT_ROUNDS:
            self._cautious_until = self._rounds + CAUTIOUS_ROUNDS
        self._missed_round = self._rounds

    def expect_rounds(self, due_s: float, interval_s: float) -> None:
        """Announces that rounds begin no sooner than at `due_s`, and then `interval_s` apart.

        An interval of 0 means that the rounds follow each other without a pause.
        """
        self._timetable = (due_s, interval_s)

    def request_all(self) -> None:
        """Asks for copies of all fragments from now on."""
        self.wants_all = True

    # Training thread

    def fragments_due(self, counters: RankCounters) -> int:
        """Returns how many upcoming fragments to copy at the latest step boundary."""
        if counters.local_steps != self._step:
            self._due = min(self._advance(), self._max_rounds_in_next_step(counters))
            self._step = counters.local_steps
        return self._due

    def fragments_imminent(self, counters: RankCounters) -> int:
        """Like `fragments_due`, but for copies that are made only once, and so as late as possible.

        It expects rounds as short as the shortest recent one, less a margin. Call it after
        `fragments_due`, which counts the step.
        """
        is_cautious = self._rounds < self._cautious_until
        shortest = min(self._recent_steps)
        first_step = math.floor(shortest * (1 - 1 / COPIES_PER_ROUND))
        if self._idle_steps + 1 < first_step and not is_cautious:
            return 0
        expected_rounds = max(self._recent_rounds)
        if is_cautious:  # recent rounds have lacked their copy
            expected_rounds += 1
        return min(expected_rounds, self._max_rounds_in_next_step(counters))

    def _max_rounds_in_next_step(self, counters: RankCounters) -> int:
        due_s, interval_s = self._timetable
        step_s = counters.step_s
        is_overdue = due_s < counters.boundary_s - interval_s
        has_missed_copies = self._rounds < self._cautious_until
        if not interval_s or not step_s or is_overdue or has_missed_copies:
            return ALL_FRAGMENTS
        next_boundary_s = counters.boundary_s + MAX_STEP_GROWTH * step_s
        return max(0, math.ceil((next_boundary_s - due_s) / interval_s))

    def _advance(self) -> int:
        new_rounds = self._rounds - self._counted_rounds
        self._counted_rounds += new_rounds
        # Copy one fragment more than the recent steps have needed, because a step may contain one
        # more round than the previous step.
        upcoming = 1 + max(new_rounds, self._rounds_in_previous_step)
        self._rounds_in_previous_step = new_rounds
        if new_rounds:
            self._steps_per_round = self._idle_steps + 1
            self._recent_steps.append(self._steps_per_round)
            self._recent_rounds.append(new_rounds)
            self._idle_steps = 0
            return upcoming

        self._idle_steps += 1
        # During a long round, a copy after every step would mostly be overwritten unused.
        interval = max(self._steps_per_round, self._idle_steps) // COPIES_PER_ROUND
        if interval > 1 and self._idle_steps % interval:
            return 0
        # If rounds have stopped, this rank may have to rejoin the run at any fragment.
        has_stalled = self._idle_steps > 2 * self._steps_per_round + COPIES_PER_ROUND
        if has_stalled:
            return ALL_FRAGMENTS
        return upcoming
