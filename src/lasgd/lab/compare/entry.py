"""The entries of a comparison: an entry is an algorithm with settings of its own and a command that runs it.

Other programs can take part by a command of their own. It is a function from the settings of one run (with condition,
seed and learning rate) and its run folder to a command line. The program must write `run.json` (a `RunRecord` with
status, wall_s, final and ranks) and `metrics.jsonl` into that folder, and may write `timeline.json.gz`:

    Entry("torch DDP", "torch_ddp", command=lambda settings, folder: [
        sys.executable, "peers/ddp.py", *options(settings), "--out", str(folder)])
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lasgd.recipe.settings import Settings, option

YARDSTICK = "independent"
"""The algorithm that never communicates. Retention is another algorithm's local steps per second as a share of its."""

Command = Callable[[Settings, Path], Sequence[str]]
"""A function from the settings and the folder of a run to the command line of the process that runs it."""


def options(settings: Settings) -> list[str]:
    """The settings that were chosen explicitly, as options of `lasgd train`."""
    words: list[str] = []
    for name, value in settings:
        if name not in settings.model_fields_set or value is None:
            continue
        if isinstance(value, bool):
            words.append(option(name) if value else f"{option(name)}=false")
        else:
            words += [option(name), str(value)]
    return words


def train(settings: Settings, folder: Path) -> list[str]:
    """The command that runs one of lasgd's own algorithms."""
    return [sys.executable, "-P", "-m", "lasgd", "train", *options(settings), "--out", str(folder)]


def simulate(settings: Settings, folder: Path) -> list[str]:
    """The command for the same run in virtual time. Step times are measured unless the condition gives them."""
    measured = [] if settings.condition.step_s is not None else ["--compute", "measured"]
    return [sys.executable, "-P", "-m", "lasgd", "simulate", *options(settings), *measured, "--out", str(folder)]


@dataclass(frozen=True)
class ComparisonEntry:
    """An algorithm with its settings, as one of those that are compared."""

    label: str
    """The name in results and report, which no other entry has."""
    algorithm: str
    overrides: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """The settings in which the entry differs from the others, by field name."""
    command: Command = field(default=train, compare=False, repr=False)
    can_be_simulated: bool = True
    """Whether `lasgd simulate` knows the algorithm, so that its learning rate can be tuned in virtual time."""
    is_tuned_once: bool = False
    """Whether one learning rate is chosen for all conditions, because the condition does not affect the best one."""
    tuned_as: str | None = None
    """The label of another entry whose learning rate this one takes over, if that entry is in the comparison."""

    @property
    def slug(self) -> str:
        """The label as a folder name."""
        return re.sub(r"[^\w.=+]+", "-", self.label).strip("-")

    @property
    def is_yardstick(self) -> bool:
        """Whether retention can be measured against this entry, because it never communicates."""
        return self.algorithm == YARDSTICK and self.overrides.keys() <= {"evaluations"}

    @property
    def may_be_tuned(self) -> bool:
        """Whether the learning rate may be chosen from the grid."""
        return "lr" not in self.overrides and self.algorithm != YARDSTICK

    def described(self) -> dict[str, Any]:
        """The entry as compare.json and results.json hold it."""
        own = Settings.model_construct(**self.overrides).model_dump(mode="json", include=set(self.overrides))
        return {"label": self.label, "algorithm": self.algorithm, "own": own}

    def settings(self, shared: Settings, condition: str, seed: int, lr: float | None = None) -> Settings:
        """The settings of one run: the shared ones, the entry's own, and `lr` from the grid if there is one.

        Raises pydantic's ValidationError where they contradict each other.
        """
        values = shared.model_dump(exclude_unset=True) | dict(self.overrides)
        values |= {"algorithm": self.algorithm, "condition": condition, "seed": seed}
        return Settings.model_validate(values if lr is None else values | {"lr": lr})


def yardstick() -> ComparisonEntry:
    """The entry that retention is measured against if no other can be: it is never evaluated, only its speed counts."""
    return ComparisonEntry(YARDSTICK, YARDSTICK, {"evaluations": 0})
