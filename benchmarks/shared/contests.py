"""What stored runs of comparison.py say: who can be compared with whom, and who is at the target when."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lasgd.lab.compare.figures import crossing
from lasgd.lab.compare.plan import TARGET_FRACTION

REFERENCE = "sync_sgd"
DDP = "peer:torch_ddp"
"""The same algorithm in a script that torch's users would write."""


@dataclass(frozen=True)
class Cell:
    """The runs of one entry under one condition."""

    runs: Sequence[Mapping[str, Any]]

    @property
    def finished(self) -> list[Mapping[str, Any]]:
        """The runs that came to their end."""
        return [run for run in self.runs if run["status"] == "finished"]

    def top1(self) -> float | None:
        """Final, mean over the seeds."""
        values = [run["final_top1"] for run in self.finished if run["final_top1"] is not None]
        return statistics.fmean(values) if values else None

    def loss(self) -> float:
        """Final, mean over the seeds; infinite where a run has failed."""
        values = [run.get("final_loss") for run in self.runs if run["status"] == "finished"]
        known = [value for value in values if value is not None]
        return statistics.fmean(known) if known and len(known) == len(self.runs) else math.inf

    def seconds_to(self, target: float) -> float | None:
        """Mean over the seeds; None unless every one reached it."""
        return self._mean_at(target, "wall_s")

    def samples_to(self, target: float) -> float | None:
        """Samples of all ranks until the target, mean over the seeds; None unless every one reached it."""
        return self._mean_at(target, "samples")

    def _mean_at(self, target: float, over: str) -> float | None:
        names = ("wall_s", "samples", "top1")
        curves = [[dict(zip(names, point, strict=False)) for point in run["curve"]] for run in self.finished]
        known = [value for curve in curves if (value := crossing(curve, target, over)) is not None]
        return statistics.fmean(known) if known and len(known) == len(self.runs) else None


def contests(runs: Sequence[Mapping[str, Any]]) -> dict[tuple[str, str], dict[str, Cell]]:
    """What can be compared: by condition and budget the runs of each entry, in the order in which they are stored."""
    found: dict[tuple[str, str], dict[str, list[Mapping[str, Any]]]] = {}
    for run in runs:
        found.setdefault((run["condition"], run["budget"]), {}).setdefault(run["algorithm"], []).append(run)
    return {
        contest: {label: Cell(of_label) for label, of_label in by_label.items()} for contest, by_label in found.items()
    }


def target_of(found: Mapping[str, Cell]) -> float | None:
    """TARGET_FRACTION of what the reference reaches under the same condition."""
    reached = found[REFERENCE].top1() if REFERENCE in found else None
    return None if reached is None else TARGET_FRACTION * reached


def kind(label: str) -> str:
    """The algorithm or peer of an entry."""
    return label.removeprefix("peer:").split(":")[0].split(" ")[0]


def ours_of(found: Mapping[str, Cell]) -> str:
    """The entry of `lasgd` that is at its best settings: by final loss, as learning rates are chosen."""
    return min((label for label in found if is_ours(label)), key=lambda label: found[label].loss())


def is_ours(label: str) -> bool:
    """An entry of `lasgd`, with whatever settings."""
    return kind(label) == "lasgd"


def sooner(found: Mapping[str, Cell], ours_label: str, label: str, target: float) -> float | None:
    """How many times sooner `ours_label` is there than `label`, which is infinitely late where it never gets there.

    0 where ours does not get there itself; None where a run of the other is missing or has failed.
    """
    ours, theirs = found[ours_label].seconds_to(target), found[label].seconds_to(target)
    if ours is None:
        return 0.0
    if theirs is None:
        return math.inf if len(found[label].finished) == len(found[label].runs) else None
    return theirs / ours
