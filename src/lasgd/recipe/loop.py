"""The training loop of one rank: an ordinary PyTorch loop with `lasgd.attach` around it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.lab.emulation.step_padding import StepPadding
from lasgd.processes.output import escape_controls
from lasgd.recipe import local_step
from lasgd.recipe.checkpoint import Checkpoints, copied
from lasgd.recipe.data.batches import Batch
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.resume import StartingPoint
from lasgd.recipe.settings import Settings
from lasgd.run_folder.background_writer import BackgroundWriter
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.resharding import is_healthy

LAST_CHECKPOINT_S = 60.0
"""Seconds that the last checkpoint of a run waits for the disk to finish the one before."""


@dataclass
class Notes:
    """Problems that did not end the run. Any thread may add to them."""

    lines: list[str] = field(default_factory=list)  # all notes, for the display
    troubles: list[str] = field(default_factory=list)  # the notes for which run.json has no other field
    skipped_images: dict[str, None] = field(default_factory=dict)
    say: Callable[[str], None] | None = None  # prints each trouble at once, on ranks that have no display

    def add(self, trouble: str) -> None:
        """Notes something that was left out, such as a checkpoint on a full disk."""
        trouble = escape_controls(trouble)  # it may name a file, and names may be no text
        self.lines.append(trouble)
        self.troubles.append(trouble)
        if self.say is not None:
            self.say(trouble)

    def skipped(self, images: tuple[str, ...]) -> None:
        """Notes images that could not be read, each of them once."""
        for image in images:
            if image not in self.skipped_images:
                self.skipped_images[image] = None
                self.lines.append(f"skipped image {image}")


class Saver:
    """Saves this rank's parts of the checkpoints. The training thread copies its state, another thread writes it."""

    def __init__(
        self,
        checkpoints: Checkpoints,
        writer: BackgroundWriter,
        averaging: Averaging,
        notes: Notes,
        saves: Callable[[], bool] = lambda: True,
    ):
        """`saves`: whether this rank has a part of the next checkpoint."""
        self._saves = saves
        self._checkpoints, self._writer, self._averaging, self._notes = checkpoints, writer, averaging, notes
        self._latest = averaging.checkpoint_due
        self._saved = averaging.counters.saved_checkpoint

    def save_if_due(self, state: Callable[[], dict[str, Any]], patience_s: float = 0.0, is_due: bool = False) -> None:
        """If the ranks have agreed on a new checkpoint, or it `is_due`, takes over what `state` returns and saves it.

        If the disk is still busy with the previous checkpoint after `patience_s`, leaves this one out, and notes that.
        """
        number = self._averaging.checkpoint_due
        self._averaging.counters.saved_checkpoint = self._saved
        if number == self._latest and not is_due:
            return
        self._latest = number
        if not self._saves():
            self._saved = number
            return
        if patience_s or not self._writer.is_full:  # else there is no use in copying the state
            part, durable = state(), self._averaging.durable_checkpoint
            if self._writer.wait_submit(lambda: self._write(number, part, durable), patience_s):
                return
        self._notes.add(f"checkpoint {number} left out: the disk is still busy with the one before")

    def _write(self, number: int, state: dict[str, Any], durable: int) -> None:
        self._checkpoints.save(number, state)
        if is_healthy(state):  # otherwise all ranks keep the older ones, which may be healthy
            self._saved = number
        self._checkpoints.remove_before(durable)


class Trainer:
    """Takes one rank's local steps until the agreed end. Only one thread may use it."""

    def __init__(
        self,
        settings: Settings,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        averaging: Averaging,
        *,
        padding: StepPadding,
        saver: Saver,
        notes: Notes,
        before: StartingPoint,
        moving_average: MovingAverage | None = None,
        at_boundary: Sequence[Callable[[], None]] = (),
    ):
        """`at_boundary`: what to call after each local step."""
        self.position = before.position
        """Samples that this rank has drawn since the start of the run."""
        self._settings, self._model, self._optimizer, self._batches = settings, model, optimizer, batches
        self._averaging, self._padding, self._saver, self._notes = averaging, padding, saver, notes
        self._at_boundary, self._moving_average = at_boundary, moving_average
        self._called: Any = torch.compile(averaging.model) if settings.compile else averaging.model
        self._device = next(model.parameters()).device
        self._earlier_wall_s = before.wall_s
        self._fetched: Batch | None = None
        averaging.on_bucket(self._wait_bucket)
        if moving_average is not None:
            averaging.on_recovery(moving_average.reset_to_model)

    def run(self) -> None:
        """Trains until `averaging.finished`, and saves the checkpoints that become due."""
        while not self._averaging.finished:
            batch, self._fetched = self._fetched or next(self._batches), None
            self._averaging.log(loss=self._local_step(batch))
            if self._moving_average is not None:
                self._moving_average.step_done()
            for call in self._at_boundary:
                call()
            self._saver.save_if_due(self._state)
        # If this rank leaves an elastic run, it may be the last one.
        self._saver.save_if_due(self._state, LAST_CHECKPOINT_S, is_due=self._averaging.counters.is_leaving)

    def fetch(self) -> None:
        """Fetches the first batch before the clock starts."""
        self._fetched = next(self._batches)

    def _local_step(self, batch: Batch) -> Tensor:
        self._notes.skipped(batch.skipped)
        images, labels = batch.on(self._device)
        self._padding.begin()
        loss = local_step.gradient(self._called, images, labels, self._settings)
        self._wait_device()
        self._padding.wait_step_end()
        self.position = batch.position + len(batch.labels)
        local_step.update(self._optimizer, self._settings, self._averaging.progress)
        return loss

    def _wait_bucket(self) -> None:
        self._wait_device()
        self._padding.wait_gradient_ready()

    def _wait_device(self) -> None:
        if self._device.type == "cuda" and not self._padding.is_idle:
            torch.cuda.current_stream(self._device).synchronize()  # the host measures how long a padded step takes

    def _state(self) -> dict[str, Any]:
        return {
            "world_size": self._settings.world_size,
            "settings": self._settings.model_dump(mode="json"),
            "position": self._next_position,
            "wall_s": self._wall_s(),
            "model": copied(self._model.state_dict()),
            "optimizer": copied(self._optimizer.state_dict()),
            "averaging": self._averaging.state_dict() | (self._stands_for_all if self._settings.elastic else {}),
            "torch_rng": torch.get_rng_state(),
            "moving_average": None if self._moving_average is None else copied(self._moving_average.state_dict()),
        }

    @property
    def _next_position(self) -> int:
        """From where a resumed run draws samples. In an elastic run this goes for all ranks, of which others may have
        drawn more than this one, but none more than all together."""
        return max(self.position, self._averaging.run_state.samples) if self._settings.elastic else self.position

    @property
    def _stands_for_all(self) -> dict[str, Any]:
        """In an elastic run one rank saves, from whose part any number of ranks can go on."""
        return {"rank": 0, "world_size": 1, "samples": self._averaging.run_state.samples}

    def _wall_s(self) -> float:
        return self._earlier_wall_s + time.monotonic() - (self._averaging.first_step_s or time.monotonic())
