"""The exceptions of lasgd, organized by cause, and helpers for their messages.

    LasgdError
    ├── ConfigurationError      an invalid option, folder, model or cluster description
    │   └── DataError           a dataset that cannot be used
    ├── DivergenceError         every rank holds NaN or Inf
    ├── PeerError               another rank was lost, timed out, or has a different configuration
    │   └── MalformedMessageError   another process has sent something that lasgd never sends
    └── InternalError           a bug in lasgd

Each message states what happened, where (rank and round), what was expected, and what to do.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Sequence

# An error about an unknown name lists all known names, or only a few if there are very many.
_MAX_LISTED_NAMES = 100
_EXAMPLE_NAMES = 5

# Control characters except tab and newline, Unicode's line separators and bidirectional overrides,
# and surrogates.
_CONTROL_CHARACTERS = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


class LasgdError(Exception):
    """The base class of all exceptions that lasgd raises."""


class ConfigurationError(LasgdError):
    """An option, the model or the environment is invalid.

    Usually raised before the first local step.
    """


class DataError(ConfigurationError):
    """A dataset's images or folders cannot be used."""


class DivergenceError(LasgdError):
    """Every rank holds NaN or Inf, so no mean is left to recover from."""


class PeerError(LasgdError):
    """Another rank was lost, timed out, or has a different model or configuration."""


class MalformedMessageError(PeerError):
    """Another process has sent something that this version of lasgd never sends.

    Repeating the request cannot help.
    """

    culprit: int | None = None
    """The rank that has sent the message, if a rank has."""


class InternalError(LasgdError):
    """An event occurred in a state that does not allow it.

    This is a bug in lasgd: please report it.
    """


def unknown_name_error(kind: str, name: object, known: Iterable[str]) -> ConfigurationError:
    """Returns the error for a `name` that is not in `known`. It suggests the closest match."""
    known = sorted(known)
    nearest = difflib.get_close_matches(str(name), known, n=1, cutoff=0.5)
    listed = known
    if len(known) > _MAX_LISTED_NAMES:
        listed = [*known[:_EXAMPLE_NAMES], f"and {len(known) - _EXAMPLE_NAMES:,} more"]
    message = f"{kind} {name!r} is not known. Known: {', '.join(listed)}."
    if nearest:
        message += f" Did you mean {nearest[0]!r}?"
    return ConfigurationError(message)


def format_error(error: BaseException) -> str:
    """Returns the type and the message of an exception on one line."""
    message = " ".join(str(error).split())
    if not message:
        return type(error).__name__
    return f"{type(error).__name__}: {message}"


def format_count(n: int, noun: str) -> str:
    """Returns a count followed by a singular or plural noun, such as "1 rank" or "1,024 ranks"."""
    if n == 1:
        return f"{n:,} {noun}"
    return f"{n:,} {noun}s"


def format_ranks(ranks: Sequence[int]) -> str:
    """Formats a list of ranks for a message: "rank 1", "ranks 1, 2" or "no ranks"."""
    if not ranks:
        return "no ranks"
    noun = "rank" if len(ranks) == 1 else "ranks"
    numbers = ", ".join(map(str, ranks))
    return f"{noun} {numbers}"


def escape_controls(text: str) -> str:
    """Replaces control characters, except newlines and tabs, with printable backslash escapes.

    Bidirectional overrides and the surrogates of undecodable file names are escaped too.
    """
    return _CONTROL_CHARACTERS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def format_bytes(n_bytes: float) -> str:
    """Formats an amount of memory in a unit that suits it.

    >>> format_bytes(1_234_567), format_bytes(4e9)
    ('1.2 MB', '4.0 GB')
    """
    return f"{n_bytes / 1e9:.1f} GB" if n_bytes >= 1e9 else f"{n_bytes / 1e6:.1f} MB"
