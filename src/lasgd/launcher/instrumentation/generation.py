"""The main program's side of a generation: it sends its weights, and then hands out the work."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from lasgd.launcher.instrumentation.batch_division import BatchDivision
from lasgd.launcher.instrumentation.channel import Channel
from lasgd.launcher.instrumentation.helper_list import HelperState
from lasgd.launcher.instrumentation.hyperparameters import read_hyperparameters
from lasgd.launcher.instrumentation.optimizer_state import is_young, lasting_state
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.launcher.instrumentation.protocol import BATCHES_PER_REPORT, Progress, Start, Work
from lasgd.launcher.instrumentation.stage import checksum
from lasgd.launcher.instrumentation.step_clock import StepClock
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.engine.guarded_rounds import BadUpdateError
from lasgd.library.runtime.generation import NOT_FINITE, GenerationAveraging, GenerationSettings
from lasgd.library.runtime.optimizer.optimizer_hooks import check_optimizers

MAX_QUEUED_BATCHES = 3 + BATCHES_PER_REPORT
"""A helper gets no more work while it is this far behind, apart from what its link and its loader
hold. The main program then keeps that helper's part."""

MAX_UNNOTICED_STEPS = 4
"""If the weights arrive within this many steps, helpers start from them. Otherwise the first cycle
of rounds has to bring them up to date."""

MIN_STALL_STEPS = 20
MIN_STALL_S = 1.0
STALL_FACTOR = 3
"""Rounds have stalled if one takes longer than both limits, and this many times its usual time."""
MAX_IDLE_STEPS = 200
MAX_IDLE_S = 30.0
"""A helper is left out if it takes no step within both limits. It may only be evaluating."""

MALFORMED = "it has sent a malformed message, which was discarded"


class Blame(NamedTuple):
    """Why a generation cannot continue."""

    helpers: list[HelperState]
    reason: str
    is_fault: bool = False
    """Whether they have sent something harmful."""


@dataclass
class Member:
    """A helper within a generation."""

    state: HelperState
    given: int = 0
    """The number of batches that it was sent."""
    samples: int = 0
    progress: Progress | None = None
    """Its latest report, or None until it has the weights."""
    reported_step: int = 0
    reported_s: float = math.inf
    """The step of the generation and the time at which that has arrived."""


class Generation:
    """A period in which the helpers, the stage and the watched weights stay the same."""

    def __init__(
        self,
        number: int,
        helpers: Sequence[HelperState],
        channel: Channel,
        loop: TrainingLoop,
        min_part: int,
        settings: GenerationSettings,
    ):
        """Copies the weights for the helpers. Call it within `optimizer.step()`.

        Raises ConfigurationError if the model cannot be averaged.
        """
        self.number = number
        self.stage = stage = loop.stage
        self.members = {helper.address: Member(helper) for helper in helpers}
        self.division = BatchDivision(min_part) if min_part else None
        """None if helpers add whole batches."""
        self.clock = StepClock()
        """The main program's steps since helpers have had work."""
        self.steps = 0
        self.shared_steps = 0
        """The steps since helpers have had work."""
        self.transfer_steps = 0
        """The steps until all helpers had the weights."""
        self.is_probing = False
        """While it is set, helpers get no work, so that the main program measures itself."""
        is_summed = any(helper.ready and helper.ready.is_loss_summed for helper in helpers)
        self.is_loss_summed = is_summed and bool(min_part)
        self.own_samples = 0
        """The main program's samples since helpers have had work."""
        self._channel = channel
        self._loop = loop
        self._is_sharing = False
        self._latest_round = 0, 0, time.perf_counter()  # its number, step and time

        contacts = [channel.contact, *(helper.hello.contact for helper in helpers)]
        check_optimizers(stage.optimizers)  # before a helper fails on them
        hyperparameters = read_hyperparameters(stage.optimizers)
        untrained = stage.untrained_tensors()
        if not is_young(stage):
            untrained |= lasting_state(stage)
        checksums = {key: checksum(tensor) for key, tensor in untrained.items()}
        copy = functools.cache(_copy_to_host)  # once for all helpers
        for helper in helpers:
            assert helper.ready is not None
            theirs = helper.ready.checksums
            keys = [key for key, own in checksums.items() if theirs.get(key, own) != own]
            start = Start(number, contacts, keys, hyperparameters, self.is_loss_summed, settings)
            channel.send(helper.address, start)
            tensors = stage.tensors_to_copy(untrained, keys)
            channel.send_tensors(helper.address, number, list(map(copy, tensors)))
        self._transport = channel.create_transport(number, contacts)
        group = RankGroup.from_transport(self._transport)
        self.averaging = GenerationAveraging(
            stage.parameters, stage.statistics, stage.optimizers, group, settings
        )

    @property
    def waiting(self) -> list[HelperState]:
        """The helpers that do not have the weights yet."""
        return [member.state for member in self.members.values() if member.progress is None]

    @property
    def effective_ranks(self) -> float:
        """The samples of all members, as a multiple of the main program's."""
        return 1 + sum(member.samples for member in self.members.values()) / self.own_samples

    def record_progress(self, address: str, progress: Progress) -> None:
        """Records a helper's report, and begins to average once all have the weights."""
        if progress.generation != self.number or address not in self.members:
            return
        member = self.members[address]
        member.progress = progress
        member.reported_step = self.steps
        member.reported_s = time.perf_counter()
        if not self._is_sharing and not self.waiting:
            self.averaging.begin()
            is_current = self.transfer_steps <= MAX_UNNOTICED_STEPS
            self._is_sharing = is_current

    def step_done(self) -> None:
        """Counts a step of the main program."""
        self.steps += 1
        if self.waiting:
            self.transfer_steps += 1
        if self.waiting or self.averaging.round != self._latest_round[0]:
            self._latest_round = self.averaging.round, self.steps, time.perf_counter()
        self._is_sharing = self._is_sharing or self.averaging.has_completed_cycle
        if self._is_sharing:
            self.shared_steps += 1
            self.own_samples += self._loop.step_samples
            self.clock.count_step(self._loop.step_samples)

    def find_blame(self) -> Blame | None:
        """Returns which helpers keep this generation from continuing, if anything does."""
        helpers = [member.state for member in self.members.values()]  # by rank, from 1 on
        error = self.averaging.peer_error
        if error is not None and (error.culprits or isinstance(error, BadUpdateError)):
            culprits = [helpers[rank - 1] for rank in error.culprits if rank] or helpers
            is_update = isinstance(error, BadUpdateError)
            return Blame(culprits, str(error) if is_update else MALFORMED, is_fault=True)
        for rank, reason in self._transport.peers.reasons_for_leaving().items():
            return Blame([helpers[rank - 1]], reason, is_fault=reason == NOT_FINITE)
        if error is not None or self._has_stalled:
            # All of them exchange packets several times in a round, unless one holds it up.
            quietest = max(helpers, key=lambda helper: self._channel.link(helper.address).silent_s)
            return Blame([quietest], "it or its link does not answer")
        for member in self.members.values():
            is_idle = self.steps - member.reported_step > MAX_IDLE_STEPS
            if is_idle and time.perf_counter() - member.reported_s > MAX_IDLE_S:
                return Blame([member.state], "its program has stopped taking steps")
        return None

    @property
    def _has_stalled(self) -> bool:
        """Whether a helper or its link holds up the rounds."""
        _, step, time_s = self._latest_round
        max_steps = max(MIN_STALL_STEPS, STALL_FACTOR * self.transfer_steps)
        max_s = MIN_STALL_S + STALL_FACTOR * self.averaging.round_interval_s
        return self.steps - step > max_steps and time.perf_counter() - time_s > max_s

    # Handing out work

    def draw(self, pass_: Pass, next_index: Callable[[], Any]) -> Any:
        """Returns the main program's indices of the next batch, and sends the helpers theirs."""
        if not self._is_sharing:
            return pass_.draw(next_index)
        if self.division is None:
            pass_.read_ahead(next_index)
        available = self._available(len(pass_.in_flight))
        try:
            index = pass_.draw(next_index)
        except StopIteration:
            self._send({}, 0, pass_, ends_pass=True)
            raise
        indices = pass_.in_flight[-1].indices

        parts = {}
        if self.division is None:
            parts = {address: pass_.take_from_far_end() for address in available}
        elif indices:
            # A helper counts as equally fast until it has been measured.
            own_speed = self.clock.samples_per_s
            speeds = {
                address: (own_speed and speed) or own_speed or 1.0
                for address, speed in available.items()
            }
            end = len(indices)
            for address, size in self.division.divide(end, own_speed or 1.0, speeds).items():
                parts[address] = indices[end - size : end]
                end -= size
            index = pass_.keep_first(end)
        self._send(parts, len(indices), pass_, pass_.is_exhausted)
        return index

    def allow_step(self) -> None:
        """Lets the helpers of a program without a loader take a step on batches of their own."""
        if self._is_sharing:
            self._send({address: [0] for address in self._available(0)}, 1, None, ends_pass=False)

    def _available(self, in_flight: int) -> dict[str, float]:
        """Returns the speeds of the helpers that have room for another batch."""
        if self.is_probing:
            return {}
        speeds = {}
        for address, member in self.members.items():
            assert member.progress is not None
            room = MAX_QUEUED_BATCHES + in_flight
            if self.clock.step_s:
                steps = self._channel.round_trips_s.get(address, 0.0) / self.clock.step_s
                room += math.ceil((1 + steps) * max(1, len(self._loop.step_draws)))
            if member.given - member.progress.batches < room:
                speeds[address] = member.progress.samples_per_s
        return speeds

    def _send(
        self, parts: dict[str, list[int]], batch_size: int, pass_: Pass | None, ends_pass: bool
    ) -> None:
        """Sends every helper its part, or else only the position and the hyperparameters."""
        pass_number = 0 if pass_ is None else self._loop.number_of(pass_)
        hyperparameters = read_hyperparameters(self.stage.optimizers)
        for address, member in self.members.items():
            indices = parts.get(address, [])
            member.given += bool(indices)
            member.state.pass_number = pass_number
            member.state.has_helped |= bool(indices)
            member.samples += len(indices)
            work = Work(indices, batch_size, pass_number, ends_pass, hyperparameters)
            self._channel.send(address, work)

    def close(self, reason: str) -> None:
        """Returns the main program to training alone. It does not wait."""
        self._channel.cancel_tensors(self.number)
        self.averaging.close(reason)


def _copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
