"""The contents of a run folder, for tests of what reads it."""

import gzip
import json
from pathlib import Path
from typing import Any

from lasgd.records.folder.progress import ProgressWriter, read_state
from lasgd.records.folder.run_info import PROGRESS_FILE, RunRecord, read_lines


def write_state(out: Path, elapsed_s: float = 10.0, ranks: int = 2, notes=()) -> None:
    """Writes the state of a run of 20 seconds."""
    rank = {"state": "training", "samples": 480, "staleness_steps": 1.5, "waited_s": 0.0}
    rank |= {"route": "relay", "bytes_per_s": 1e6, "round_trip_s": 0.02}
    rows = [rank | {"rank": i, "steps_per_s": 1.0 + i, "loss": None} for i in range(ranks)]
    line = {
        "samples": round(96 * elapsed_s),
        "progress": elapsed_s / 20,
        "samples_per_s": 96.0,
        "rounds": 9,
        "wire": "fp32",
        "elapsed_s": elapsed_s,
        "left_s": 20 - elapsed_s,
        "loss": 0.5,
        "lost": [],
    }
    ProgressWriter(out).write(line, title="lasgd: a model", ranks=rows, notes=notes)


def record(**changes) -> RunRecord:
    common = {"status": "finished", "algorithm": "lasgd", "settings": {}, "environment": {}}
    return RunRecord.model_validate(common | {"world_size": 2} | changes)


def read_progress(out: Path) -> list[dict[str, Any]]:
    """Returns the lines of progress.jsonl, followed by the current state if there is one."""
    lines = read_lines(out / PROGRESS_FILE)
    state = read_state(out)
    return lines if state is None else [*lines, state]


def read_chrome_trace(path: Path) -> list[dict[str, Any]]:
    return json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
