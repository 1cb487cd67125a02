"""The schemas of run.json and metrics.jsonl, and functions to read and write them.

A run folder contains:

run.json           the settings, status and results of the run (`RunRecord`)
metrics.jsonl      one line per evaluation (`append_metrics`)
progress.jsonl     live statistics (progress.py)
timeline.json.gz   a trace of each rank's computation and communication (timeline.py)
settings.json      the settings with which the run was started
logs/              the output of each rank
ranks/             the lock file and the latest report of each rank (lock.py)
checkpoints/       the state needed to resume the run
model.safetensors  the final averaged model
classifier.json    its class names and preprocessing (recipe/classifier.py)
finished-at-N/     the results after N samples, if the run was then extended (extension.py)
means/, replicas/  model snapshots to evaluate, which are deleted when the run has finished
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import math
import os
import platform
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError

from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.run_folder.file_utils import atomic_write, find_paths
from lasgd.library.system.host import cpu_name

RecordT = TypeVar("RecordT", bound=BaseModel)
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
    condition: str
    settings: dict[str, Any]
    environment: dict[str, Any]
    world_size: int
    samples: int = 0
    wall_s: float = 0.0
    virtual_s: float | None = None
    """The training time of a simulated run in virtual seconds, in which its ranks' times are
    measured as well."""
    start_s: float = 0.0
    """Seconds from the start of the leader to the first local step."""
    finish_s: float = 0.0
    """Seconds from the end of training until the results were written, evaluation included."""
    final: EvalResult | None = None
    """The validation results of the final model, or None if it was not evaluated."""
    moving_average: EvalResult | None = None
    """The validation results of the exponential moving average of the model (`--ema`)."""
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
    error: str | None = None
    health: list[HealthEvent] = []
    counted: dict[int, int] = {}
    """The samples of each rank, as of the latest round in which it took part; they add up to
    `samples`."""
    members: list[MemberEvent] = []
    """The membership changes of an elastic run."""
    augmentation: str | None = None
    """The random transformations of the training images, in the words that `lasgd train` has
    printed."""
    skipped_images: list[str] = []
    """The images that could not be decoded, each named once."""
    notes: list[str] = []
    """Warnings about non-fatal problems, such as a skipped checkpoint, each with its rank."""
    resumed_from_samples: int | None = None
    """The number of samples at which this run continued from a checkpoint."""


def has_checkpoint(out: Path) -> bool:
    """Returns whether the run folder has a checkpoint shard, which is enough to resume from."""
    return any(find_paths(out, "checkpoints/*/rank-*-of-*.pt"))


def is_safe_to_overwrite(out: Path) -> bool:
    """Returns whether the folder is empty or has only the files of a run that left no results."""
    # A killed process may have left the temporary file of an atomic write.
    names = {entry.name for entry in out.iterdir() if not entry.name.endswith(".tmp")}
    if not names <= {"settings.json", "logs", "ranks", "run.json", "progress.jsonl"}:
        return False
    try:
        if "settings.json" in names and not _is_lasgd_settings(out / "settings.json"):
            return False
        return "run.json" not in names or read_run(out).status != "finished"
    except ConfigurationError:
        return False


def _is_lasgd_settings(path: Path) -> bool:
    """Returns whether a settings.json was written by lasgd, rather than by the user."""
    values = read_json(path)
    return isinstance(values, dict) and {"data", "model", "algorithm", "condition"} <= values.keys()


def write_json_atomically(path: Path, obj: Any) -> None:
    """Atomically writes `obj` to a JSON file, with NaN and infinities as null.

    Raises LasgdError.
    """
    text = json.dumps(as_json(obj), indent=2, allow_nan=False, ensure_ascii=False) + "\n"
    with atomic_write(path) as temporary:
        temporary.write_text(text, encoding="utf-8")


def write_run(out: Path, record: RunRecord) -> None:
    """Writes run.json into the run folder `out`. Raises LasgdError."""
    write_json_atomically(out / "run.json", record.model_dump(mode="json"))


def write_unfinished(
    out: Path,
    settings: dict[str, Any],
    world_size: int,
    link_emulation: LinkEmulation,
    status: Literal["failed", "interrupted"],
    error: str,
) -> None:
    """Writes the run.json of a run that failed or was interrupted before it had results.

    If the run was being resumed, the previous attempt's totals are kept. A finished run is left
    unchanged. Raises LasgdError.
    """
    if is_finished(out):
        return
    fields = {
        "status": status,
        "algorithm": settings["algorithm"],
        "condition": settings["condition"],
        "settings": settings,
        "environment": environment(),
        "world_size": world_size,
        "link_emulation": link_emulation,
        "error": error,
    }
    previous: dict[str, Any] = {}
    with contextlib.suppress(ConfigurationError):  # run.json is missing or unreadable
        previous = read_run(out).model_dump()
    write_run(out, RunRecord.model_validate(previous | fields))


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


def read_record(path: Path, schema: type[RecordT]) -> RecordT:
    """Reads a JSON file. Raises ConfigurationError if it is missing or does not match `schema`."""
    try:
        return schema.model_validate(read_json(path))
    except ValidationError as error:
        detail = error.errors()[0]
        location = ".".join(str(key) for key in detail["loc"]) or "top level"
        raise ConfigurationError(
            f"{path} is not the {path.name} of this version of lasgd: {location}: {detail['msg']}."
        ) from error


def read_json(path: Path) -> Any:
    """Reads a JSON file. Raises a ConfigurationError that names the file and the line."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise ConfigurationError(
            f"{path} does not exist: {path.parent} is not a run folder."
        ) from error
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror or error}.") from error
    except json.JSONDecodeError as error:
        raise ConfigurationError(f"{path}, line {error.lineno}: not JSON: {error.msg}.") from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{path} is not a text file.") from error
    except (RecursionError, ValueError) as error:
        raise ConfigurationError(
            f"{path} has JSON that is nested too deeply, or a number that is too long."
        ) from error


def append_metrics(
    path: Path,
    *,
    wall_s: float,
    samples: int,
    top1: float | None,
    loss: float | None,
    virtual_s: float | None = None,
    consensus: float | None = None,
) -> None:
    """Appends the line of one evaluation to metrics.jsonl.

    Only simulated runs have `virtual_s`. `consensus` is the distance between the replicas, if it
    was measured. Raises LasgdError if the write fails, and leaves the file as it was.
    """
    line = {"wall_s": wall_s, "samples": samples, "top1": top1, "loss": loss}
    if virtual_s is not None:
        line["virtual_s"] = virtual_s
    if consensus is not None:
        line["consensus"] = consensus
    data = (json.dumps(as_json(line), allow_nan=False) + "\n").encode()
    try:
        _append_all_or_nothing(path, data)
    except OSError as error:
        raise LasgdError(
            f"{path} could not be appended to: {error.strerror or error}; the lines in it are kept."
        ) from error


def _append_all_or_nothing(path: Path, data: bytes) -> None:
    with open(path, "ab", buffering=0) as file:
        size = file.tell()
        try:
            while data:  # an unbuffered write may take only a part
                written_bytes = file.write(data)
                data = data[written_bytes:]
            os.fsync(file.fileno())
        except OSError:
            # An incomplete line would make `read_metrics` reject the whole file.
            with contextlib.suppress(OSError):
                file.truncate(size)
            raise


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """Returns the lines of metrics.jsonl, or an empty list without the file.

    Raises ConfigurationError if malformed.
    """
    if not path.exists():
        return []
    lines = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        try:
            lines.append(json.loads(line))
        except json.JSONDecodeError as error:
            raise ConfigurationError(f"{path}, line {number}: not JSON: {error.msg}.") from error
    return lines


def truncate_metrics(path: Path, samples: int) -> None:
    """Removes the evaluations after `samples` from metrics.jsonl, or the file if that is 0."""
    lines = []
    if samples:
        lines = [line for line in read_metrics(path) if line["samples"] <= samples]
    path.unlink(missing_ok=True)
    for line in lines:
        append_metrics(path, **line)


def file_version(path: Path) -> tuple[int, int] | None:
    """Returns a value that changes whenever the file is replaced, or None if it is missing."""
    with contextlib.suppress(OSError):
        stat = path.stat()
        return stat.st_ino, stat.st_mtime_ns
    return None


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
