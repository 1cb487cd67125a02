"""The plan of a comparison: its runs, their order and their folders, and how the plan is stored.

    DIR/compare.json                                       the stored plan
    DIR/runs/<condition>/<entry>/seed-<s>[-lr-<lr>]/       the run folders
    DIR/tuning/...                                         the same for runs in virtual time that choose learning rates
    DIR/results.json, report.html, report.md               the results

All entries run once before any of them runs with the next condition or seed, and each seed begins with another entry.
So if the machine becomes slower in the course of hours, that affects all entries alike.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lasgd.errors import ConfigurationError
from lasgd.lab.compare.entry import ComparisonEntry, yardstick
from lasgd.recipe.settings import Settings, option
from lasgd.run_folder.records import read_json, write_json_atomically

FILE = "compare.json"
TARGET_FRACTION = 0.95
"""The default target, as a share of the final accuracy that the reference reaches."""

TuningMode = Literal["real", "virtual"]

_MAY_CHANGE = frozenset({"timeout_s", "start_timeout_s", "workers"})
"""Settings that do not affect any figure, so they may differ between the calls of a comparison."""


@dataclass(frozen=True)
class PlannedRun:
    """One run of the comparison."""

    entry: ComparisonEntry
    condition: str
    seed: int
    lr: float | None = None
    """The learning rate from the grid; None where the settings give it."""
    is_virtual: bool = False
    """Whether it runs in virtual time, which is done only to choose a learning rate."""

    @property
    def folder(self) -> Path:
        """The run folder, relative to the folder of the comparison."""
        name = f"seed-{self.seed}" + ("" if self.lr is None else f"-lr-{self.lr:.12g}")
        return Path("tuning" if self.is_virtual else "runs") / condition_slug(self.condition) / self.entry.slug / name


@dataclass(frozen=True)
class ComparisonPlan:
    """What a comparison consists of."""

    shared: Settings
    entries: tuple[ComparisonEntry, ...]
    conditions: tuple[str, ...]
    seeds: tuple[int, ...]
    reference: str
    """The label of the entry that the others are compared with, and that gives the default target."""
    target: float | None = None
    """The top-1 accuracy to be reached; None: under each condition, TARGET_FRACTION of the reference's final one."""
    lr_grid: tuple[float, ...] = ()
    tune: TuningMode = "real"
    tuning_seed: int = 0
    command: str = ""
    """The command line that asks for this plan."""
    earlier: tuple[Mapping[str, Any], ...] = ()
    """The entries, conditions and seeds that earlier calls in the same folder asked for."""
    chosen: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """The learning rates that were chosen from the grid, by condition and label."""

    def __post_init__(self) -> None:
        slugs = [entry.slug for entry in self.with_yardstick]
        for entry in self.entries:
            if slugs.count(entry.slug) > 1:
                raise ConfigurationError(f"two entries would share the folder {entry.slug!r}: give them other labels.")

    @property
    def with_yardstick(self) -> tuple[ComparisonEntry, ...]:
        """The entries, with the yardstick at the end unless it is one of them."""
        if any(entry.is_yardstick for entry in self.entries):
            return self.entries
        return (*self.entries, yardstick())

    def order(self, number: int) -> tuple[ComparisonEntry, ...]:
        """The entries and the yardstick in the order of round `number`: each round begins with the next entry."""
        entries = self.with_yardstick
        begin = number % len(entries)
        return (*entries[begin:], *entries[:begin])

    @property
    def asked(self) -> list[Mapping[str, Any]]:
        """The entries, conditions and seeds that each call in this folder has asked for; this call is the last."""
        entries = [entry.described() for entry in self.entries]
        return [*self.earlier, {"entries": entries, "conditions": list(self.conditions), "seeds": list(self.seeds)}]

    def is_tuned(self, entry: ComparisonEntry) -> bool:
        """Whether the entry's learning rate is chosen from the grid."""
        return bool(self.lr_grid) and entry.may_be_tuned

    def lr_of(self, entry: ComparisonEntry, condition: str) -> float | None:
        """The chosen learning rate; None before the choice, and for entries that are not tuned."""
        return self.chosen.get(condition, {}).get(entry.label) if self.is_tuned(entry) else None

    def borrowed_lr(self, entry: ComparisonEntry, condition: str) -> float | None:
        """The learning rate that the entry takes over from another condition or entry; None where there is none."""
        of_all = [self.chosen.get(condition, {})]
        if entry.is_tuned_once:
            of_all += self.chosen.values()
        for label in (entry.label, entry.tuned_as or entry.label):
            for of_condition in of_all:
                if label in of_condition:
                    return of_condition[label]
        return None

    def is_tried(self, entry: ComparisonEntry, condition: str) -> bool:
        """Whether the entry still has to try the grid under this condition."""
        waits = any(entry.tuned_as == other.label and self.is_tuned(other) for other in self.entries)
        return self.is_tuned(entry) and not waits and self.borrowed_lr(entry, condition) is None

    def tries(self, condition: str) -> Iterator[PlannedRun]:
        """The runs that are needed to choose learning rates under one condition.

        Each value of the grid is tried with all entries before the next one. Entries that need no choice run with the
        first value.
        """
        seed, real = self.tuning_seed, self.tune == "real"
        for index, lr in enumerate(self.lr_grid):
            for entry in self.order(index):
                if self.is_tried(entry, condition):
                    yield PlannedRun(entry, condition, seed, lr, is_virtual=not real and entry.can_be_simulated)
                elif not self.is_tuned(entry) and index == 0 and seed in self.seeds and real:
                    yield PlannedRun(entry, condition, seed)

    def cells(self, seed: int, condition: str) -> Iterator[PlannedRun]:
        """The runs of one seed under one condition, in order; `lr` is None where no learning rate has been chosen."""
        for entry in self.order(self.seeds.index(seed)):
            yield PlannedRun(entry, condition, seed, lr=self.lr_of(entry, condition))

    def typed_as(self, command: str) -> ComparisonPlan:
        """The same plan with its command line."""
        return replace(self, command=command)

    def with_choice(self, condition: str, label: str, lr: float) -> ComparisonPlan:
        """The same plan with one more chosen learning rate."""
        chosen = {name: dict(of_entry) for name, of_entry in self.chosen.items()}
        chosen.setdefault(condition, {})[label] = lr
        return replace(self, chosen=chosen)


def condition_slug(condition: str) -> str:
    """A condition as a folder name."""
    return re.sub(r"[^\w.=+]+", "-", condition)


# What is stored


def store(plan: ComparisonPlan, out: Path) -> None:
    """Writes compare.json into the folder. Raises LasgdError."""
    write_json_atomically(
        out / FILE,
        {
            "command": plan.command,
            "shared": plan.shared.model_dump(mode="json"),
            "lr_grid": plan.lr_grid,
            "tune": plan.tune,
            "tuning_seed": plan.tuning_seed,
            "reference": plan.reference,
            "target": plan.target,
            "asked": plan.asked,
            "chosen": plan.chosen,
        },
    )


def resume_plan(plan: ComparisonPlan, out: Path) -> ComparisonPlan:
    """`plan`, with the earlier calls and chosen learning rates that are stored in the folder `out`, if there are any.

    Raises ConfigurationError, which names the differences, where the folder's comparison has other shared settings.
    """
    if not (out / FILE).exists():
        return plan
    stored = read_stored(out)
    if listed := "\n".join(f"  {line}" for line in _differences(stored, plan)):
        raise ConfigurationError(
            f"--out: {out} holds a comparison with other settings:\n{listed}\n"
            "Runs with different settings cannot be compared: name another folder, or leave these options as they were."
        )
    asked, own = stored["asked"], plan.asked[-1]
    entries = {entry["label"]: entry for call in asked for entry in call["entries"]}
    for entry in own["entries"]:
        if entries.get(entry["label"], entry) != entry:
            raise ConfigurationError(
                f"--out: in {out} the entry {entry['label']!r} has other settings. Name another folder."
            )
    return replace(
        plan,
        tuning_seed=stored["tuning_seed"],
        earlier=tuple(call for call in asked if call != own),
        chosen=stored["chosen"],
    )


def read_stored(out: Path) -> dict[str, Any]:
    """The content of compare.json. Raises ConfigurationError where it is missing or is something else."""
    stored = read_json(out / FILE)
    needed = {"shared", "lr_grid", "tune", "tuning_seed", "asked", "chosen"}
    if not isinstance(stored, dict) or not needed <= stored.keys():
        raise ConfigurationError(f"{out / FILE} is not the plan of a comparison. Name another folder.")
    return stored


def _differences(stored: Mapping[str, Any], plan: ComparisonPlan) -> Iterable[str]:
    before, now = stored["shared"], plan.shared.model_dump(mode="json")
    defaults = Settings().model_dump(mode="json")
    for name in now:
        there = before.get(name, defaults.get(name))
        if there != now[name] and name not in _MAY_CHANGE:
            yield f"{option(name)}: {_said(there)} in the folder, {_said(now[name])} now"
    if list(stored["lr_grid"]) != list(plan.lr_grid):
        yield f"--lr-grid: {_said(stored['lr_grid'])} in the folder, {_said(plan.lr_grid)} now"
    if stored["tune"] != plan.tune and plan.lr_grid:
        yield f"--tune: {stored['tune']} in the folder, {plan.tune} now"


def _said(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ",".join(f"{item:g}" for item in value) or "none"
    return "not given" if value is None else f"{value:,}" if type(value) is int else str(value)
