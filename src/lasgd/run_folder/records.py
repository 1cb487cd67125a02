"""The run folder: its run.json and metrics.jsonl, and how files are written so that a full disk destroys nothing.

run.json           settings, state and results of the run: a `RunRecord`
metrics.jsonl      one line for each evaluation: `append_metrics`
progress.jsonl     what was known while the run lasted: `progress.py`
timeline.json.gz   what each rank did when: `timeline.py`
settings.json      the settings with which the run was started
logs/              the output of each rank
checkpoints/       what is needed to continue the run
model.safetensors  the averaged model
means/, replicas/  models that are still to be evaluated; removed when the run has finished
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import math
import os
import platform
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.run_folder.files import atomic_write, complete_checkpoints

Status = Literal["finished", "failed", "interrupted"]
LinkEmulation = Literal["none", "namespaces", "user space", "virtual"]


def _finite_or_none(value: Any) -> Any:
    return None if isinstance(value, float) and not math.isfinite(value) else value


FiniteOrNone = Annotated[float | None, BeforeValidator(_finite_or_none)]
"""A float; None if it was not measured, or is NaN or infinite, which JSON cannot express."""


class _Record(BaseModel):
    model_config = ConfigDict(extra="forbid")


class EvalResult(_Record):
    """Accuracy (0 to 1) and mean cross-entropy of the averaged model on the validation images."""

    top1: FiniteOrNone
    top5: FiniteOrNone
    loss: FiniteOrNone


class StalenessSteps(_Record):
    """The numbers of local steps between snapshot and merge."""

    mean: FiniteOrNone
    max: FiniteOrNone
    histogram: dict[int, int] = {}
    """For each number of steps, how many merges had it."""


class RankRecord(_Record):
    """What one rank did. `waited_s` is a part of the run's `wall_s`.

    The ranks' `samples` add up to a little more than the run's: the run counts those up to the round in which the ranks
    agreed on the end, and each rank also counts the local steps that it finished during that round.
    """

    rank: int
    local_steps: int
    samples: int
    rounds: int
    compute_s: float
    waited_s: float
    staleness_steps: StalenessSteps
    bytes_sent: int


class HealthEvent(_Record):
    """A rank that held NaN or Inf or had run away from the others, and the round whose mean it took instead."""

    rank: int
    round: int
    found: Literal["not_finite", "diverged"] = "not_finite"


class MemberEvent(_Record):
    """A rank of an elastic run that came or went."""

    rank: int
    round: int
    """The rounds that were finished by then."""
    what: Literal["joined", "returned", "gone"]


class FaultRecord(_Record):
    """A fault that `--faults` asked for."""

    fault: str
    """As `--faults` writes it."""
    happened_s: float | None = None
    """Seconds from the first local step until it happened; None if it did not."""
    round: int | None = None
    """The rounds that were finished by then."""
    why_not: str | None = None
    """Why it did not happen."""


class RunRecord(_Record):
    """The contents of run.json. `wall_s` is the time from the first local step to the agreed end."""

    status: Status
    algorithm: str
    condition: str
    settings: dict[str, Any]
    environment: dict[str, Any]
    world_size: int
    samples: int = 0
    wall_s: float = 0.0
    virtual_s: float | None = None
    """In a simulated run, the same time on the virtual clock. The ranks' times are on that clock, too."""
    start_s: float = 0.0
    """Seconds from the start of rank 0 to the first local step."""
    finish_s: float = 0.0
    """Seconds from the agreed end until the results were written, evaluation included."""
    final: EvalResult | None = None
    """None if the run has no averaged model to evaluate."""
    moving_average: EvalResult | None = None
    """The same of the moving average that `--ema` asks for."""
    replicas_identical: bool | None = None
    """None if the replicas were not compared."""
    link_emulation: LinkEmulation = "none"
    padding_overrun: float = 0.0
    """The share of the padded steps that computed for longer than they should last."""
    fragments: int | None = None
    """Parts into which the model was cut at the end."""
    wire: str | None = None
    """The format in which averages travelled at the end."""
    ranks: list[RankRecord] = []
    error: str | None = None
    health: list[HealthEvent] = []
    counted: dict[int, int] = {}
    """The samples of each rank, as of the latest round in which it took part; they add up to `samples`."""
    members: list[MemberEvent] = []
    """Who came and went, in an elastic run."""
    faults: list[FaultRecord] = []
    """What `--faults` asked for, in that order."""
    skipped_images: list[str] = []
    """The images that could not be decoded, each named once."""
    notes: list[str] = []
    """Problems that did not end the run, such as a checkpoint that found the disk full, each with its rank."""
    resumed_from_samples: int | None = None
    """The number of samples at which this run continued from a checkpoint."""


def has_checkpoint(out: Path, on_several_hosts: bool = False) -> bool:
    """Whether the folder holds a checkpoint with the parts of all ranks, so that the run can be resumed.

    `on_several_hosts`: some parts are enough, because the others may be on other hosts' disks.
    """
    folder = out / "checkpoints"
    return bool(complete_checkpoints(folder)) or (on_several_hosts and any(folder.glob("*/rank-*-of-*.pt")))


def is_safe_to_overwrite(out: Path) -> bool:
    """Whether the folder is empty, or holds only the traces of a run that ended before it had any results."""
    found = {entry.name for entry in out.iterdir() if not entry.name.endswith(".tmp")}
    if not found <= {"settings.json", "logs", "ranks", "run.json", "progress.jsonl"}:
        return False
    if "settings.json" in found and not _holds_settings(out / "settings.json"):
        return False
    try:
        return "run.json" not in found or read_run(out).status != "finished"
    except ConfigurationError:
        return False


def _holds_settings(path: Path) -> bool:
    """Whether lasgd wrote the file, in this version or another; users may have a settings.json of their own."""
    try:
        values = read_json(path)
    except ConfigurationError:
        return False
    return isinstance(values, dict) and {"data", "model", "algorithm", "condition"} <= values.keys()


def write_json_atomically(path: Path, obj: Any) -> None:
    """Writes `obj` as JSON, by `atomic_write` the file. NaN and infinities become null. Raises LasgdError."""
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
    faults: Sequence[FaultRecord] = (),
) -> None:
    """Writes the run.json of a run that ended before it had results. Raises LasgdError.

    If this was an attempt to resume a run, what that run had reached before stays in run.json. The run.json of a
    finished run does not change.
    """
    if is_finished(out):
        return
    ended = {
        "status": status,
        "algorithm": settings["algorithm"],
        "condition": settings["condition"],
        "settings": settings,
        "environment": environment(),
        "world_size": world_size,
        "link_emulation": link_emulation,
        "error": error,
        "faults": [record.model_dump() for record in faults],
    }
    reached: dict[str, Any] = {}
    with contextlib.suppress(ConfigurationError):  # there is no run.json, or nobody can read it
        reached = read_run(out).model_dump()
    write_run(out, RunRecord.model_validate(reached | ended))


def is_finished(out: Path) -> bool:
    """Whether the folder holds a finished run."""
    try:
        return read_run(out).status == "finished"
    except ConfigurationError:
        return False


def read_run(out: Path) -> RunRecord:
    """Reads run.json in the run folder `out`. Raises ConfigurationError if it is missing or has another format."""
    path = out / "run.json"
    try:
        return RunRecord.model_validate(read_json(path))
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        raise ConfigurationError(
            f"{path} is not the run.json of this version of lasgd: {where}: {first['msg']}."
        ) from error


def read_json(path: Path) -> Any:
    """Reads a JSON file. Raises a ConfigurationError that names the file and the line."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise ConfigurationError(f"{path} does not exist: {path.parent} is not a run folder.") from error
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror or error}.") from error
    except json.JSONDecodeError as error:
        raise ConfigurationError(f"{path}, line {error.lineno}: not JSON: {error.msg}.") from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{path} is not a text file.") from error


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
    """Appends the line of one evaluation to metrics.jsonl. If that fails, the file stays as it was. Raises LasgdError.

    Only simulated runs have `virtual_s`; `consensus`, the distance between the replicas, may not have been measured.
    """
    line = {"wall_s": wall_s, "samples": samples, "top1": top1, "loss": loss}
    measured = {"virtual_s": virtual_s, "consensus": consensus}
    line |= {name: value for name, value in measured.items() if value is not None}
    data = (json.dumps(as_json(line), allow_nan=False) + "\n").encode()
    try:
        with open(path, "ab", buffering=0) as file:
            size = file.tell()
            try:
                while data:
                    data = data[file.write(data) :]
                os.fsync(file.fileno())
            except OSError:
                with contextlib.suppress(OSError):
                    file.truncate(size)
                raise
    except OSError as error:
        raise LasgdError(
            f"{path} could not be appended to: {error.strerror or error}; the lines in it are kept."
        ) from error


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """Reads metrics.jsonl; without the file, the list is empty. Raises a ConfigurationError that names a wrong line."""
    if not path.exists():
        return []
    lines = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        try:
            lines.append(json.loads(line))
        except json.JSONDecodeError as error:
            raise ConfigurationError(f"{path}, line {number}: not JSON: {error.msg}.") from error
    return lines


def environment() -> dict[str, Any]:
    """The versions and the machine on which a run's results depend; contains neither host names nor paths."""
    return {
        "lasgd": _version("lasgd"),
        "torch": _version("torch"),
        "python": platform.python_version(),
        "platform": platform.platform(),
        "cpu_count": os.cpu_count(),
        "cpu": _cpu_name(),
    }


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _cpu_name() -> str:
    with contextlib.suppress(OSError), open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines:
        for line in lines:
            key, _, value = line.partition(":")
            if key.strip() == "model name":
                return value.strip()
    return platform.processor() or platform.machine()


def as_json(obj: Any) -> Any:
    """The same values with NaN and infinities as None, which JSON can express, and with text as keys."""
    if isinstance(obj, dict):
        return {str(key): as_json(value) for key, value in obj.items()}
    if isinstance(obj, list | tuple):
        return [as_json(value) for value in obj]
    return _finite_or_none(obj)
