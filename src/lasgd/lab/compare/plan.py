"""The plan of an algorithm comparison: its runs, their order, and where they are stored.

    DIR/compare.json                                   the plan
    DIR/runs/<condition>/<entry>/seed-<s>[-lr-<lr>]/   the run folders
    DIR/tuning/...                                     simulated runs of the learning-rate search
    DIR/results.json, report.html, report.md           the results

All entries (compared algorithms) run before the next condition (cluster speed) or seed starts, and
each seed starts with a different entry, so that a drift in machine speed affects all entries
equally.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lasgd.emulation.cluster.spec import ClusterSpec, parse_condition
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.records import read_json, write_json_atomically
from lasgd.recipe.settings import TrainSettings, option

PLAN_FILE = "compare.json"
TARGET_FRACTION = 0.95
"""The default target accuracy, as a fraction of the reference algorithm's final accuracy."""

ALONE = "alone"
"""The name of the entry in which one machine that is not a straggler trains by itself."""

TuningMode = Literal["real", "virtual"]

_CHANGEABLE_SETTINGS = frozenset({"timeout_s", "start_timeout_s", "workers"})
"""Settings that do not affect the results, and may change when a comparison is resumed."""

_LASGD_COMMAND = (sys.executable, "-P", "-m", "lasgd")


def to_cli_options(settings: TrainSettings) -> list[str]:
    """Returns the explicitly set fields of `settings` as command-line options of `lasgd train`."""
    arguments: list[str] = []
    for name, value in settings:
        if name not in settings.model_fields_set or value is None:
            continue
        if value is True:
            arguments.append(option(name))
        elif value is False:
            arguments.append(f"{option(name)}=false")
        else:
            arguments += [option(name), str(value)]
    return arguments


def train_command(settings: TrainSettings, folder: Path) -> list[str]:
    """Returns the `lasgd train` command line for one run."""
    return [*_LASGD_COMMAND, "train", *to_cli_options(settings), "--out", str(folder)]


def simulate_command(settings: TrainSettings, folder: Path) -> list[str]:
    """Returns the `lasgd simulate` command line for one run.

    Step times are measured unless --condition sets them.
    """
    command = [*_LASGD_COMMAND, "simulate", *to_cli_options(settings)]
    if settings.condition.step_s is None:
        command += ["--compute", "measured"]
    return [*command, "--out", str(folder)]


@dataclass(frozen=True)
class ComparisonEntry:
    """One of the compared algorithms, with its settings and the command that runs it."""

    label: str
    """The unique name of the entry in the results and the report."""
    algorithm: str
    overrides: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """The settings that override the shared ones, by field name."""
    command: Callable[[TrainSettings, Path], Sequence[str]] = field(
        default=train_command, compare=False, repr=False
    )
    """Builds the command line from a run's settings and folder. Override it to compare with another
    program.

    The program must write run.json (status, wall_s, final, ranks) and metrics.jsonl, and may write
    timeline.json.gz.
    """
    can_be_simulated: bool = True
    """Whether `lasgd simulate` supports the algorithm, so that its learning rate can be tuned in
    simulation."""
    is_tuned_once: bool = False
    """Whether one learning rate is chosen for all conditions, because the condition does not affect
    the best one."""
    tuned_as: str | None = None
    """The label of another entry whose tuned learning rate this entry reuses, if that entry is in
    the comparison."""

    @property
    def slug(self) -> str:
        """The compared algorithm's label, converted to a valid folder name."""
        return slugify(self.label).strip("-")

    @property
    def is_baseline(self) -> bool:
        """Whether the entry never communicates, so that it can be the throughput baseline."""
        return self.algorithm == BASELINE.algorithm and self.overrides.keys() <= {"evaluations"}

    def to_dict(self) -> dict[str, Any]:
        """Returns the entry as it is stored in compare.json and results.json."""
        overrides = TrainSettings.model_construct(**self.overrides).model_dump(
            mode="json", include=set(self.overrides)
        )
        return {"label": self.label, "algorithm": self.algorithm, "own": overrides}

    def settings(
        self, shared: TrainSettings, condition: str, seed: int, lr: float | None = None
    ) -> TrainSettings:
        """Returns the settings of one run: `shared`, with the overrides and the other arguments.

        Raises pydantic's ValidationError if they conflict.
        """
        values = shared.model_dump(exclude_unset=True) | dict(self.overrides)
        values |= {"algorithm": self.algorithm, "condition": condition, "seed": seed}
        if self.overrides.get("ranks") == 1:
            # A single machine has no links and is not the straggler, but keeps its step times.
            spec = parse_condition(condition)
            values["condition"] = ClusterSpec(
                step_s=spec.step_s, stall_s=spec.stall_s, stall_probability=spec.stall_probability
            )
        if lr is not None:
            values["lr"] = lr
        return TrainSettings.model_validate(values)


BASELINE = ComparisonEntry("independent", "independent", {"evaluations": 0})
"""Training without communication. Retention is an algorithm's throughput as a fraction of this
baseline's."""


@dataclass(frozen=True)
class PlannedRun:
    """One training run of a comparison: an entry under one condition with one seed."""

    entry: ComparisonEntry
    condition: str
    seed: int
    lr: float | None = None
    """The learning rate from the search grid, or None to use the one in the settings."""
    is_virtual: bool = False
    """Whether the run is simulated, which is done only to tune the learning rate."""

    @property
    def folder(self) -> Path:
        """The run folder, relative to the folder of the comparison."""
        name = f"seed-{self.seed}"
        if self.lr is not None:
            name += f"-lr-{self.lr:.12g}"
        parent = "tuning" if self.is_virtual else "runs"
        return Path(parent, slugify(self.condition), self.entry.slug, name)


@dataclass(frozen=True)
class ComparisonPlan:
    """The entries, conditions, seeds and learning-rate grid of a comparison."""

    shared: TrainSettings
    entries: tuple[ComparisonEntry, ...]
    conditions: tuple[str, ...]
    seeds: tuple[int, ...]
    reference: str
    """The label of the entry that the others are compared with. It gives the default target."""
    target: float | None = None
    """The target top-1 accuracy. If None, it is TARGET_FRACTION of the reference's result under
    each condition."""
    lr_grid: tuple[float, ...] = ()
    tune: TuningMode = "real"
    tuning_seed: int = 0
    command: str = ""
    """The command line that reproduces this plan."""
    earlier_invocations: tuple[Mapping[str, Any], ...] = ()
    """The entries, conditions and seeds of earlier invocations of `lasgd compare` in the same
    folder."""
    chosen: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """The learning rates that were chosen from the grid, by condition and label."""

    def __post_init__(self) -> None:
        slugs = [entry.slug for entry in self._rotate_entries(0)]
        for entry in self.entries:
            if slugs.count(entry.slug) > 1:
                raise ConfigurationError(
                    f"two entries would share the folder {entry.slug!r}: give them other labels."
                )

    def _rotate_entries(self, shift: int) -> tuple[ComparisonEntry, ...]:
        """Returns the entries, including the baseline, rotated by `shift` positions."""
        entries = self.entries
        if not any(entry.is_baseline for entry in entries):
            entries = (*entries, BASELINE)
        start = shift % len(entries)
        return (*entries[start:], *entries[:start])

    @property
    def invocations(self) -> list[Mapping[str, Any]]:
        """The entries, conditions and seeds of each `lasgd compare` call here, oldest first."""
        entries = [entry.to_dict() for entry in self.entries]
        return [
            *self.earlier_invocations,
            {"entries": entries, "conditions": list(self.conditions), "seeds": list(self.seeds)},
        ]

    def is_tuned(self, entry: ComparisonEntry) -> bool:
        """Returns whether a compared algorithm's learning rate is chosen by the grid search."""
        return (
            bool(self.lr_grid)
            and "lr" not in entry.overrides
            and entry.algorithm != BASELINE.algorithm
        )

    def chosen_lr(self, entry: ComparisonEntry, condition: str) -> float | None:
        """Returns the rate that the grid search chose, or None if the entry is not tuned (yet)."""
        if not self.is_tuned(entry):
            return None
        return self.chosen.get(condition, {}).get(entry.label)

    def inherited_lr(self, entry: ComparisonEntry, condition: str) -> float | None:
        """Returns a reusable learning rate that was tuned for another entry or condition."""
        candidates = [self.chosen.get(condition, {})]
        if entry.is_tuned_once:
            candidates += self.chosen.values()
        for label in (entry.label, entry.tuned_as or entry.label):
            for rates in candidates:
                if label in rates:
                    return rates[label]
        return None

    def lr_trials(self, entry: ComparisonEntry, condition: str) -> list[PlannedRun]:
        """Returns one run of the compared algorithm `entry` for each learning rate in the grid."""
        is_virtual = self.tune == "virtual" and entry.can_be_simulated
        return [
            PlannedRun(entry, condition, self.tuning_seed, lr, is_virtual) for lr in self.lr_grid
        ]

    def tuning_runs(self, condition: str) -> Iterator[PlannedRun]:
        """Yields the runs of the learning-rate search under one condition.

        Entries that have or inherit a rate are left out. The others all try one grid value before
        the next. Entries that are not tuned run along with the first value.
        """
        tuned = {entry.label for entry in self.entries if self.is_tuned(entry)}
        for index in range(len(self.lr_grid)):
            for entry in self._rotate_entries(index):
                if self.is_tuned(entry):
                    if entry.tuned_as not in tuned and self.inherited_lr(entry, condition) is None:
                        yield self.lr_trials(entry, condition)[index]
                elif index == 0 and self.tuning_seed in self.seeds and self.tune == "real":
                    yield PlannedRun(entry, condition, self.tuning_seed)

    def runs(self, seed: int, condition: str) -> Iterator[PlannedRun]:
        """Yields the runs of one seed and condition in order, with the rates chosen so far."""
        for entry in self._rotate_entries(self.seeds.index(seed)):
            yield PlannedRun(entry, condition, seed, lr=self.chosen_lr(entry, condition))

    def with_chosen_lr(self, condition: str, label: str, lr: float) -> ComparisonPlan:
        """Returns a copy of the plan with `lr` as the tuned rate of one entry and condition."""
        rates = {**self.chosen.get(condition, {}), label: lr}
        return replace(self, chosen={**self.chosen, condition: rates})


def slugify(name: str) -> str:
    """Replaces the characters that are unsuitable for a folder name with dashes."""
    return re.sub(r"[^\w.=+]+", "-", name)


def save_plan(plan: ComparisonPlan, out: Path) -> None:
    """Writes the plan to compare.json in the folder `out`. Raises LasgdError."""
    field_names = ("command", "lr_grid", "tune", "tuning_seed", "reference", "target", "chosen")
    content = {"shared": plan.shared.model_dump(mode="json"), "asked": plan.invocations}
    for name in field_names:
        content[name] = getattr(plan, name)
    write_json_atomically(out / PLAN_FILE, content)


def resume_plan(plan: ComparisonPlan, out: Path) -> ComparisonPlan:
    """Returns `plan` with the earlier invocations and tuned learning rates stored in `out`.

    Raises a ConfigurationError that lists the differences if the stored comparison has other
    settings.
    """
    if not (out / PLAN_FILE).exists():
        return plan
    stored = read_plan_file(out)
    differences = "\n".join(f"  {line}" for line in _describe_differences(stored, plan))
    if differences:
        raise ConfigurationError(
            f"--out: {out} holds a comparison with other settings:\n{differences}\nRuns with "
            "different settings cannot be compared: name another folder, or leave these options as "
            "they were."
        )
    invocations = stored["asked"]
    current = plan.invocations[-1]
    entries = {}
    for invocation in invocations:
        for entry in invocation["entries"]:
            entries[entry["label"]] = entry
    for entry in current["entries"]:
        if entries.get(entry["label"], entry) != entry:
            raise ConfigurationError(
                f"--out: in {out} the entry {entry['label']!r} has other settings. Name another "
                "folder."
            )
    return replace(
        plan,
        tuning_seed=stored["tuning_seed"],
        earlier_invocations=tuple(
            invocation for invocation in invocations if invocation != current
        ),
        chosen=stored["chosen"],
    )


def read_plan_file(out: Path) -> dict[str, Any]:
    """Reads compare.json in the folder `out`.

    Raises ConfigurationError if it is missing or invalid.
    """
    stored = read_json(out / PLAN_FILE)
    required = {"shared", "lr_grid", "tune", "tuning_seed", "asked", "chosen"}
    if not isinstance(stored, dict) or not required <= stored.keys():
        raise ConfigurationError(
            f"{out / PLAN_FILE} is not the plan of a comparison. Name another folder."
        )
    return stored


def _describe_differences(stored: Mapping[str, Any], plan: ComparisonPlan) -> Iterable[str]:
    """Yields a line for each option that differs between a stored plan and `plan`."""
    old = stored["shared"]
    new = plan.shared.model_dump(mode="json")
    defaults = TrainSettings().model_dump(mode="json")
    for name in new:
        old_value = old.get(name, defaults.get(name))
        if old_value != new[name] and name not in _CHANGEABLE_SETTINGS:
            yield _describe_difference(option(name), old_value, new[name])
    if list(stored["lr_grid"]) != list(plan.lr_grid):
        yield _describe_difference("--lr-grid", stored["lr_grid"], plan.lr_grid)
    if stored["tune"] != plan.tune and plan.lr_grid:
        yield _describe_difference("--tune", stored["tune"], plan.tune)


def _describe_difference(name: str, old: Any, new: Any) -> str:
    return f"{name}: {_format_value(old)} in the folder, {_format_value(new)} now"


def _format_value(value: Any) -> str:
    if value is None:
        return "not given"
    if isinstance(value, list | tuple):
        return ",".join(f"{item:g}" for item in value) or "none"
    if type(value) is int:  # `isinstance` would accept booleans too
        return f"{value:,}"
    return str(value)
