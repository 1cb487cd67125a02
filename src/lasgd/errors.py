"""Every error that lasgd raises on purpose, sorted by who can fix the cause.

    LasgdError
    ├── ConfigurationError      you, before the run: an option, a folder, a model, a condition
    │   └── DataError           you: images that cannot be used
    ├── DivergenceError         you, during the run: every rank holds NaN or Inf
    ├── PeerError               another rank: it is lost or late, or it disagrees
    └── ProtocolError           the authors of lasgd: it is a bug

A message says what happened, where (rank, round), what was expected and what to do.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Sequence


class LasgdError(Exception):
    """The base class: catching it catches all of lasgd's own errors."""


class ConfigurationError(LasgdError):
    """Something in the set-up cannot work. Raised before the first local step."""


class DataError(ConfigurationError):
    """Images or their folders cannot be used."""


class DivergenceError(LasgdError):
    """Every rank holds NaN or Inf, so no mean is left to recover from."""


class PeerError(LasgdError):
    """Another rank is lost, late, or disagrees."""

    unreachable_ranks: tuple[int, ...] = ()
    """The ranks to which no connection could be made, if that is why."""


class ProtocolError(LasgdError):
    """An event came in a state that does not allow it. This is a bug in lasgd: please report it."""


def unknown(kind: str, name: object, known: Iterable[str], error: type[LasgdError] = ConfigurationError) -> LasgdError:
    """Returns (does not raise) the error for a `name` that is not among `known`. It suggests the nearest known name."""
    known = sorted(known)
    nearest = difflib.get_close_matches(str(name), known, n=1, cutoff=0.5)
    hint = f" Did you mean {nearest[0]!r}?" if nearest else ""
    return error(f"{kind} {name!r} is not known. Known: {', '.join(known)}.{hint}")


def counted(n: int, word: str) -> str:
    """A number with its noun: `1 rank`, `1,024 ranks`."""
    return f"{n:,} {word}{'' if n == 1 else 's'}"


def format_ranks(ranks: Sequence[int]) -> str:
    """`rank 1`, `ranks 1, 2` or `nobody`."""
    if not ranks:
        return "nobody"
    return ("rank " if len(ranks) == 1 else "ranks ") + ", ".join(map(str, ranks))
