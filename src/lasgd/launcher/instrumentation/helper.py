"""The role of a helper, whose program trains only on what the main program gives it.

The program waits for that in its loader, or in `optimizer.step()` if it draws its own batches.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import queue
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from lasgd.launcher.instrumentation.admission import (
    LAST_SAMPLED_STEP,
    RESEED_STEP,
    Admission,
    InputSampler,
    Trial,
    reseed,
)
from lasgd.launcher.instrumentation.channel import Channel
from lasgd.launcher.instrumentation.hyperparameters import substitute
from lasgd.launcher.instrumentation.optimizer_state import lasting_state, reset_momenta
from lasgd.launcher.instrumentation.passes import Draw, Pass
from lasgd.launcher.instrumentation.protocol import (
    BATCHES_PER_REPORT,
    PROGRAM_ENDED,
    Fingerprint,
    Hello,
    Hyperparameters,
    Message,
    Notice,
    Offer,
    Progress,
    Start,
    Work,
)
from lasgd.launcher.instrumentation.settings import DIFFERS, HAS_HELPED, ProgramSettings
from lasgd.launcher.instrumentation.stage import Stage
from lasgd.launcher.instrumentation.step_clock import StepClock
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.launcher.processes.notices import print_detail, print_notice
from lasgd.launcher.processes.rank_process import exit_with_error
from lasgd.library.common.errors import PeerError
from lasgd.library.common.rank_state_file import STATE_FILE
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.generation import GenerationAveraging
from lasgd.library.runtime.optimizer.optimizer_hooks import clear_state

HELLO_INTERVAL_S = 10.0
"""An idle helper repeats its greeting, because the main program forgets it during an outage."""


class Helper:
    """Feeds the program with the main program's work. Only the training thread calls it."""

    def __init__(
        self,
        settings: ProgramSettings,
        loop: TrainingLoop,
        inputs: InputSampler,
        fingerprint: Fingerprint,
    ):
        self.is_loss_summed = False
        self._loop = loop
        self._admission = Admission(loop, inputs, settings.allows_differences)
        self._channel = Channel(settings.lighthouse)
        self._hello = Hello(
            self._channel.contact,
            settings.name,
            settings.machine,
            fingerprint,
            settings.allows_differences,
            settings.has_helped,
        )
        self._main = ""  # the name of its messenger
        self._is_paused = False  # as far as the user has been told
        self._trial: Trial | None = None  # the answer to an offer, while it is in progress
        self._queue: deque[tuple[Draw, int]] = deque()  # each batch with the number of its pass
        self._main_pass = 0  # the one that the main program has reached
        self._has_idle_state = False  # whether the optimizers' state must be replaced
        self._replaced: dict[Optimizer, list[dict[str, Any]]] = {}

        # The current generation.
        self._averaging: GenerationAveraging | None = None
        self._stage: Stage | None = None
        self._generation = 0
        self._hyperparameters: dict[Optimizer, Hyperparameters] = {}
        self._received = 0  # batches
        self._reported = 0
        self._clock = StepClock()

    # Optimizer steps

    def before_step(self, optimizer: Optimizer) -> None:
        """Substitutes the main program's hyperparameters, or else a learning rate of 0."""
        if self._stage is not None and not self._loop.is_in(self._stage):
            self._end_generation("it has begun another stage")
        values = self._hyperparameters.get(optimizer, [])
        if self._averaging is not None:
            self._averaging.before_step(optimizer, self._loop.step_samples)
        elif self._loop.current is not None:
            values = [{"lr": 0.0}] * len(optimizer.param_groups)
            self._has_idle_state = True
        self._replaced[optimizer] = substitute(optimizer, values)

    def after_step(self, optimizer: Optimizer, is_loop_step: bool) -> None:
        """Restores the program's hyperparameters, and waits for work if it has no loader."""
        substitute(optimizer, self._replaced.pop(optimizer))
        if self._averaging is not None:
            self._averaging.after_step()
        if not is_loop_step:
            return
        loop = self._loop
        self._clock.count_step(loop.step_samples)
        if loop.steps == RESEED_STEP:
            reseed(draws_own_batches=loop.current is None)
        if loop.current is None and loop.steps >= LAST_SAMPLED_STEP:
            self._wait_work(None)
            self._queue.popleft()
            self._report_progress(in_flight=0)

    # The training loader

    def wait_batch(self, pass_: Pass, iterator: Any, next_batch: Callable[[], Any]) -> None:
        """Returns when the loader's next batch is an assigned one, or its pass should end."""
        # Workers may have loaded batches of the program's own sampler in advance.
        while pass_.in_flight and not pass_.in_flight[0].is_assigned:
            pass_.deliver(next_batch)
        self._read_messages(timeout_s=0.0)
        if self._averaging is not None and pass_.is_endless and self._is_behind(pass_):
            self._end_generation("it has to catch up with the main program's loader")
        self._wait_work(pass_)
        # A loader requests a batch only when it delivers one, and there may have been none then.
        for _ in range(pass_.max_in_flight - len(pass_.in_flight)):
            iterator._try_put_index()
        self._report_progress(len(pass_.in_flight))

    def next_indices(self, pass_: Pass, next_index: Callable[[], Any]) -> Any:
        """Returns the next assigned batch. Raises StopIteration instead of waiting for one."""
        if not self._queue or self._is_over(pass_):
            raise StopIteration
        draw, _ = self._queue.popleft()
        return pass_.assign(draw)

    def _is_over(self, pass_: Pass | None) -> bool:
        """Returns whether a pass should end. No program expects that of an endless one."""
        return pass_ is not None and self._is_behind(pass_) and not pass_.is_endless

    def _is_behind(self, pass_: Pass) -> bool:
        """Returns whether the main program has completed this pass.

        A pass counts only once it has a step, so it must not end before that.
        """
        next_pass = self._queue[0][1] if self._queue else self._main_pass
        return 0 < pass_.number < next_pass

    def _wait_work(self, pass_: Pass | None) -> None:
        """Waits until there is work or the pass is over. The launcher ends a vain wait."""
        begin_s = time.perf_counter()
        if not self._main:
            self._main = self._channel.wait_main_contact().name
            self._channel.send(self._main, self._hello)
        self._read_messages(timeout_s=0.0)
        while not self._has_work(pass_) and not self._is_over(pass_):
            if self._trial is not None:
                self._continue_trial(self._trial, pass_)
            elif not self._read_messages(HELLO_INTERVAL_S):
                self._channel.send(self._main, self._hello)
        self._clock.exclude(time.perf_counter() - begin_s)

    def _has_work(self, pass_: Pass | None) -> bool:
        """Returns whether there is a batch, and another one for workers to load meanwhile."""
        if pass_ is None:
            return bool(self._queue)
        is_more_coming = self._averaging is not None and self._main_pass <= pass_.number
        needed = 2 if pass_.max_in_flight and is_more_coming else 1
        return len(self._queue) + len(pass_.in_flight) >= needed

    def _continue_trial(self, trial: Trial, pass_: Pass | None) -> None:
        self._admission.pass_ = pass_
        try:
            indices = next(trial)
            self._queue.append((Draw(indices, len(indices), is_assigned=True), self._main_pass))
        except StopIteration as end:
            self._trial = None
            self._channel.send(self._main, end.value)

    def _report_progress(self, in_flight: int) -> None:
        done = self._received - len(self._queue) - in_flight
        if self._averaging is not None and done >= self._reported + BATCHES_PER_REPORT:
            self._reported = done
            progress = Progress(
                self._generation, done, self._clock.step_s, self._clock.samples_per_s
            )
            self._channel.send(self._main, progress)

    # Messages

    def _read_messages(self, timeout_s: float) -> bool:
        """Handles all messages, waiting up to `timeout_s` for one. Returns whether any came."""
        has_read = False
        with contextlib.suppress(queue.Empty):
            while True:
                sender, message = self._channel.inbox.get(timeout=0 if has_read else timeout_s)
                has_read = True
                if sender == self._main:
                    self._handle(message)
        if self._averaging is not None and self._averaging.problem:
            self._has_idle_state |= self._averaging.peer_error is None  # it may hold NaN
            self._end_generation(self._averaging.problem)
        return has_read

    def _handle(self, message: Message) -> None:
        if isinstance(message, Work):
            self._add_work(message)
            return
        if isinstance(message, Notice) and message.kind == "note":
            print_notice(f"this machine can help, although {message.text}")
            return
        self._end_generation("the main program has ended the generation")
        if isinstance(message, Offer):
            self._main_pass = message.pass_number
            self._trial = self._admission.answer(message, self._needs_state)
        elif isinstance(message, Start):
            with contextlib.suppress(PeerError):  # the next message says what happens instead
                self._start_generation(message)
        elif isinstance(message, Notice):
            self._show_notice(message)

    def _needs_state(self) -> bool:
        return self._has_idle_state or not self._generation

    def _show_notice(self, notice: Notice) -> None:
        if notice.kind == "expulsion":
            exit_with_error(f"this machine cannot help, because {notice.text}")
        print_notice(f"this machine does not help for now, because {notice.text}")
        self._is_paused = True
        self._has_idle_state = True  # the optimizer's state may be the cause
        if notice.kind == "refusal" and not self._generation:
            _tell_launcher(DIFFERS + notice.text)

    def _add_work(self, work: Work) -> None:
        self._main_pass = work.pass_number + work.ends_pass
        if self._averaging is None:
            return
        self._set_hyperparameters(work.hyperparameters)
        if work.indices:
            self._received += 1
            draw = Draw(work.indices, work.batch_size, is_assigned=True)
            self._queue.append((draw, work.pass_number))

    def _set_hyperparameters(self, values: Hyperparameters) -> None:
        groups = iter(values)
        for optimizer in self._loop.stage.optimizers:
            count = len(optimizer.param_groups)
            self._hyperparameters[optimizer] = list(itertools.islice(groups, count))

    # Generations

    def _start_generation(self, start: Start) -> None:
        """Takes the main program's weights, and begins to average. Raises PeerError."""
        stage = self._loop.stage
        state = lasting_state(stage)
        for tensor in stage.tensors_to_copy(stage.untrained_tensors() | state, start.untrained):
            # Through `data`, autograd does not object if a backward pass is still to come.
            tensor.data.copy_(self._channel.wait_tensor(start.generation, like=tensor))
        if not state.keys().isdisjoint(start.untrained):
            reset_momenta(stage)
        elif self._has_idle_state:
            for optimizer in stage.optimizers:
                clear_state(optimizer)
        self._has_idle_state = False

        self._set_hyperparameters(start.hyperparameters)
        # The outer momentum is derived from the groups, and must be that of the main program.
        own = {each: substitute(each, values) for each, values in self._hyperparameters.items()}
        transport = self._channel.create_transport(start.generation, start.contacts)
        group = RankGroup.from_transport(transport)
        self._averaging = GenerationAveraging(
            stage.parameters, stage.statistics, stage.optimizers, group, start.settings
        )
        for optimizer, values in own.items():
            substitute(optimizer, values)
        self._averaging.begin()
        if not self._generation:
            print_notice("helping. Ignore what the program prints and saves on this machine")
            _tell_launcher(HAS_HELPED)
        elif self._is_paused:
            print_notice("helping again")
        self._is_paused = False
        self._stage = stage
        self._generation = start.generation
        self._received = 0
        self._clock = StepClock()
        self.is_loss_summed = start.is_loss_summed
        self._reported = 0
        self._channel.send(self._main, Progress(self._generation, 0, 0.0, 0.0))

    def _end_generation(self, reason: str) -> None:
        self._queue.clear()
        self._hyperparameters = {}
        self._stage = None
        self.is_loss_summed = False
        if self._averaging is not None:
            print_detail(f"generation {self._generation} has ended, because {reason}")
            self._averaging.close(reason)
            self._averaging = None

    def close(self) -> None:
        """Leaves the run, because the program has ended."""
        averaging = self._averaging
        self._end_generation(PROGRAM_ENDED)
        if averaging is not None:
            averaging.wait_closed()


def _tell_launcher(state: str) -> None:
    with contextlib.suppress(OSError):
        Path(os.environ[STATE_FILE]).write_text(state, encoding="utf-8")
