"""The role of the main program, which decides when helpers take part.

Its safe state is to train alone, with whole batches and its own hyperparameters. It starts there,
and returns there whenever a helper comes or goes, the stage changes, or anything fails. From there,
it offers its stage to the helpers, and starts a generation with those that are ready.
"""

from __future__ import annotations

import contextlib
import gc
import queue
import time
from collections.abc import Callable, Iterator
from typing import Any

from torch.optim import Optimizer

from lasgd.launcher.instrumentation.admission import LAST_SAMPLED_STEP, SEED, InputSampler
from lasgd.launcher.instrumentation.channel import POLL_INTERVAL_S, Channel
from lasgd.launcher.instrumentation.generation import MALFORMED, Blame, Generation
from lasgd.launcher.instrumentation.helper_list import STABLE_STEPS, HelperList, HelperState
from lasgd.launcher.instrumentation.optimizer_state import restore_second_moments
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.launcher.instrumentation.protocol import (
    PROGRAM_ENDED,
    Fingerprint,
    Hello,
    Lost,
    Malformed,
    Message,
    Offer,
    Progress,
    Ready,
    Refusal,
    Summary,
)
from lasgd.launcher.instrumentation.reporter import Reporter
from lasgd.launcher.instrumentation.seeded_batches import summarize_seeded
from lasgd.launcher.instrumentation.settings import MAX_WAIT_S, ProgramSettings
from lasgd.launcher.instrumentation.stage import Stage
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.launcher.processes.notices import print_detail, print_notice
from lasgd.library.common.errors import ConfigurationError, LasgdError, format_count
from lasgd.library.runtime.generation import GenerationSettings

GATHER_STEPS = 20
"""Once a helper is ready, the answers of the others are awaited for this many steps."""
MAX_TRANSFER_STEPS = 30
"""A helper stays out if the weights take longer to reach it. Replicas would drift too far apart."""
LONG_PAUSE_STEPS = 500
"""A helper that has brought no gain is tried again after this many steps."""


class MainProgram:
    """Lets helpers share the program's batches. Only the training thread calls it."""

    def __init__(
        self,
        settings: ProgramSettings,
        loop: TrainingLoop,
        inputs: InputSampler,
        fingerprint: Fingerprint,
    ):
        self._settings = settings
        self._loop = loop
        self._inputs = inputs
        self._channel = Channel(settings.lighthouse)
        self._channel.publish_contact()
        self._helpers = HelperList(self._channel, fingerprint)
        self._reporter = Reporter(settings, loop, self._helpers, self._channel)
        self._generation: Generation | None = None
        self._ended: Generation | None = None  # whose thread may still be running
        self._generations = 0
        self._offered: Stage | None = None
        self._first_ready_step = 0
        self._unwatched: set[str] = set()
        self._write_step = -STABLE_STEPS
        self._has_waited = settings.machines == 1
        self._has_failed = False

    @property
    def is_loss_summed(self) -> bool:
        """Whether the loss of a part must be scaled to that of its batch."""
        return self._generation is not None and self._generation.is_loss_summed

    # Calls of the program

    def before_step(self, optimizer: Optimizer) -> None:
        """Returns to training alone if the step belongs to another stage."""
        if self._offered is not None and not self._loop.is_in(self._offered):
            self._leave_stage()
        if self._generation is not None:
            self._generation.averaging.before_step(optimizer, self._loop.step_samples)

    def after_step(self, optimizer: Optimizer, is_loop_step: bool) -> None:
        """Makes all decisions, at the end of a step of the loop."""
        if self._generation is not None:
            self._generation.averaging.after_step()
        if not is_loop_step or self._has_failed:
            return
        loop = self._loop
        self._reporter.count_step(self._generation)
        if self._has_waited and not self._helpers.states and self._channel.inbox.empty():
            return
        with self._falling_back():
            may_offer = loop.current is not None or loop.steps >= LAST_SAMPLED_STEP
            if may_offer and not self._has_waited:
                with self._reporter.excluding():
                    self._wait_machines()
            self._read_messages()
            if self._generation is not None:
                self._check_generation(self._generation)
            self._start_if_ready()
            if loop.current is None and may_offer:
                self._offer(None)
                if self._generation is not None:
                    self._generation.allow_step()

    def next_indices(self, pass_: Pass, next_index: Callable[[], Any]) -> Any:
        """Returns the main program's part of the next batch of the training loader."""
        if self._generation is not None:
            with self._falling_back():
                self._read_messages()
        if self._generation is None:
            return pass_.draw(next_index)
        return self._generation.draw(pass_, next_index)

    def on_batch(self, pass_: Pass, iterator: Any) -> None:
        """Offers the stage to helpers, with the samples of the batch that has been delivered."""
        if self._has_failed or not self._helpers.states:
            return
        with self._falling_back():
            if not self._min_part and (not pass_.length or hasattr(iterator, "state_dict")):
                raise ConfigurationError(
                    "helpers could only add whole batches, and this loader cannot be read ahead"
                )
            self._offer(pass_)
            self._helpers.announce_pass(self._loop.number_of(pass_))

    def count_overhead(self, seconds: float) -> None:
        """Counts time that lasgd has taken before the first step."""
        self._reporter.count_overhead(seconds)

    def release_models(self) -> None:
        """Frees the models that the program has deleted, because it is creating another one."""
        if self._loop.release_stage():
            self._leave_stage()
            self._wait_ended()
            gc.collect()

    def close(self) -> None:
        """Stops averaging, because the program has ended."""
        self._end_generation("the main program has ended")
        self._channel.wait_gain_published(self._reporter.gain(None))
        self._wait_ended()

    def _wait_ended(self) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            ended.averaging.wait_closed()

    def _leave_stage(self) -> None:
        self._offered = None
        self._end_generation("the main program has begun another stage")
        self._reporter.change_stage()
        for helper in self._helpers.states.values():
            helper.is_admitted = False
            self._helpers.withdraw_offer(helper)

    @contextlib.contextmanager
    def _falling_back(self) -> Iterator[None]:
        """Continues alone for good after any error, which must never reach the program."""
        try:
            yield
        except Exception as error:
            self._has_failed = True
            self._end_generation("the main program continues alone")
            reason = str(error) if isinstance(error, LasgdError) else repr(error)
            for helper in self._helpers.states.values():
                self._helpers.report(helper, reason)

    # Helpers

    @property
    def _min_part(self) -> int:
        if self._settings.keeps_batches_whole or self._settings.is_shortened:
            return 0
        return self._loop.stage.min_part

    def _wait_machines(self) -> None:
        """Waits until as many machines as --machines asks for have taken a step, or have failed."""
        self._has_waited = True
        begin_s = time.perf_counter()
        announced = ""
        while time.perf_counter() < begin_s + MAX_WAIT_S:
            has_read = self._read_messages(POLL_INTERVAL_S)
            joined = self._channel.wait_joined_machines()
            ready = {helper.hello.machine for helper in self._helpers.states.values()}
            loading = [name for name in joined if joined[name] and name not in ready]
            missing = self._settings.machines - 1 - (len(joined) - len(loading))
            if missing <= 0:
                break
            awaited = "the other machines to load their programs"
            if len(loading) < missing:
                awaited = f"{format_count(missing - len(loading), 'more machine')} to join"
            elif len(loading) == 1:
                awaited = f"{loading[0]} to load its program"
            if not has_read and awaited != announced:
                announced = awaited
                print_notice(f"waiting for {awaited}")
        self._reporter.waited_s = time.perf_counter() - begin_s

    def _read_messages(self, timeout_s: float = 0.0) -> bool:
        """Handles all messages, waiting up to `timeout_s` for one. Returns whether any came."""
        has_read = False
        with contextlib.suppress(queue.Empty):
            while True:
                self._handle(*self._channel.inbox.get(timeout=0 if has_read else timeout_s))
                has_read = True
        return has_read

    def _handle(self, address: str, message: Message) -> None:
        helper = self._helpers.states.get(address)
        if helper is None:
            if isinstance(message, Hello) and message.contact.name == address:
                self._helpers.add(message)
        elif isinstance(message, Ready | Refusal):
            self._helpers.record_answer(helper, message, self._loop.steps)
        elif isinstance(message, Progress) and self._generation is not None:
            self._generation.record_progress(address, message)
        elif isinstance(message, Malformed) and not helper.is_paused(self._loop.steps):
            self._blame(Blame([helper], MALFORMED, is_fault=True))
        elif isinstance(message, Lost):
            self._remove(helper)

    def _remove(self, helper: HelperState) -> None:
        """Forgets a helper. Its launcher reports why it has left."""
        del self._helpers.states[helper.address]
        if self._is_member(helper):
            self._end_generation(f"{helper.name} has left")
            self._helpers.pause(helper, self._loop.steps)  # in case it restarts in a loop
        elif helper.offer and not helper.has_helped and self._min_part:
            self._helpers.obstacle = (
                f"{helper.name} has stopped before it could help. Its output says why. If the "
                "program fails on smaller batches, add --whole-batches"
            )
            print_notice(self._helpers.obstacle)

    def _is_member(self, helper: HelperState) -> bool:
        return self._generation is not None and helper.address in self._generation.members

    def _offer(self, pass_: Pass | None) -> None:
        loop = self._loop
        helpers = self._helpers.due_for_offer(loop.steps)
        if not helpers or not self._reporter.meter.has_baseline:
            return
        with self._reporter.excluding():
            self._offered = loop.stage
            summaries = self._summarize_data(pass_, helpers)
        offer = Offer(
            number=self._helpers.record_offer(helpers),
            description=loop.stage.description,
            steps=loop.steps,
            pass_number=0 if pass_ is None else loop.number_of(pass_),
            indices=[] if pass_ is None else loop.latest_draw.indices,
            summaries=summaries,
            min_part=self._min_part,
        )
        for helper in helpers:
            self._channel.send(helper.address, offer)

    def _summarize_data(self, pass_: Pass | None, helpers: list[HelperState]) -> list[Summary]:
        """Returns what `helpers` must reproduce to show that they have the same data."""
        is_first_pass = pass_ is not None and self._loop.number_of(pass_) == 1
        if all(
            each.is_admitted or (is_first_pass and each.has_same_first_batch) for each in helpers
        ):
            return []
        if pass_ is None:
            return self._inputs.summaries
        return summarize_seeded(pass_, [self._loop.latest_draw.indices], [SEED])

    # Generations

    def _start_if_ready(self) -> None:
        steps = self._loop.steps
        helpers = self._helpers.states.values()
        ready = [helper for helper in helpers if helper.ready is not None]
        if not ready or self._generation is not None:
            self._first_ready_step = steps
            if ready:  # the members need new offers, and then all start together
                self._end_generation("a helper has come")
            return
        is_complete = all(helper.ready or helper.is_paused(steps) for helper in helpers)
        if not is_complete and steps - self._first_ready_step <= GATHER_STEPS:
            return
        self._generations += 1
        step_s = self._reporter.meter.alone_step_s
        is_shortened = self._settings.is_shortened
        settings = GenerationSettings(step_s, sorted(self._unwatched), is_shortened, steps)
        with self._reporter.excluding():
            self._generation = Generation(
                self._generations, ready, self._channel, self._loop, self._min_part, settings
            )
        self._reporter.report_start(self._generation)
        names = ", ".join(helper.name for helper in ready)
        print_detail(f"step {steps}: generation {self._generations} begins with {names}")
        for helper in ready:
            helper.ready = None

    def _check_generation(self, generation: Generation) -> None:
        """Ends the generation if it has failed or brings no gain."""
        generation.step_done()
        steps = self._loop.steps
        members = [member.state for member in generation.members.values()]
        for helper in members:
            helper.record_shared_steps(generation.shared_steps)
        generation.is_probing = self._reporter.meter.is_probing

        if generation.averaging.written:
            # Writes that recur soon end no further generations, and are averaged like steps.
            if steps - self._write_step < STABLE_STEPS:
                self._unwatched.update(generation.averaging.written)
            self._write_step = steps
            self._end_generation("the main program has written to its weights")
        elif blame := generation.find_blame():
            self._blame(blame)
        elif problem := generation.averaging.problem:
            self._leave_out(members, f"the main program cannot average: {problem}", min_steps=1)
        elif generation.transfer_steps > MAX_TRANSFER_STEPS:
            reason = (
                f"the link is too slow. The weights take more than {MAX_TRANSFER_STEPS} steps to "
                "arrive, which would make the result worse. Train fewer parameters, as with LoRA, "
                "or accumulate more batches in a step"
            )
            self._leave_out(generation.waiting, reason, LONG_PAUSE_STEPS)
        elif reason := self._reporter.judge_speed(generation):
            self._leave_out(members, reason, LONG_PAUSE_STEPS)
            ranks = generation.effective_ranks
            restore_second_moments(generation.stage, ranks, generation.shared_steps)

    def _blame(self, blame: Blame) -> None:
        if any(map(self._is_member, blame.helpers)):
            assert self._generation is not None
            self._end_generation(self._generation.averaging.problem or blame.reason)
        steps = self._loop.steps
        for index, helper in enumerate(blame.helpers):
            if len(blame.helpers) > 1:  # they return one by one, which shows the culprit
                reason = f"{blame.reason}, unless that was another helper"
                self._helpers.leave_out(helper, reason, steps, min_steps=2 + index * STABLE_STEPS)
            elif blame.is_fault:
                self._helpers.record_fault(helper, blame.reason, steps)
            elif blame.reason == PROGRAM_ENDED or self._channel.link(helper.address).is_closed:
                self._helpers.pause(helper, steps)  # its launcher says why
            else:
                self._helpers.leave_out(helper, blame.reason, steps, min_steps=2)

    def _leave_out(self, helpers: list[HelperState], reason: str, min_steps: int) -> None:
        self._end_generation(reason)
        for helper in helpers:
            self._helpers.leave_out(helper, reason, self._loop.steps, min_steps)

    def _end_generation(self, reason: str) -> None:
        generation, self._generation = self._generation, None
        if generation is None:
            return
        print_detail(f"step {self._loop.steps}: generation {generation.number} ends: {reason}")
        generation.close(reason)
        self._ended = generation
        self._reporter.count_generation(generation)
        for member in generation.members.values():
            self._helpers.withdraw_offer(member.state)
