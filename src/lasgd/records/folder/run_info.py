"""The schemas of run.json and metrics.jsonl, and functions to read and write them.

`reopen_finished` prepares the folder of a finished run for more training.

A run folder contains:

run.json           the settings, status and results of the run (`RunRecord`)
metrics.jsonl      one line per evaluation (`append_metrics`)
status.json        live statistics, and progress.jsonl their history (progress.py)
timeline.json.gz   a trace of each rank's computation and communication (timeline.py)
settings.json      the settings with which the run was started
logs/              the output of each rank
ranks/             the lock file of each rank (lock.py)
checkpoints/       the state needed to resume the run
model.safetensors  the final averaged model
classifier.json    the model's class names and preprocessing (lab/recipe/classifier.py)
finished-at-N/     the results after N samples, if the run was then extended (`reopen_finished`)
earlier-N/         the records of an earlier DDP run in the same folder (reuse.py)
snapshots/         model snapshots to evaluate, which are deleted when the run has finished

versions.py lists the versions of these files.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import math
import os
import platform
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.records.folder.versions import (
    NewerFormatError,
    find_checkpoints,
    with_version,
    without_version,
)
from lasgd.system import files
from lasgd.system.files import atomic_write
from lasgd.system.host import cpu_name

PROGRESS_FILE = "progress.jsonl"
JOB_FILE = "job-status.json"
STATE_FILE = "status.json"
SETTINGS_FILE = "settings.json"

Status = Literal["finished", "failed", "interrupted"]
LinkEmulation = Literal["none", "namespaces", "user space", "virtual"]

DEPARTED_MESSAGE = "the ranks of this machine have left the run before its end"
"""The `error` in run.json when all ranks that share the folder have left while other hosts
continue."""


def _finite_or_none(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value


FiniteOrNone = Annotated[float | None, BeforeValidator(_finite_or_none)]
"""A float; None if it was not measured, or is NaN or infinite, which JSON cannot express."""


class _JsonRecord(BaseModel):
    model_config = ConfigDict(extra="forbid")


class EvalResult(_JsonRecord):
    """Accuracy (0 to 1) and mean cross-entropy of the averaged model on the validation images."""

    top1: FiniteOrNone
    top5: FiniteOrNone
    loss: FiniteOrNone


class StalenessSummary(_JsonRecord):
    """Statistics of staleness: the local steps between sending weights and applying their mean."""

    mean: FiniteOrNone
    max: FiniteOrNone
    histogram: dict[int, int] = {}
    """The number of merges for each staleness value."""


class RankSummary(_JsonRecord):
    """The step, sample, time and traffic totals of one rank in run.json.

    `waited_s` is included in the run's `wall_s`. The ranks' `samples` add up to slightly more than
    the run's, because each rank also counts the local steps that it completed during the last
    round.
    """

    rank: int
    local_steps: int
    samples: int
    rounds: int
    compute_s: float
    waited_s: float
    staleness_steps: StalenessSummary
    bytes_sent: int


class HealthEvent(_JsonRecord):
    """Records that a rank diverged or had NaN or Inf, and the round in which its recovery began."""

    rank: int
    round: int
    found: Literal["not_finite", "diverged"] = "not_finite"


class MemberEvent(_JsonRecord):
    """Records that a rank joined, left or returned to an elastic run."""

    rank: int
    round: int
    """The number of averaging rounds completed before the event."""
    what: Literal["joined", "returned", "gone"]


class RunRecord(_JsonRecord):
    """The contents of run.json.

    `wall_s` is the time from the first local step to the end of training.
    """

    status: Status
    algorithm: str
    condition: str = "fast"
    settings: dict[str, Any]
    environment: dict[str, Any]
    world_size: int
    samples: int = 0
    wall_s: float = 0.0
    virtual_s: float | None = None
    """The training time of a simulated run in virtual seconds, in which its ranks' times are
    measured as well."""
    final: EvalResult | None = None
    """The validation results of the final model, or None if it was not evaluated."""
    replicas_identical: bool | None = None
    """Whether all replicas were bitwise equal at the end, or None if they were not compared."""
    link_emulation: LinkEmulation = "none"
    padding_overrun: float = 0.0
    """The fraction of local steps that computed for longer than their emulated duration."""
    fragments: int | None = None
    """The number of fragments into which the model was split at the end of the run."""
    wire: str | None = None
    """The wire format in use at the end of the run."""
    ranks: list[RankSummary] = []
    """The ranks that have taken part until the end. After a failure, only the writing rank."""
    error: str | None = None
    health: list[HealthEvent] = []
    counted: dict[int, int] = {}
    """The samples of each rank, as of the latest round in which it took part. With
    `resumed_from_samples`, they add up to `samples`."""
    members: list[MemberEvent] = []
    """The membership changes of an elastic run."""
    skipped_images: list[str] = []
    """The images that could not be decoded, each named once."""
    notes: list[str] = []
    """Warnings about non-fatal problems, such as a skipped checkpoint, each with its rank."""
    resumed_from_samples: int | None = None
    """The number of samples at which this run continued from a checkpoint."""


def has_checkpoint(out: Path) -> bool:
    """Returns whether the run folder has a checkpoint."""
    return bool(find_checkpoints(out / "checkpoints"))


def write_json_atomically(path: Path, obj: Any) -> None:
    """Atomically writes `obj` to a JSON file, with NaN and infinities as null.

    Raises LasgdError.
    """
    text = json.dumps(as_json(obj), indent=2, allow_nan=False, ensure_ascii=False) + "\n"
    with atomic_write(path) as temporary:
        temporary.write_text(text, encoding="utf-8")


def write_versioned(path: Path, values: Mapping[str, Any]) -> None:
    """Atomically writes a JSON file of a run folder, with its version. Raises LasgdError."""
    write_json_atomically(path, with_version(values))


def read_versioned(path: Path) -> dict[str, Any]:
    """Reads a JSON file of a run folder, without its version. Raises ConfigurationError."""
    return without_version(path, read_json(path))


def check_format(folder: Path) -> None:
    """Raises NewerFormatError if a later release has written to the run folder."""
    for name in ("run.json", STATE_FILE, SETTINGS_FILE):
        try:
            read_versioned(folder / name)
        except NewerFormatError:
            raise
        except ConfigurationError:  # a missing or damaged file is reported where it is needed
            continue


def write_run(out: Path, record: RunRecord) -> None:
    """Writes run.json into the run folder `out`. Raises LasgdError."""
    write_versioned(out / "run.json", record.model_dump(mode="json"))


def update_run(out: Path, **fields: Any) -> None:
    """Replaces some fields in the run.json of the folder `out`. Raises LasgdError."""
    write_run(out, read_run(out).model_copy(update=fields))


def is_finished(out: Path) -> bool:
    """Returns whether the folder contains a run.json with the status `finished`."""
    try:
        return read_run(out).status == "finished"
    except ConfigurationError:
        return False


def read_run(out: Path) -> RunRecord:
    """Reads run.json in the run folder `out`.

    Raises ConfigurationError if it is missing or has another format.
    """
    return read_record(out / "run.json", RunRecord)


def read_record[RecordT: BaseModel](path: Path, schema: type[RecordT]) -> RecordT:
    """Reads a JSON file. Raises ConfigurationError if it is missing or does not match `schema`."""
    try:
        return schema.model_validate(read_versioned(path))
    except ValidationError as error:
        detail = error.errors()[0]
        location = ".".join(str(key) for key in detail["loc"]) or "top level"
        raise ConfigurationError(
            f"{path} is not the {path.name} of this version of lasgd: {location}: {detail['msg']}."
        ) from error


def read_json(path: Path) -> Any:
    """Reads a JSON file. Raises a ConfigurationError that names the file."""
    try:
        return json.loads(path.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror or error}.") from error
    except (RecursionError, ValueError) as error:
        raise ConfigurationError(f"{path} is not valid JSON: {error}.") from error


def append_metrics(
    path: Path,
    *,
    wall_s: float,
    samples: int,
    top1: float | None,
    loss: float | None,
    **more: float,
) -> None:
    """Appends the line of one evaluation to metrics.jsonl. Raises LasgdError.

    A simulated run has `more` fields, such as `virtual_s`.
    """
    append_line(path, {"wall_s": wall_s, "samples": samples, "top1": top1, "loss": loss, **more})


def append_line(path: Path, line: Mapping[str, Any]) -> None:
    """Appends an object to a JSON Lines file. Raises LasgdError."""
    try:
        with open(path, "a", encoding="ascii") as file:
            file.write(json.dumps(as_json(line)) + "\n")
    except OSError as error:
        raise LasgdError(f"{path} could not be written: {error.strerror or error}") from error


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Returns the objects in a JSON Lines file, or [] if the file does not exist."""
    lines = []
    if path.exists():
        for text in path.read_bytes().splitlines():
            with contextlib.suppress(
                ValueError
            ):  # a line that is incomplete, or still being written
                lines.append(json.loads(text))
    return lines


def truncate_lines(path: Path, samples: int) -> None:
    """Removes the lines after `samples` from a JSON Lines file. With 0, removes all lines."""
    if not path.exists():
        return
    lines = [line for line in read_lines(path) if samples and line["samples"] <= samples]
    with atomic_write(path) as temporary:
        temporary.write_text("".join(json.dumps(line) + "\n" for line in lines), encoding="ascii")


def environment() -> dict[str, Any]:
    """Returns the software versions and hardware of this machine, without host names or paths."""
    return {
        "lasgd": _version("lasgd"),
        "torch": _version("torch"),
        "python": platform.python_version(),
        "platform": platform.platform(),
        "cpu_count": os.cpu_count(),
        "cpu": cpu_name(),
    }


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def as_json(obj: Any) -> Any:
    """Returns a copy of nested data for JSON, with string keys and None for NaN and infinities."""
    if isinstance(obj, dict):
        return {str(key): as_json(value) for key, value in obj.items()}
    if isinstance(obj, list | tuple):
        return [as_json(value) for value in obj]
    return _finite_or_none(obj)


# Extending a finished run


def reopen_finished(out: Path) -> Path | None:
    """Makes a finished run resumable, and keeps its model and results in a subfolder.

    Returns that subfolder, or None if the run is unfinished.

    The subfolder is a run folder of its own for `lasgd predict`. The model also stays in `out`,
    until the longer run replaces it. Several ranks may call this at once: each adds the files that
    are missing, and moves run.json last. Raises LasgdError.
    """
    try:
        record = read_run(out)
    except ConfigurationError:  # there is no run.json, or another rank has just moved it
        return None
    if record.status != "finished":
        return None
    target = out / f"finished-at-{record.samples}"
    try:
        target.mkdir(exist_ok=True)
        for path in (*out.glob("*.safetensors"), *out.glob("*.json")):
            if path.name not in ("run.json", STATE_FILE):
                _link_or_copy(path, target / path.name)
        with contextlib.suppress(FileNotFoundError):  # another rank was faster
            files.replace(out / "run.json", target / "run.json")
            files.remove(out / STATE_FILE)
    except OSError as error:
        raise ConfigurationError(
            f"{out}: the finished model cannot be kept in {target}: {error.strerror}."
        ) from error
    return target


def has_smaller_budget(out: Path, samples: int | None, seconds: float | None) -> bool:
    """Returns whether `out` has checkpoints of a run of `attach` with less than this budget."""
    if not has_checkpoint(out):
        return False
    try:
        settings = read_run(out).settings
    except ConfigurationError:
        return False
    if samples is None:
        budget = seconds
        earlier = settings.get("seconds")
    else:
        budget = samples
        earlier = settings.get("samples")
    return isinstance(earlier, int | float) and budget is not None and earlier < budget


def _link_or_copy(source: Path, target: Path) -> None:
    """Gives `target` the contents of `source`, unless it exists already."""
    # A hard link takes no space. It keeps its contents, because results are replaced by a rename
    # and never overwritten in place.
    try:
        os.link(source, target)
    except FileExistsError:
        return
    except OSError:  # the file system has no hard links
        with atomic_write(target) as temporary:
            shutil.copyfile(source, temporary)
