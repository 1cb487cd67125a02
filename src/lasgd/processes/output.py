"""Standard output that may be closed during a run without ending it: `lasgd train | head`, or a log on a full disk."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from typing import Any, TextIO

from lasgd.errors import LasgdError


class FailSafeStream:
    """A text stream that never fails: after the first error of the system it drops what is written to it.

    Everything else is as in the stream that it wraps.
    """

    def __init__(self, stream: TextIO):
        self._stream = stream
        self.lost: str | None = None
        """The reason why the stream cannot be written any more; None if it can."""

    def write(self, text: str) -> int:
        """Writes `text`, or drops it if the system does not take it."""
        try:
            return self._stream.write(text)
        except OSError as error:
            self._lose(error)
            return len(text)

    def flush(self) -> None:
        """Writes what the stream has buffered, or drops it if the system does not take it."""
        try:
            self._stream.flush()
        except OSError as error:
            self._lose(error)

    def _lose(self, error: OSError) -> None:
        self.lost = self.lost or error.strerror or str(error)
        # Python flushes the stream at exit. If that failed, the exit code would be 120.
        with contextlib.suppress(OSError, ValueError):
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def fail_safe_output() -> Iterator[FailSafeStream | None]:
    """Within the block, errors of `sys.stdout` and `sys.stderr` do not end the process.

    Yields the new `sys.stdout`; None if this process was started without standard output.
    """
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (_lasting(stream) for stream in before)
    try:
        yield sys.stdout
    finally:
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
        sys.stdout, sys.stderr = before


def _lasting(stream: TextIO | None) -> Any:
    return stream if stream is None or isinstance(stream, FailSafeStream) else FailSafeStream(stream)


def print_line(line: str) -> None:
    """Prints a line, made `escape_controls`.

    Raises BrokenPipeError if nobody reads standard output, and LasgdError if it cannot be written.
    """
    try:
        print(escape_controls(line), flush=True)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise LasgdError(f"standard output cannot be written: {error.strerror or error}") from error


_OBEYED = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_controls(text: str) -> str:
    r"""The text with control characters written out, such as \x1b. Line ends and tabs stay as they are.

    The same goes for characters that turn the direction of writing around, and for bytes of a name that are no text,
    which could not be printed at all.
    """
    return _OBEYED.sub(lambda found: found[0].encode("unicode_escape").decode(), text)
