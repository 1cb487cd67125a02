"""Tells the user how much the helpers gain, and what to do if that is little."""

from __future__ import annotations

import time

from lasgd.launcher.instrumentation.generation import Generation
from lasgd.launcher.instrumentation.helper_list import HelperState
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.instrumentation.step_clock import StepClock
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.launcher.processes.safe_output import print_notice
from lasgd.library.core.optimizer_rules import Rule, rule_of

ADVICE_STEPS = 8
VERDICT_STEPS = 40
"""The shared steps after which the speeds are known, and after which the parts have settled."""
MIN_SPEEDUP = 1.1
"""Dividing batches is given up below this, which is about the error of its measurement."""
SMALL_BATCH_NORM_SAMPLES = 24
"""The user is told if BatchNorm gets fewer samples. See docs/results/unchanged.md."""
SILENCE_S = 45.0
"""If a helper has not been used or refused for this long, the user is told."""


class Reporter:
    """Measures the main program's steps with and without helpers."""

    def __init__(self, settings: ProgramSettings, loop: TrainingLoop):
        self.clock = StepClock()
        """The steps that the program has taken alone in this stage."""
        self._settings = settings
        self._loop = loop
        self._own_samples = 0
        self._shared_samples = 0
        self._reported: set[tuple[str, ...]] = set()  # optimizers and groups of helpers
        self._has_judged = False  # in this generation
        self._has_divided = False  # in this stage

    def change_stage(self) -> None:
        """Called when the stage has changed."""
        self.clock = StepClock()
        if self._has_divided and self._loop.current is None:
            print_notice(
                "warning: the batches no longer come from a single DataLoader. If the program "
                "repeats stored ones, as itertools.cycle does, they lack the helpers' samples. In "
                "that case, start again with --whole-batches"
            )
        self._has_divided = False

    def count_step(self, generation: Generation | None, helpers: list[HelperState]) -> None:
        """Called after every step of the loop."""
        loop = self._loop
        self._own_samples += loop.step_samples
        is_whole = all(len(draw.indices) == draw.batch_size for draw in loop.step_draws)
        self._has_divided |= not is_whole
        if is_whole and (generation is None or not generation.shared_steps):
            self.clock.count_step(loop.step_samples)
        else:
            self.clock.restart()

        for helper in helpers:
            is_overdue = time.perf_counter() - helper.since_s > SILENCE_S
            if is_overdue and not (helper.has_helped or helper.notice or helper.is_overdue):
                helper.is_overdue = True
                print_notice(
                    f"training without {helper.hello.name} so far. Its program has not reached "
                    "this epoch yet, or this one keeps changing its loader or its optimizer"
                )

    def judge_speed(self, generation: Generation) -> str:
        """Reports the gain of a generation once it is known. Returns why there is none, or ""."""
        members = generation.members.values()
        steps_s = [member.progress.step_s if member.progress else 0.0 for member in members]
        min_steps = ADVICE_STEPS if generation.division is None else VERDICT_STEPS
        if self._has_judged or generation.shared_steps < min_steps or not all(steps_s):
            return ""
        self._has_judged = True
        step_s = generation.clock.step_s
        # A helper takes at most one step for each of the main program, or it would end before it.
        fraction = 1 / (1 + sum(min(1.0, step_s / each) for each in steps_s))
        advice = (
            f"To finish sooner, shorten the program's steps or epochs to {fraction:.0%}, and add "
            "--shortened to `lasgd run`"
        )
        names = tuple(member.state.hello.name for member in members)

        if generation.division is not None:
            speedup = (self.clock.step_s or float("inf")) / step_s
            times = (
                f"a step takes {1000 * step_s:,.0f} ms instead of {1000 * self.clock.step_s:,.0f}"
            )
            if speedup < MIN_SPEEDUP:
                return f"smaller batches are hardly faster: {times}. {advice}"
            message = f"{times}, so training is {speedup:.1f} times as fast"
            part = generation.stage.batch_size / (1 + len(members))
            if generation.stage.has_batch_norm and part < SMALL_BATCH_NORM_SAMPLES:
                message += (
                    f". BatchNorm now sees about {part:.0f} samples at a time, as it would under "
                    "DDP. That can make the result several percent worse"
                )
        elif self._settings.is_shortened:
            message = (
                f"together the machines train on {1 / fraction:.2f} times this program's samples"
            )
        else:
            message = (
                f"{self._why_whole(generation)}, so helpers add training and save no time. {advice}"
            )
        if names not in self._reported:
            self._reported.add(names)
            print_notice(f"with {', '.join(names)}: {message}")
        return ""

    def _why_whole(self, generation: Generation) -> str:
        if self._settings.keeps_batches_whole:
            return "batches stay whole"
        if not generation.stage.batch_size:
            return "the batches come from no single DataLoader with indices"
        return f"batches of {generation.stage.batch_size} are too small to divide"

    def report_optimizers(self, generation: Generation) -> None:
        """Says once for each class of optimizer that it is not adapted to smaller batches."""
        for optimizer in generation.stage.optimizers:
            name = type(optimizer).__name__
            if rule_of(optimizer) is Rule.UNCHANGED and (name,) not in self._reported:
                self._reported.add((name,))
                print_notice(
                    f"there is no measured rule for {name}, so it keeps its hyperparameters. With "
                    "helpers, its result may be several percent worse"
                )

    def count_generation(self, generation: Generation) -> None:
        """Called when a generation has ended."""
        self._has_judged = False
        self._shared_samples += generation.shared_samples

    def report_loss(self, helper: HelperState, was_trying_parts: bool) -> None:
        """Says that a helper has left."""
        advice = ""
        if was_trying_parts:
            advice = (
                " before it could help. Its output says why. If the program fails on smaller "
                "batches, add --whole-batches"
            )
        print_notice(f"{helper.hello.name} has left{advice}")

    def report_end(self) -> None:
        """Says how much the helpers have done."""
        share = self._shared_samples / (self._own_samples + self._shared_samples or 1)
        if share or self._settings.is_shortened:
            print_notice(f"helpers have trained on {share:.0%} of the samples")
