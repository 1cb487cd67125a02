"""Reopens the folder of a finished run for more training, and keeps its results in a subfolder."""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.file_utils import atomic_write
from lasgd.library.run_folder.progress import STATE_FILE
from lasgd.library.run_folder.records import has_checkpoint, read_run
from lasgd.library.system import files


def reopen_finished(out: Path) -> Path | None:
    """Makes a finished run resumable.

    Returns the subfolder with its model and results, or None if it is unfinished.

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
