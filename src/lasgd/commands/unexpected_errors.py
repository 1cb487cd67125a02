"""Reports unexpected exceptions as a short message, and saves their traceback to a file."""

from __future__ import annotations

import contextlib
import tempfile
import traceback
from collections.abc import Iterator
from pathlib import Path

from lasgd.errors import LasgdError


@contextlib.contextmanager
def report_unexpected_errors(out: Path) -> Iterator[None]:
    """Converts an unexpected exception to LasgdError, and saves its traceback in `out`/logs."""
    try:
        yield
    except LasgdError:
        raise
    except Exception as error:
        raise LasgdError(describe_unexpected_error(error, out / "logs")) from error


def describe_unexpected_error(error: BaseException, log_folder: Path | None = None) -> str:
    """Saves the traceback of `error` and returns a message that names the file.

    The file is in `log_folder` if that is writable, and otherwise in the temporary directory.
    """
    message = (
        f"unexpected {type(error).__name__}: {error}. This is a bug in lasgd or in the model; "
        "please report it."
    )
    if isinstance(error, OSError):  # such as a full disk or a resource limit
        message = f"operating system error: {error}."
    for folder in (log_folder, None):
        with contextlib.suppress(OSError):
            descriptor, path = tempfile.mkstemp(
                prefix="lasgd-traceback-", suffix=".log", dir=folder
            )
            with open(descriptor, "w", encoding="utf-8", errors="backslashreplace") as file:
                file.writelines(traceback.format_exception(error))
            return f"{message} The traceback is in {path}"
    return message
