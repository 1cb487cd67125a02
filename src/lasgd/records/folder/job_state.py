"""Reads and writes what the launcher of a DDP program knows about its job, for `lasgd watch`.

The ranks write statistics only while a wrapper of several ranks trains. This file is also current
while one machine trains alone.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from lasgd.errors import format_count
from lasgd.records.folder.run_info import JOB_FILE
from lasgd.system import files
from lasgd.system.output import format_duration


@dataclass(frozen=True)
class CheckpointState:
    """The newest complete checkpoint of a job."""

    steps: int
    age_s: float
    machines: int
    """How many machines have all of it."""


@dataclass(frozen=True)
class JobState:
    """A job at one moment."""

    machines: int
    """The machines of the current start, or 0 between two starts."""
    steps: int
    """The steps of all starts, including those that a restart has repeated."""
    has_statistics: bool
    """Whether status.json is from the current start."""
    is_synced: bool
    checkpoint: CheckpointState | None
    notes: list[str] = field(default_factory=list)
    silent_s: float = 0.0
    """The time since the launcher has written this state."""

    def describe_progress(self) -> str:
        """Returns a line for the time in which the ranks have no statistics."""
        if not self.machines:
            return "waiting for the next start"
        steps = format_count(self.steps, "step")
        return f"{steps} taken, now on {format_count(self.machines, 'machine')}"

    def describe_safety(self) -> str:
        """Returns a line about the newest checkpoint, or "" if the launcher does not know it."""
        checkpoint = self.checkpoint
        if checkpoint is None:
            return "no complete checkpoint yet" if self.is_synced else ""
        line = f"newest checkpoint: step {checkpoint.steps:,}, "
        line += f"{format_duration(max(1.0, checkpoint.age_s))} old, "
        if checkpoint.machines <= 1:
            return line + "only on one machine"
        return line + f"on {checkpoint.machines} machines"


def write_job_state(folder: Path, state: JobState) -> None:
    """Replaces the state in the run folder `folder`. Raises OSError."""
    temporary = folder / f".{JOB_FILE}.{os.getpid()}.tmp"
    temporary.write_bytes(msgspec.json.encode(state))
    files.replace(temporary, folder / JOB_FILE)


def read_job_state(folder: Path) -> JobState | None:
    """Returns the state in a run folder with the ages of this moment, or None if it has none."""
    path = folder / JOB_FILE
    try:
        silent_s = max(0.0, time.time() - path.stat().st_mtime)
        state = msgspec.json.decode(path.read_bytes(), type=JobState)
    except (OSError, msgspec.DecodeError):
        return None
    checkpoint = state.checkpoint
    if checkpoint:
        checkpoint = replace(checkpoint, age_s=checkpoint.age_s + silent_s)
    return replace(state, checkpoint=checkpoint, silent_s=silent_s)
