"""What `lasgd train` adds to a checkpoint: the run's settings, its duration, and the rank's position in the data."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd import Averaging, Checkpointer, ConfigurationError
from lasgd.recipe.settings import MAY_DIFFER, TrainSettings


@dataclass(frozen=True)
class ResumePoint:
    """How far the run had progressed when this rank started training."""

    wall_s: float = 0.0
    samples: int | None = None  # of all ranks together; None unless the rank resumed from a checkpoint


class RecipeCheckpointState:
    """The state that `lasgd train` checkpoints in addition to the model, the optimizer and the averaging."""

    def __init__(self, settings: TrainSettings, averaging: Averaging):
        self.position = 0
        """The number of samples that this rank has drawn from its sample order."""
        self._settings, self._averaging = settings, averaging
        self._previous_wall_s = averaging.run_state.elapsed_s  # above 0 on a joining rank

    def wait_restore(self, checkpointer: Checkpointer, run_folder: Path | None) -> ResumePoint:
        """Resumes from the checkpoints of `run_folder`, if one is given. Collective. Raises ConfigurationError."""
        if run_folder is None or self._averaging.has_joined:
            return ResumePoint(self._previous_wall_s)
        try:
            checkpointer.resume(run_folder / "checkpoints")
        except ConfigurationError as error:
            if "size mismatch" not in str(error):
                raise
            raise ConfigurationError(
                f"{error}. The images in {self._settings.data} have other classes or channels than those of the "
                "resumed run; pass its dataset with --data"
            ) from error
        return ResumePoint(self._previous_wall_s, self._averaging.run_state.samples)

    def state_dict(self) -> dict[str, Any]:
        """Returns the settings, the data position and the elapsed wall-clock time to store in a checkpoint."""
        position, now_s = self.position, time.monotonic()
        if not self._settings.policy.shards_checkpoints:
            # All ranks will resume from this position. None has drawn more samples than all of them together.
            position = max(position, self._averaging.run_state.samples)
        wall_s = self._previous_wall_s + now_s - (self._averaging.first_step_s or now_s)
        return {"settings": self._settings.model_dump(mode="json"), "position": position, "wall_s": wall_s}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the data position and the elapsed time. Raises ConfigurationError if the settings have changed."""
        saved, current = state["settings"], self._settings.model_dump(mode="json")
        for name in sorted((saved.keys() | current.keys()) - MAY_DIFFER):
            if saved.get(name) != current.get(name):
                raise ConfigurationError(
                    f"the checkpoint was saved with {name}={saved.get(name)!r}, but this run has "
                    f"{name}={current.get(name)!r}. Resume with the original settings"
                )
        self.position, self._previous_wall_s = state["position"], state["wall_s"]

    def reshard_state_dict(self, states: list[dict[str, Any]], index: int) -> dict[str, Any]:
        """Returns the saved state that rank `index` resumes from after the number of ranks has changed.

        An added rank takes the largest data position, because a rank with its index may have existed earlier.
        """
        return states[index] if index < len(states) else max(states, key=lambda state: state["position"])
