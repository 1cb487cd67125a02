"""Shows that a helper does the same work as the main program, before it is given any.

The helper bears all the risk. It runs its program forward to the main program's epoch, compares
the stage and a batch, and tries small batches, which may make it fail. Its learning rate is 0
meanwhile.
"""

from __future__ import annotations

import gc
import itertools
import random
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch

from lasgd.launcher.instrumentation.fingerprint import summarize_batch
from lasgd.launcher.instrumentation.optimizer_state import lasting_state
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.launcher.instrumentation.protocol import Offer, Ready, Refusal, Summary
from lasgd.launcher.instrumentation.seeded_batches import summarize_seeded
from lasgd.launcher.instrumentation.stage import DATA, MODEL, Stage, checksum
from lasgd.launcher.instrumentation.summaries import differs
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.library.core.update_rule.optimizer_rules import Rule, rule_of
from lasgd.library.runtime.monitoring.model_inputs import register_input_hook

SEED = 0
"""All machines load the batch of an offer with this seed."""
TRIAL_STEPS = 3
"""A batch is tried for this many steps. The first may still use batches that were loaded before."""
MAX_REPEATS = 4
LOSS_TOLERANCE = 1.4
"""A loss is a sum if repeating the samples of a batch multiplies it accordingly, within this
factor. Noise, such as that of augmentation, therefore makes it count as a mean."""

RESEED_STEP = 2
LAST_SAMPLED_STEP = 4
"""Without a loader, the model's inputs are compared in these two steps. They must be equal in the
first, after which a helper is reseeded, and differ in the second."""

Trial = Generator[list[int], None, Any]
"""Yields the indices of batches for the program to run on."""


class InputSampler:
    """Summarizes the model's inputs in two early steps, if no loader says what its batches are."""

    def __init__(self, loop: TrainingLoop):
        self.summaries: list[Summary] = []
        """It has fewer than two if the program does not call its model as a whole."""
        self._loop = loop
        self._hooks = ExitStack()

    def step_done(self) -> None:
        """Called after every step of the loop."""
        self._hooks.close()
        is_sampled = self._loop.steps + 1 in (RESEED_STEP, LAST_SAMPLED_STEP)
        if is_sampled and self._loop.current is None:
            for model in self._loop.stage.models:
                self._hooks.enter_context(register_input_hook(model, self._observe))

    def _observe(self, inputs: tuple[tuple[Any, ...], dict[str, Any]]) -> None:
        self._hooks.close()
        args, kwargs = inputs
        self.summaries.append(summarize_batch([*args, *kwargs.values()]))


def reseed(draws_own_batches: bool) -> None:
    """Gives a helper its own random numbers, for dropout, noise and sampling."""
    torch.manual_seed(random.SystemRandom().getrandbits(63))
    np.random.seed()
    random.seed()
    if not draws_own_batches:
        return
    kinds = {torch.Generator, random.Random, np.random.RandomState, np.random.Generator}
    objects = gc.get_objects()
    objects += gc.get_referents(*objects)
    # There are millions. `isinstance` would be slower, and make lazy objects load themselves.
    for generator in [each for each in objects if type(each) in kinds]:
        if type(generator) is np.random.Generator:
            generator.bit_generator.state = type(generator.bit_generator)().state
        else:
            generator.seed()


class Admission:
    """Answers the offers that one helper receives."""

    def __init__(self, loop: TrainingLoop, inputs: InputSampler, allows_differences: bool):
        self.pass_: Pass | None = None
        """The pass in which the program is waiting. Set it before resuming `answer`."""
        self._loop = loop
        self._inputs = inputs
        self._allows_differences = allows_differences
        self._admitted: Stage | None = None
        self._is_loss_summed = False

    def answer(self, offer: Offer, needs_state: Callable[[], bool]) -> Trial:
        """Runs the program as far as necessary, and returns Ready or Refusal.

        `needs_state` then says whether to ask for the state of the main program's optimizers.
        """
        while self._is_behind(offer):
            yield self._filler(offer)

        stage = self._loop.stage
        reason = self._compare_stage(offer)
        if not reason and offer.summaries:
            reason = (
                self._compare_inputs(offer) if self.pass_ is None else self._compare_batch(offer)
            )
        if reason:
            return Refusal(offer.number, reason)

        if offer.min_part and stage is not self._admitted:
            yield from self._try_parts(offer)
        self._admitted = stage
        tensors = stage.untrained_tensors()
        if needs_state():
            tensors |= lasting_state(stage)
        checksums = {key: checksum(tensor) for key, tensor in tensors.items()}
        return Ready(offer.number, checksums, self._is_loss_summed)

    def _is_behind(self, offer: Offer) -> bool:
        """Returns whether this program has yet to reach the main program's epoch or stage."""
        if self.pass_ is not None and self._loop.number_of(self.pass_) < offer.pass_number:
            return True
        own = self._loop.stage.description
        is_same_program = all(own[key] == offer.description.get(key) for key in (MODEL, DATA))
        return is_same_program and own != offer.description and self._loop.steps < offer.steps

    def _filler(self, offer: Offer) -> list[int]:
        """Returns the cheapest batch that advances the program."""
        stage = self._loop.stage
        size = stage.min_part if offer.min_part and stage.min_part else stage.batch_size
        return _take(itertools.cycle(self._loop.latest_draw.indices), size)

    def _compare_stage(self, offer: Offer) -> str:
        for key, own in self._loop.stage.description.items():
            theirs = offer.description.get(key)
            if own != theirs:
                return f"{key} differs. The main program has {theirs}, and the helper {own}"
        return ""

    def _compare_batch(self, offer: Offer) -> str:
        assert self.pass_ is not None
        # A field cannot be compared if it changes between two reads with the same seed. The dataset
        # then has a generator of its own, or remembers other samples, as that of Ultralytics does.
        others = self.pass_.sample_anew() or offer.indices
        seeds = SEED, SEED, SEED + self._allows_differences
        first, _, last = summarize_seeded(self.pass_, [offer.indices, others, offer.indices], seeds)
        for theirs, own, repeated in zip(offer.summaries[0], first, last, strict=False):
            if own == repeated and differs(theirs, own):
                return (
                    "the data differs. The same indices and seed give another batch. Check the "
                    "files, the order of the files and classes, the seed of any split, and the "
                    "augmentation"
                )
        return ""

    def _compare_inputs(self, offer: Offer) -> str:
        pairs = zip(offer.summaries, self._inputs.summaries, strict=False)
        are_equal = [not any(map(differs, theirs, own)) for theirs, own in pairs]
        if are_equal[:1] == [False]:
            return (
                f"the data differs. With the same seed, the model gets other inputs in step "
                f"{RESEED_STEP}. Check the files, and give every random generator a seed"
            )
        if are_equal[1:] == [True]:
            return (
                "it would train on the same batches as the main program. Use a DataLoader with a "
                "map-style dataset, or draw the batches at random"
            )
        return ""

    def _try_parts(self, offer: Offer) -> Trial:
        """Runs the program on the smallest part, and finds out whether its loss is a sum."""
        part = _take(itertools.cycle(offer.indices), offer.min_part)
        part_losses = yield from self._try_batch(part)
        stage = self._loop.stage
        self._is_loss_summed = False
        # Adam is indifferent to the scale of the loss.
        if all(rule_of(optimizer) is Rule.ADAM for optimizer in stage.optimizers):
            return
        repeats = min(MAX_REPEATS, stage.batch_size // offer.min_part)
        losses = yield from self._try_batch(repeats * part)
        self._is_loss_summed = bool(losses) and all(
            loss / LOSS_TOLERANCE < repeats * part_loss < loss * LOSS_TOLERANCE
            for loss, part_loss in itertools.product(losses, part_losses)
        )

    def _try_batch(self, indices: list[int]) -> Trial:
        """Runs the program on one batch, and returns the magnitudes of its latest losses."""
        last_step = self._loop.steps + TRIAL_STEPS
        while self._loop.steps < last_step:
            yield indices
        return [abs(float(loss)) for loss in self._loop.losses]


def _take(indices: Iterator[int], count: int) -> list[int]:
    return list(itertools.islice(indices, count))
