"""Tells the user how much the helpers gain, and what to do if that is little."""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterator

from lasgd.launcher.instrumentation.channel import Channel
from lasgd.launcher.instrumentation.gain import MAX_TEXT_LENGTH, Gain, describe_shares, format_time
from lasgd.launcher.instrumentation.generation import Generation
from lasgd.launcher.instrumentation.helper_list import HelperList
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.instrumentation.speedup_meter import SpeedupMeter, Step
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.launcher.processes.notices import print_notice
from lasgd.library.core.update_rule.optimizer_rules import Rule, rule_of

ADVICE_STEPS = 8
"""The shared steps after which the speeds are known."""
MIN_SPEEDUP = 1.1
"""Dividing batches is given up below this, which is about the error of its measurement."""
NEWS_FACTOR = 1.1
"""The speed-up of the same machines is printed again if it has changed by this factor."""
SMALL_BATCH_NORM_SAMPLES = 24
"""The user is told if BatchNorm gets fewer samples. See docs/results/users.md."""
SILENCE_S = 45.0
"""If a helper has not been used or refused for this long, the user is told."""
PUBLISH_INTERVAL_S = 3.0


class Reporter:
    """Measures the main program's steps with and without helpers."""

    def __init__(
        self, settings: ProgramSettings, loop: TrainingLoop, helpers: HelperList, channel: Channel
    ):
        self.meter = SpeedupMeter()
        """That of the current stage."""
        self.waited_s = 0.0
        """The wait for other machines."""
        self._settings = settings
        self._loop = loop
        self._helpers = helpers
        self._channel = channel
        self._step_began_s: float | None = None
        self._published_s = -math.inf
        self._saved_s = 0.0  # in earlier stages, minus the time that lasgd itself has taken
        self._samples = Counter({settings.machine: 0})  # by name, without the current generation
        self._shared_samples = 0  # of the helpers, in the current generation
        self._headline = ""
        self._announced: tuple[list[str], float] = [], 0.0  # the helpers and the speed-up in it
        self._obstacle = ""
        self._warnings: set[str] = set()
        self._judged_probes = -1  # the probes before the latest verdict in this generation
        self._has_divided = False  # in this stage

    # Measuring

    @contextlib.contextmanager
    def excluding(self) -> Iterator[None]:
        """Counts the block as time that lasgd costs, and not as a part of the program's step."""
        begin_s = time.perf_counter()
        waited_s = self.waited_s
        try:
            yield
        finally:
            seconds = time.perf_counter() - begin_s
            self._saved_s -= seconds - (self.waited_s - waited_s)
            if self._step_began_s is not None:
                self._step_began_s += seconds

    def count_overhead(self, seconds: float) -> None:
        """Counts time that lasgd has taken before the first step."""
        self._saved_s -= seconds

    def count_step(self, generation: Generation | None) -> None:
        """Called after every step of the loop."""
        now_s = time.perf_counter()
        began_s, self._step_began_s = self._step_began_s, now_s
        loop = self._loop
        samples = sum(draw.batch_size for draw in loop.step_draws) or 1
        is_whole = samples == loop.step_samples
        self._has_divided |= not is_whole
        self._samples[self._settings.machine] += loop.step_samples
        if generation is not None and generation.shared_steps:
            shared_samples = sum(member.samples for member in generation.members.values())
            if self._settings.is_shortened:  # alone, it would have to train on these too
                samples += shared_samples - self._shared_samples
                is_whole = shared_samples == self._shared_samples
            self._shared_samples = shared_samples

        if began_s is not None:  # the beginning of the first step is unknown
            step = Step(now_s - began_s, samples)
            if generation is None and is_whole:
                self.meter.count_alone(step)
            else:
                self.meter.count_shared(
                    step, is_whole, bool(generation and generation.shared_steps)
                )
        if now_s > self._published_s + PUBLISH_INTERVAL_S:
            self._published_s = now_s
            self._report_overdue_helpers()
            self._channel.publish_gain(self.gain(generation))

    def change_stage(self) -> None:
        """Called when the stage has changed."""
        self._saved_s += self._stage_saved_s
        self.meter = SpeedupMeter()
        if self._has_divided and self._loop.current is None:
            print_notice(
                "warning: the batches no longer come from a single DataLoader. If the program "
                "repeats stored ones, as itertools.cycle does, they lack the helpers' samples. In "
                "that case, start again with --whole-batches"
            )
        self._has_divided = False

    def count_generation(self, generation: Generation) -> None:
        """Called when a generation has ended."""
        self._samples.update(_helper_samples(generation))
        self._judged_probes = -1
        self._shared_samples = 0

    @property
    def _stage_saved_s(self) -> float:
        if self._has_divided or self._settings.is_shortened:
            return self.meter.saved_s
        return min(0.0, self.meter.saved_s)  # anything else is an error of the measurement

    # Reporting

    def gain(self, generation: Generation | None) -> Gain:
        """Returns the latest measurement, for the launchers."""
        samples = self._samples + Counter(_helper_samples(generation))
        shares = describe_shares(samples) if len(samples) > 1 else ""
        obstacle = self._find_obstacle(has_shared=bool(shares))
        state = f"{self._settings.machine} is training alone"
        if generation is not None and self.meter.speedup:
            state = self._describe_speed(generation)
        saved_s = self._saved_s + self._stage_saved_s
        headline = self._headline[:MAX_TEXT_LENGTH]
        return Gain(saved_s, self.waited_s, shares, state, headline, obstacle[:MAX_TEXT_LENGTH])

    def _find_obstacle(self, has_shared: bool) -> str:
        """Returns the likeliest reason, in case no time is saved."""
        if reason := self._obstacle or self._helpers.obstacle:
            return reason
        if has_shared:
            return "the helpers have shared too few steps, or too short ones. Try a longer training"
        if self._helpers.states:
            return "the program has ended before a helper was ready. Try a longer training"
        return Gain().obstacle

    def _describe_speed(self, generation: Generation) -> str:
        machine = self._settings.machine
        shares = describe_shares({machine: generation.own_samples} | _helper_samples(generation))
        if generation.division is None and not self._settings.is_shortened:
            return f"helpers add training and save no time. {shares}"
        return f"steps are {self.meter.speedup:.2f} times as fast as on {machine} alone. {shares}"

    def judge_speed(self, generation: Generation) -> str:
        """Reports the gain of a generation once it is known. Returns why there is none, or ""."""
        members = generation.members.values()
        steps_s = [member.progress.step_s if member.progress else 0.0 for member in members]
        adds_training = generation.division is None and not self._settings.is_shortened
        is_known = generation.shared_steps >= ADVICE_STEPS and all(steps_s)
        is_due = self.meter.probes > self._judged_probes
        if not (is_known and is_due and (adds_training or self.meter.is_settled)):
            return ""
        self._judged_probes = self.meter.probes
        step_s = generation.clock.step_s
        # A helper takes at most one step for each of the main program, or it would end before it.
        fraction = 1 / (1 + sum(min(1.0, step_s / each) for each in steps_s))
        advice = (
            f"To finish sooner, shorten the program's steps or epochs to {fraction:.0%}, and add "
            "--shortened to `lasgd run`"
        )
        speedup = self.meter.speedup
        if adds_training:
            why = self._why_whole(generation)
            self._obstacle = f"{why}. {advice}"
            self._warn(f"{why}, so helpers add training and save no time", advice)
        elif generation.division is not None and 0 < speedup < MIN_SPEEDUP:
            return (
                f"smaller batches are hardly faster: steps are {speedup:.2f} times as fast, with "
                f"{format_time(self.meter.alone_step_s)} for a whole step. {advice}"
            )
        elif speedup:
            self._announce_speed(generation, speedup)
        return ""

    def _announce_speed(self, generation: Generation, speedup: float) -> None:
        names = list(_helper_samples(generation))
        announced_names, announced = self._announced
        if names != announced_names or not 1 / NEWS_FACTOR < announced / speedup < NEWS_FACTOR:
            self._announced = names, speedup
            self._headline = self._describe_speed(generation)
            print_notice(self._headline)
        part = generation.stage.batch_size / (1 + len(names))
        is_small = generation.division is not None and part < SMALL_BATCH_NORM_SAMPLES
        if is_small and generation.stage.has_batch_norm:
            self._warn(
                f"BatchNorm now sees about {part:.0f} samples of each batch, instead of all "
                f"{generation.stage.batch_size}",
                "In our tests, that made the result up to 3 % worse with two machines, and 7 % "
                "with four. You can let the run continue. Next time, a batch size of "
                f"{SMALL_BATCH_NORM_SAMPLES * (1 + len(names))} or more lessens it",
            )

    def _why_whole(self, generation: Generation) -> str:
        if self._settings.keeps_batches_whole:
            return "batches stay whole"
        if not generation.stage.batch_size:
            return "the batches come from no single DataLoader with indices"
        return f"batches of {generation.stage.batch_size} are too small to divide"

    def report_start(self, generation: Generation) -> None:
        """Says who helps, and once for each class of optimizer that it is not adapted."""
        for member in generation.members.values():
            helper = member.state
            if helper.notice or helper.is_overdue or not helper.has_helped:
                print_notice(f"{helper.name} is helping{' again' if helper.has_helped else ''}")
            helper.notice = ""
            helper.is_overdue = False
            helper.since_s = time.perf_counter()
        for optimizer in generation.stage.optimizers:
            if rule_of(optimizer) is Rule.UNCHANGED:
                self._warn(
                    f"there is no measured rule for {type(optimizer).__name__}, so it keeps its "
                    "hyperparameters",
                    "With helpers, its result may be several percent worse",
                )

    def _report_overdue_helpers(self) -> None:
        for helper in self._helpers.states.values():
            is_overdue = time.perf_counter() - helper.since_s > SILENCE_S
            if is_overdue and not (helper.notice or helper.is_overdue):
                helper.is_overdue = True
                print_notice(
                    f"training without {helper.name} for now. Its program is busy or has not "
                    "reached this epoch, or this one keeps changing its loader or its optimizer"
                )

    def _warn(self, problem: str, consequence: str) -> None:
        """Prints a line once for each `problem`."""
        if problem not in self._warnings:
            self._warnings.add(problem)
            print_notice(f"{problem}. {consequence}")


def _helper_samples(generation: Generation | None) -> dict[str, int]:
    if generation is None:
        return {}
    return {member.state.name: member.samples for member in generation.members.values()}
