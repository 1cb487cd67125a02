"""Keeps the program of a further GPU from changing the files of the machine's first program.

Both run in the same directory, and read the same files. What this process writes through Python,
`torch.save` or safetensors goes to the same path below a private folder, and it finds the file
there afterwards. Caches stay shared, because their libraries lock them.
"""

from __future__ import annotations

import builtins
import functools
import io
import os
import shutil
import tempfile
from collections.abc import Callable
from typing import Any

from lasgd.library.system.files import shared_folders

_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR

PathMap = Callable[[Any], Any]


class _Overlay:
    """Maps the program's paths to the files that it should get."""

    def __init__(self, folder: str):
        self._folder = folder
        caches = [os.environ.get(name) for name in ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME")]
        shared = [folder, os.path.expanduser("~/.cache"), *shared_folders(), *filter(None, caches)]
        self._shared = tuple(os.path.join(os.path.abspath(path), "") for path in shared)

    def private(self, path: Any) -> Any:
        """Returns the private counterpart of `path`, or `path` itself if it has none."""
        if not isinstance(path, str | bytes | os.PathLike):  # a file descriptor or a file object
            return path
        absolute = os.path.abspath(os.fsdecode(path))
        if os.path.join(absolute, "").startswith(self._shared):
            return path
        drive, rest = os.path.splitdrive(absolute)
        return os.path.join(self._folder, drive.strip(":\\"), rest.lstrip(os.sep))

    def to_read(self, path: Any) -> Any:
        """Returns the private file if there is one. For a folder, the shared one comes first."""
        private = self.private(path)
        if private is path or not os.path.lexists(private):
            return path
        if os.path.isdir(private) and os.access(path, os.F_OK):
            return path
        return private

    def to_write(self, path: Any) -> Any:
        """Returns the private path, and creates its parents."""
        private = self.private(path)
        if private is not path:
            os.makedirs(os.path.dirname(private), exist_ok=True)
        return private

    def to_modify(self, path: Any) -> Any:
        """Like `to_write`, but first copies the shared file, or creates the folder."""
        private = self.to_write(path)
        if private is not path and not os.path.lexists(private):
            if os.path.isfile(path):
                shutil.copyfile(path, private)
            elif os.path.isdir(path):
                os.makedirs(private)
        return private


def redirect_writes(
    folder: str, after_import: Callable[[str, Callable[[Any], None]], None]
) -> None:
    """Replaces Python's file functions in this process. Call it before the program starts."""
    overlay = _Overlay(folder)
    tempfile.tempdir = folder  # sockets and compilers need the paths that they are given
    original_open = io.open
    original_os_open = os.open

    def open_file(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode or "x" in mode:
            file = overlay.to_write(file)
        elif "a" in mode or "+" in mode:
            file = overlay.to_modify(file)
        else:
            file = overlay.to_read(file)
        return original_open(file, mode, *args, **kwargs)

    def open_descriptor(path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if kwargs.get("dir_fd") is None:
            path = overlay.to_modify(path) if flags & _WRITING_FLAGS else overlay.to_read(path)
        return original_os_open(path, flags, *args, **kwargs)

    builtins.open = io.open = open_file
    os.open = open_descriptor
    for name in ("stat", "lstat", "listdir", "scandir"):
        _map_paths(os, name, path=overlay.to_read)
    for name in ("remove", "unlink", "rmdir", "chmod", "utime", "truncate"):
        _map_paths(os, name, path=overlay.to_modify)
    for name in ("rename", "replace", "link"):
        _map_paths(os, name, src=overlay.to_modify, dst=overlay.to_write)
    _map_paths(os, "symlink", src=os.fspath, dst=overlay.to_write)
    _map_paths(os, "mkdir", path=overlay.to_write)
    _map_paths(shutil, "rmtree", path=overlay.to_modify)

    # These two open their files in native code.
    def redirect_safetensors(module: Any) -> None:
        _map_paths(module, "serialize_file", tensor_dict=_same, filename=overlay.to_write)

    after_import("torch", lambda torch: _map_paths(torch, "save", obj=_same, f=overlay.to_write))
    after_import("safetensors", redirect_safetensors)


def _same(value: Any) -> Any:
    return value


def _map_paths(module: Any, name: str, **maps: PathMap) -> None:
    """Replaces a function by one that applies `maps` to its first arguments, in their order."""
    original = getattr(module, name)

    @functools.wraps(original)
    def redirected(*args: Any, **kwargs: Any) -> Any:
        if any(key.endswith("dir_fd") and value is not None for key, value in kwargs.items()):
            return original(*args, **kwargs)  # the folder was opened through these functions
        mapped = [apply(value) for apply, value in zip(maps.values(), args, strict=False)]
        for key in maps.keys() & kwargs.keys():
            kwargs[key] = maps[key](kwargs[key])
        return original(*mapped, *args[len(mapped) :], **kwargs)

    setattr(module, name, redirected)
