"""Lets a DDP program record its run in a folder that an earlier run has used."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.records.folder.lock import check_unused, lock_folder
from lasgd.records.folder.progress import read_state
from lasgd.records.folder.run_info import (
    JOB_FILE,
    PROGRESS_FILE,
    SETTINGS_FILE,
    STATE_FILE,
    check_format,
    has_checkpoint,
)
from lasgd.system import files


def open_for_job(folder: Path, continues: bool) -> None:
    """Prepares `folder` for one start of a job that may restart. Raises ConfigurationError.

    If the job `continues`, the records in the folder are those of its earlier starts.
    """
    if continues:
        check_format(folder)
        files.remove(folder / "run.json")  # of a command that has left the job
    else:
        set_aside_earlier_run(folder)
    if folder.exists() and not (folder / PROGRESS_FILE).exists():
        check_unused(folder)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / PROGRESS_FILE).touch()


def set_aside_earlier_run(folder: Path) -> None:
    """Moves the records of an earlier DDP run in `folder` to its subfolder earlier-N.

    Other files stay, because the program may keep its own there. Raises ConfigurationError if the
    folder is in use, or belongs to another kind of run.
    """
    if not os.path.exists(folder / PROGRESS_FILE):  # the first file that every run creates
        return
    check_format(folder)
    state = read_state(folder)
    is_of_attach = state is not None and "summary" not in state
    if is_of_attach or has_checkpoint(folder) or (folder / SETTINGS_FILE).exists():
        raise ConfigurationError(
            f"{folder} holds a run of lasgd train or lasgd.attach. Choose another folder"
        )

    subfolders = (folder / f"earlier-{number}" for number in itertools.count(1))
    target = next(path for path in subfolders if not os.path.exists(path))
    records = [folder / name for name in ("run.json", STATE_FILE, JOB_FILE, PROGRESS_FILE)]
    try:
        with lock_folder(folder):
            for path in filter(Path.exists, [*records, *folder.glob("tensorboard/events.*")]):
                moved = target / path.relative_to(folder)
                moved.parent.mkdir(parents=True, exist_ok=True)
                files.replace(path, moved)
            (folder / PROGRESS_FILE).touch()  # without it, this would not count as a run folder
    except OSError as error:
        raise ConfigurationError(
            f"the earlier run in {folder} cannot be moved to {target}: {error.strerror}"
        ) from error
