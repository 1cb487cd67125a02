"""Runs inside a rank: notices where a program relies on a folder that all machines share.

With --sync, the machines get each other's files only between two starts. A scan of the folder
cannot see the two things for which that matters:

- A rank renames a folder into which the ranks of other machines have written too.
- A rank loads a file that another machine lacks, or has from an earlier start.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from wrapt import register_post_import_hook

from lasgd.errors import LasgdError
from lasgd.launcher.sync.listings import RENAMES_FILE, STORE_NAME, read_stat
from lasgd.system.replacements import FOLDER_ACCESS
from lasgd.system.threads import TrainingThread

REMEDY = (
    "--sync copies files only between two starts. Let each machine write that file (Transformers: "
    "save_on_each_node=True), or read it on the rank that has written it and broadcast it"
)

_LACKS, _LOADS = 1, 2**24
"""What a rank adds to the counter of a path. The sum shows whether both have happened."""


class FolderAccess:
    """Follows the calls of one process that concern the folder `root`."""

    def __init__(
        self,
        root: Path,
        published_ns: int,
        add: Callable[[str, int], int],
        refuse: Callable[[str], None],
    ):
        """Files that have changed after `published_ns` belong to this start.

        `add` increases a counter that all ranks share, and returns the sum.
        """
        self._root = root
        self._add = add
        self._refuse = refuse
        self._thread: TrainingThread | None = None  # until the first step
        self._position = 0
        self._lacked: dict[str, int] = {}  # the latest position at which a path was missing or old
        self._published_ns = published_ns

    def install(self, torch: Any) -> None:
        """Wraps the functions that rename folders, look for files and load tensors."""
        self._observe(os, "rename", self.note_rename)
        self._observe(os, "replace", self.note_rename)
        self._observe(os.path, "exists", self.note_lookup)
        self._observe(os.path, "isfile", self.note_lookup)
        self._observe(Path, "exists", self.note_lookup)
        self._observe(Path, "is_file", self.note_lookup)
        self._observe(torch, "load", self.note_load)
        register_post_import_hook(
            lambda module: self._observe(module, "load_file", self.note_load), "safetensors.torch"
        )

    def note_step(self, position: int) -> None:
        """The training thread calls it at each step."""
        self._position = position
        self._thread = TrainingThread()

    def note_rename(self, _: None, source: object = None, target: object = None, *__: Any) -> None:
        """Tells the launcher about a renamed folder."""
        old, new = locate(self._root, source), locate(self._root, target)
        if old and new and old != new and (self._root / new).is_dir():
            store = self._root / STORE_NAME
            store.mkdir(mode=0o700, exist_ok=True)
            with open(store / RENAMES_FILE, "a", encoding="utf-8") as journal:
                journal.write(f"{old}\t{new}\n")

    def note_lookup(self, exists: bool, path: object = None, *_: Any) -> None:
        """A missing file alone proves nothing: many programs only use the answer of rank 0."""
        if not exists and (relative := self._locate_in_training(path)):
            self._note_lack(relative)

    def note_load(self, _: object, path: object = None, *__: Any) -> None:
        """Stops the job if a rank has not got the file that this one has loaded, or vice versa."""
        if not (relative := self._locate_in_training(path)):
            return
        status = read_stat(self._root / relative)
        if status and max(status.changed_ns, status.modified_ns) <= self._published_ns:
            self._note_lack(relative)
        elif self._lacked.get(relative) != self._position:  # then all ranks have lacked it before
            self._compare(relative, _LOADS)

    def _observe(self, owner: Any, name: str, observer: Callable[..., None]) -> None:
        """Calls `observer` after each call of a function, with its result and its arguments."""
        original = getattr(owner, name)

        @functools.wraps(original)
        def observed(*args: Any, **kwargs: Any) -> Any:
            try:
                result = original(*args, **kwargs)
            except FileNotFoundError:  # which the program may catch
                _notify(self.note_lookup, False, *args, *kwargs.values())
                raise
            _notify(observer, result, *args, *kwargs.values())
            return result

        if isinstance(owner, ModuleType):
            observed.__module__ = owner.__name__  # where pickle looks for it
        FOLDER_ACCESS.assign(owner, name, observed)

    def _locate_in_training(self, path: object) -> str | None:
        return locate(self._root, path) if self._thread and self._thread.is_calling else None

    def _note_lack(self, path: str) -> None:
        # A program that looks for a file in every step must not wait for the network each time.
        is_repeated = self._lacked.get(path, -1) >= self._position - 1
        self._lacked[path] = self._position
        if not is_repeated:
            self._compare(path, _LACKS)

    def _compare(self, path: str, event: int) -> None:
        """Whichever rank comes second finds the conflict, before it goes on with its result."""
        loads, lacks = divmod(self._add(f"lasgd/files/{self._position}/{path}", event), _LOADS)
        if loads and lacks:
            self._refuse(
                f"the program has loaded {self._root / path} on the machine that has written it, "
                f"but another machine has not found that file, or an older one. {REMEDY}"
            )


def locate(root: Path, path: object) -> str | None:
    """Returns a path, or that of an open file, relative to `root` if it lies inside."""
    if not isinstance(path, str | os.PathLike):
        path = getattr(path, "name", None)
    if not isinstance(path, str | os.PathLike):
        return None
    resolved = Path(os.path.realpath(os.fsdecode(path)))
    if root not in resolved.parents or not str(resolved).isprintable():
        return None
    return resolved.relative_to(root).as_posix()


def _notify(observer: Callable[..., None], *arguments: object) -> None:
    # The program's call must not fail because a path is invalid, or the process group has ended.
    with contextlib.suppress(OSError, ValueError, RuntimeError, LasgdError):
        observer(*arguments)
