"""What `lasgd train` adds to a checkpoint: the run's settings and its duration."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.runtime.averaging import Averaging
from lasgd.recipe.local_step import lr_factor
from lasgd.recipe.settings import BUDGETS, MAY_DIFFER, TrainSettings


def describe_extension(stored: TrainSettings, settings: TrainSettings, is_finished: bool) -> str:
    """Returns the line that says how a run with the `stored` settings trains for its new budget."""
    unit, old = stored.budget
    _, new = settings.budget
    text = (
        f"extending the run from {old:,.12g} to {new:,.12g} {unit}. The learning rate follows the "
        "schedule of the longer run"
    )
    if not is_finished:
        return text
    lr = settings.lr * lr_factor(old / new, settings.warmup)
    return f"{text}: it continues at {lr:.2g} and decays to zero"


class RecipeCheckpointState:
    """The state that `lasgd train` saves besides the model, the optimizer and the averaging."""

    def __init__(self, settings: TrainSettings, averaging: Averaging):
        self._settings = settings
        self._averaging = averaging
        self.earlier_wall_s = averaging.runtime.run_state.elapsed_s
        """The duration of the run before this rank resumed or joined it."""

    def wait_restored(self, checkpointer: Checkpointer, run_folder: Path) -> None:
        """Resumes from the checkpoints of `run_folder`. Collective. Raises ConfigurationError."""
        try:
            checkpointer.resume(run_folder / "checkpoints")
        except ConfigurationError as error:
            if "size mismatch" not in str(error):
                raise
            raise ConfigurationError(
                f"{error}. The images in {self._settings.data} have other classes or channels than "
                "those of the resumed run; pass its dataset with --data"
            ) from error

    def state_dict(self) -> dict[str, Any]:
        """Returns the settings and the elapsed wall-clock time to store in a checkpoint."""
        now_s = time.perf_counter()
        started_s = self._averaging.runtime.counters.started_s or now_s
        wall_s = self.earlier_wall_s + now_s - started_s
        return {"settings": self._settings.model_dump(mode="json"), "wall_s": wall_s}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the elapsed time.

        Raises ConfigurationError if a setting other than the budget has changed.
        """
        current = self._settings.model_dump(mode="json")
        saved = state["settings"]
        must_match = (saved.keys() | current.keys()) - MAY_DIFFER - set(BUDGETS)
        for name in sorted(must_match):
            if saved.get(name) != current.get(name):
                raise ConfigurationError(
                    f"the checkpoint was saved with {name}={saved.get(name)!r}, but this run has "
                    f"{name}={current.get(name)!r}. Resume with the original settings"
                )
        self.earlier_wall_s = state["wall_s"]
