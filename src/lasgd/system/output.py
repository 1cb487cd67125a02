"""Prints text with control characters escaped, and keeps a run alive if its output fails.

The output fails, for example, in `lasgd train | head`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any, TextIO

from lasgd.errors import LasgdError, escape_controls
from lasgd.system.terminal import is_broken_pipe, line_break


class FailSafeStream:
    """Wraps a text stream and discards all output after the first OSError instead of raising it."""

    def __init__(self, stream: TextIO):
        self._stream = stream
        self.lost: str | None = None
        """The error message of the first failed write, or None if all writes have succeeded."""

    def write(self, text: str) -> int:
        """Writes `text`, or discards it if the underlying stream fails."""
        try:
            return self._stream.write(text)
        except OSError as error:
            self._discard_output(error)
            return len(text)

    def flush(self) -> None:
        """Flushes buffered text, or discards it if the underlying stream fails."""
        try:
            self._stream.flush()
        except OSError as error:
            self._discard_output(error)

    def _discard_output(self, error: OSError) -> None:
        reason = "Broken pipe" if is_broken_pipe(error) else error.strerror or str(error)
        self.lost = self.lost or reason
        # Python flushes the stream at exit. If that failed, the exit code would be 120.
        with contextlib.suppress(OSError, ValueError):
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, self._stream.fileno())
            os.close(devnull)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def fail_safe_output() -> Iterator[FailSafeStream | None]:
    """Suppresses write errors on `sys.stdout` and `sys.stderr` within the block.

    Yields the wrapped `sys.stdout`, or None if the process has no standard output.
    """
    original = sys.stdout, sys.stderr
    sys.stdout = _wrap(sys.stdout)
    sys.stderr = _wrap(sys.stderr)
    try:
        yield sys.stdout
    finally:
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
        sys.stdout, sys.stderr = original


def _wrap(stream: TextIO | None) -> Any:
    if stream is None or isinstance(stream, FailSafeStream):
        return stream
    return FailSafeStream(stream)


def print_line(line: str) -> None:
    """Prints and flushes a line, with control characters escaped.

    Raises BrokenPipeError if the reader has closed the pipe, and LasgdError for other write errors.
    """
    try:
        print(escape_controls(line), flush=True)
    except OSError as error:
        if is_broken_pipe(error):
            raise BrokenPipeError(*error.args) from error
        raise LasgdError(f"standard output cannot be written: {error.strerror or error}") from error


def print_error(line: str) -> None:
    """Prints a line to standard error, with control characters escaped."""
    print(escape_controls(line), file=sys.stderr)


def report(message: str, prefix: str = "lasgd:") -> None:
    """Prints one line to the standard error stream, without garbling a progress bar.

    It does not use `logging`, which many trainers redirect, or silence on all but one rank.
    """
    tqdm = sys.modules.get("tqdm")
    # This removes tqdm's bars, and draws them again. A blocked thread may hold their lock.
    with tqdm.tqdm.external_write_mode(sys.stderr, nolock=True) if tqdm else nullcontext():
        sys.stderr.write(f"{line_break(sys.stderr)}{prefix} {escape_controls(message)}\n")
        sys.stderr.flush()


def format_duration(seconds: float) -> str:
    """Formats a duration in a unit that suits it.

    >>> format_duration(0.0421), format_duration(12.34), format_duration(960), format_duration(7e3)
    ('42.1 ms', '12.3 s', '16.0 min', '1.9 h')
    """
    if seconds >= 100 * 60:
        return f"{seconds / 3600:.1f} h"
    if seconds >= 100:
        return f"{seconds / 60:.1f} min"
    return f"{1000 * seconds:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"


QUIET = "LASGD_QUIET"
"""The environment variable that `lasgd run` sets without --verbose."""


def detail_level() -> int:
    """Returns the logging level of technical details, which `lasgd run` hides by default."""
    return logging.INFO if os.environ.get(QUIET) else logging.WARNING
