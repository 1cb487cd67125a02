"""The encoding of a command's output, and the quoting of commands that the user is to paste."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import re
import shlex
import signal
import sys
from collections.abc import Iterable, Iterator
from typing import TextIO

from lasgd.system import host

_PLAIN_WORD = re.compile(r"[\w+=:./-][\w@+=:,./-]*")
"""A word that sh, cmd.exe and PowerShell all leave as it is."""
_SPECIAL_IN_DOUBLE_QUOTES = re.compile(r'["$`!%\n]|\\\\|\\$')
"""The characters that sh, cmd.exe or PowerShell interpret between double quotes."""


def quote_command(words: Iterable[str]) -> str:
    """Returns a command line that sh, cmd.exe and PowerShell all split into `words`.

    The user may paste the command on another system. A rare word has no quoting that works in all
    three shells. Such a word is quoted for sh, or on Windows for PowerShell.
    """
    return " ".join(map(_quote, words))


def _quote(word: str) -> str:
    if _PLAIN_WORD.fullmatch(word):
        return word
    if not _SPECIAL_IN_DOUBLE_QUOTES.search(word):
        return f'"{word}"'
    if host.IS_WINDOWS:
        return "'" + word.replace("'", "''") + "'"
    return shlex.quote(word)


def portable_path(word: str) -> str:
    """Returns `word` with forward slashes, which every system accepts, if it is a relative path."""
    if os.path.exists(word) and not os.path.isabs(word):
        return word.replace(os.sep, "/")
    return word


def use_utf8_output() -> None:
    """Makes redirected output UTF-8 on Windows, whose default cannot encode most characters."""
    if not host.IS_WINDOWS or os.environ.get("PYTHONIOENCODING"):
        return
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def line_break(stream: TextIO) -> str:
    """Returns text that begins a new line on a terminal, unless the current line is empty."""
    with contextlib.suppress(AttributeError, OSError, ValueError):
        if not hasattr(stream, "rich_proxied_file"):  # Rich itself keeps lines above its display
            # A line of spaces wraps only if it does not begin in the first column.
            return " " * os.get_terminal_size(stream.fileno()).columns + "\r"
    return ""


def read_input() -> Iterator[bytes]:
    """Yields the standard input as it arrives. Stops if the command runs in the background."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN})  # it would suspend the command
    with contextlib.suppress(OSError):
        while content := os.read(0, 4096):
            yield content


def is_broken_pipe(error: OSError) -> bool:
    """Returns whether a write has failed because the reader has gone. Windows reports EINVAL."""
    return error.errno == errno.EPIPE or (host.IS_WINDOWS and error.errno == errno.EINVAL)
