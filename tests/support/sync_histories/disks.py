"""Ends a machine between two file operations, and loses what it has not synced."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

OPERATIONS = ("replace", "rename", "unlink", "rmdir", "mkdir", "utime")

_acting = threading.local()
_clock_s = itertools.count(10**9)


class Killed(BaseException):
    """Unwinds the code of a dead machine, whose `finally` blocks cannot change a file either."""


class Disk:
    """The folder of one machine. Names are journaled in order, but contents need an fsync."""

    def __init__(self, root: Path):
        self.root = root
        self.operations = 0
        self.remaining: float = math.inf
        """The number of file operations until the machine dies."""
        self._durable: dict[int, bytes] = {}  # by inode

    @property
    def is_dead(self) -> bool:
        return self.remaining < 0

    @contextlib.contextmanager
    def acting(self) -> Iterator[None]:
        """Counts the file operations of this thread within the block."""
        _acting.disk = self
        try:
            yield
        finally:
            _acting.disk = None

    def count(self) -> None:
        self.operations += 1
        self.remaining -= 1
        if self.is_dead:
            raise Killed

    def sync(self, descriptor: int) -> None:
        self.count()
        path = Path(f"/proc/self/fd/{descriptor}")
        if path.is_file():
            self._durable[os.fstat(descriptor).st_ino] = path.read_bytes()

    def write(self, path: Path, content: bytes, is_durable: bool, mode: str = "wb") -> None:
        """Writes like a program or a user, with a time that no other write has."""
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, mode) as file:
            file.write(content)
        time_s = next(_clock_s)
        os.utime(path, (time_s, time_s))
        if is_durable:
            self._durable[path.stat().st_ino] = path.read_bytes()

    def read_all(self) -> dict[str, bytes]:
        """Returns all files, also those of the store."""
        contents = {}
        for folder, _, names in os.walk(self.root):
            for name in names:
                with open(f"{folder}/{name}", "rb", buffering=0) as file:
                    contents[file.name.removeprefix(f"{self.root}/")] = file.read()
        return contents

    def lose_power(self, choices: random.Random) -> dict[str, bytes]:
        """Empties or zeroes each file that is not durable, and returns what they have held."""
        lost = {}
        for name, content in self.read_all().items():
            status = (self.root / name).stat()
            if content and self._durable.get(status.st_ino) != content:
                lost[name] = content
                (self.root / name).write_bytes(choices.choice([b"", bytes(len(content))]))
                os.utime(self.root / name, ns=(status.st_atime_ns, status.st_mtime_ns))
        return lost


@contextlib.contextmanager
def intercept_operations() -> Iterator[None]:
    """Lets the disks see the file operations of the threads that are acting for them."""

    def counted(original: Callable[..., Any]) -> Callable[..., Any]:
        def operation(*args: Any, **kwargs: Any) -> Any:
            if disk := getattr(_acting, "disk", None):
                disk.count()
            return original(*args, **kwargs)

        return operation

    operations = {name: counted(getattr(os, name)) for name in OPERATIONS}
    with mock.patch.multiple(os, fsync=lambda each: _acting.disk.sync(each), **operations):
        yield
