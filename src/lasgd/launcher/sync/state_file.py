"""The file in which a store describes itself, and the migration from its earlier format."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

import msgspec
from msgspec import Struct

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.commits import Commit, Manifest, Version
from lasgd.launcher.sync.listings import Digest, Entry, Listing, Stat, pack
from lasgd.launcher.sync.objects import ObjectStore
from lasgd.system import files

FORMAT_VERSION = 2
STATE_FILE = "state.msgpack"


class KnownFile(NamedTuple):
    """A file that need not be read again while it has this `Stat`."""

    stat: Stat
    entry: Entry


class _Header(Struct):
    format_version: int = FORMAT_VERSION


class State(_Header):
    """The default describes a folder that --sync has never used."""

    commits: list[Commit] = []
    """The versions of which this machine has all or some objects."""
    known: dict[str, KnownFile] = {}
    left: dict[str, Stat] | None = {}
    """The folder as the previous command has left it. None while a command uses the folder, and
    after it was killed."""
    published: Version | None = None
    """The version that the folder has been made equal to last."""


class _StateOfFormat1(Struct):
    versions: list[tuple[tuple[str, int, int], Digest, int]]
    known: dict[str, tuple[Stat, Entry, object]]
    left: dict[str, Stat] | None


def read_state(store: ObjectStore) -> State:
    """Raises ConfigurationError and OSError."""
    path = store.folder / STATE_FILE
    try:
        content = path.read_bytes()
        format_version = msgspec.msgpack.decode(content, type=_Header).format_version
        if format_version > FORMAT_VERSION:
            raise ConfigurationError(f"a newer lasgd has written {path}. Upgrade lasgd")
        if format_version == 1:
            return _migrate(msgspec.msgpack.decode(content, type=_StateOfFormat1), store)
        return msgspec.msgpack.decode(content, type=State)
    except FileNotFoundError:
        return State()
    except msgspec.DecodeError:
        raise ConfigurationError(
            f"{path} is damaged. Delete it to take the files of {store.root} as they are"
        ) from None


def _migrate(old: _StateOfFormat1, store: ObjectStore) -> State:
    state = State(left=old.left)
    state.known = {path: KnownFile(stat, entry) for path, (stat, entry, _) in old.known.items()}
    for _, digest, _ in sorted(old.versions):
        with contextlib.suppress(FileNotFoundError):
            listing = msgspec.msgpack.decode(store.read(digest), type=Listing)
            # Format 1 has not counted the steps of a history. Its counts of starts say nothing
            # about the training, so the version with the latest file comes first.
            depth = max((entry.modified_ns for entry in listing.values()), default=0)
            state.commits.append(Commit.create(0, depth, Manifest(listing)))
            state.published = state.commits[-1].version
    return state


def write_state(store: ObjectStore, state: State) -> None:
    """Returns once the state is durable. Raises OSError."""
    with files.atomic_write(store.folder / STATE_FILE) as temporary:
        temporary.write_bytes(pack(state))
