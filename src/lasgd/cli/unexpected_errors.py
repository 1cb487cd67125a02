"""Unexpected errors: the message that the user sees, and the file that keeps the traceback."""

from __future__ import annotations

import contextlib
import tempfile
import traceback
from collections.abc import Iterator
from pathlib import Path

from lasgd.errors import LasgdError


@contextlib.contextmanager
def report_unexpected_errors(out: Path) -> Iterator[None]:
    """Turns an unexpected error into a LasgdError that says where its traceback is."""
    try:
        yield
    except LasgdError:
        raise
    except Exception as error:
        path = keep_traceback(error, out / "logs")
        raise LasgdError(surprise(error, path)) from error


def keep_traceback(error: BaseException, *folders: Path) -> Path | None:
    """Writes the traceback to a new file in the first of `folders` that can be written to, or among temporary files.

    Returns the file's path, or None if nothing could be written.
    """
    for where in (*folders, Path(tempfile.gettempdir())):
        with contextlib.suppress(OSError):
            handle, name = tempfile.mkstemp(prefix="lasgd-traceback-", suffix=".log", dir=where, text=True)
            with open(handle, "w", encoding="utf-8") as file:
                file.writelines(traceback.format_exception(error))
            return Path(name)
    return None


def surprise(error: BaseException, path: Path | None) -> str:
    """The message for an exception that lasgd does not raise on purpose, with the `path` of its traceback."""
    if isinstance(error, OSError):  # a full disk or a limit, which is no bug
        return f"the system refused: {error}." + ("" if path is None else f" Details in {path}")
    where = "" if path is None else f" Please report it with the traceback in {path}"
    return f"unexpected {type(error).__name__}: {error}. This is a bug, in lasgd or in a model it was given.{where}"
