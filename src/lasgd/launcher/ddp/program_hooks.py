"""The hooks that `lasgd run` installs in each Python process of a DDP program.

Besides the replacements of `-m lasgd.ddp`, they replace `init_process_group`, `get_backend` and the
functions in network/backend/functions.py. They also check at the first optimizer step that
the program is distributed, and record an uncaught exception for the launcher. If the job may
restart, they show it the steps, the calls of `torch.save` and the processes that the rank starts.
With --sync, they install folder_access.py.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

from wrapt import register_post_import_hook

from lasgd.ddp import patching
from lasgd.errors import ConfigurationError, LasgdError, PeerError
from lasgd.launcher.ddp.folder_access import REMEDY, FolderAccess, locate
from lasgd.launcher.ddp.step_boundaries import StepBoundaries
from lasgd.launcher.processes.progress_file import ProgressFile, progress_path
from lasgd.launcher.processes.rank_main import ERROR_FILE, exit_immediately, record_error
from lasgd.network.backend.rank_environment import Launch
from lasgd.system.launcher_protocol import announce_process
from lasgd.system.replacements import EXCEPTIONS, PROCESS_GROUPS, SAVES

INITIALIZED_FILE = "initialized"
REFUSAL_FILE = "refusal"
"""The files in `Launch.folder` by which a rank informs its launcher. The first holds the seconds of
the process group's timeout."""
PUBLISHED_FILE = "published"
"""With `Launch.sync`, the launcher creates it before it starts the ranks."""
RANK_PID = "LASGD_RANK_PID"
"""The environment variable with the ID of the process that has called `init_process_group`. Child
processes inherit it."""

LOST_BY_GLOO = r"gloo.transport.*Connection (closed|reset) by peer"
"""Gloo raises a plain RuntimeError, which only its text distinguishes from the program's own."""

NESTED_LAUNCHER = (
    "the command starts or numbers its own ranks, but lasgd run does that too. Remove torchrun, or "
    "make the program one process that reads RANK and WORLD_SIZE (Accelerate: --num_processes 1)"
)
NOT_DISTRIBUTED = (
    "the program takes an optimizer step without distributed training, so every rank would train "
    "its own model. Switch on its DistributedDataParallel mode, or call lasgd.attach in its loop "
    "and use `lasgd run --elastic`"
)


def install() -> None:
    """Installs the exception hook, and the other hooks once PyTorch has been imported."""
    if launch := Launch.from_environment():
        EXCEPTIONS.wrap(
            sys, "excepthook", lambda own: functools.partial(_on_exception, launch, own)
        )
        register_post_import_hook(functools.partial(_ProgramHooks, launch), "torch")
        patching.install()


class _ProgramHooks:
    def __init__(self, launch: Launch, torch: Any):
        from torch.optim.optimizer import register_optimizer_step_pre_hook

        self._launch = launch
        self._torch = torch
        self._has_stepped = False
        self._boundaries: StepBoundaries | None = None
        self._access: FolderAccess | None = None
        self._backend: str | None = None  # which the program has asked for
        if os.environ.get("TORCHELASTIC_RUN_ID", launch.run_id) != launch.run_id:
            _refuse(launch, NESTED_LAUNCHER)
        register_optimizer_step_pre_hook(self._before_step)
        if progress_path(launch.folder, launch.rank).exists():
            register_optimizer_step_pre_hook(
                torch._disable_dynamo(functools.partial(self._count_step))
            )
            SAVES.wrap(torch, "save", self._wrap_save)
            SAVES.wrap(subprocess.Popen, "__init__", self._wrap_popen)
        if launch.sync:
            refuse = functools.partial(_refuse, launch)
            published_ns = Path(launch.folder, PUBLISHED_FILE).stat().st_ctime_ns
            self._access = FolderAccess(
                Path(launch.sync), published_ns, self._add_to_counter, refuse
            )
            self._access.install(torch)
        dist = torch.distributed
        if dist.is_available():
            self._original = dist.init_process_group
            replacement = functools.wraps(self._original)(functools.partial(self._initialize))
            PROCESS_GROUPS.assign(dist, "init_process_group", replacement)
            PROCESS_GROUPS.assign(dist.distributed_c10d, "init_process_group", replacement)
            PROCESS_GROUPS.assign(dist, "get_backend", self._get_backend)
            if launch.relay:
                from lasgd.network.backend import functions

                functions.install()

    def _get_backend(self, group: Any = None) -> Any:
        """Calls lasgd's backend by the name of the one that it replaces, which programs check."""
        dist = self._torch.distributed
        backend = dist.distributed_c10d.get_backend(group)
        if backend != "lasgd":
            return backend
        # PyTorch itself calls this function, and would fail to find an NCCL that it lacks.
        if not (dist.is_nccl_available() and self._torch.cuda.is_available()):
            return dist.Backend.GLOO
        return dist.Backend(self._backend or "nccl")

    def _initialize(self, *args: Any, **kwargs: Any) -> None:
        launch = self._launch
        dist = self._torch.distributed
        arguments = inspect.signature(self._original).bind(*args, **kwargs).arguments
        place = {"rank": launch.rank, "world_size": len(launch.hosts)}
        for name, expected in place.items():
            given = arguments.get(name, -1)
            if given == -1:
                given = int(os.environ.get(name.upper(), expected))
            if given != expected:
                _refuse(launch, NESTED_LAUNCHER)
        os.environ[RANK_PID] = str(os.getpid())
        timeout = arguments.get("timeout") or dist.default_pg_timeout
        self._publish_timeout(timeout)
        announce_process()
        if not launch.relay or dist.is_initialized():  # PyTorch refuses a second call
            self._original(**arguments)
            return

        from lasgd.network.backend.functions import BACKEND
        from lasgd.network.backend.initialization import GroupFactory

        self._backend = arguments.get("backend")
        factory = GroupFactory(launch, self._backend, timeout)
        self._original(BACKEND, store=factory.store, timeout=timeout, **place)
        factory.bind_default_group(arguments.get("device_id"), self._publish_timeout)

    def _publish_timeout(self, timeout: timedelta) -> None:
        """Tells the launcher how long it should wait for a machine that does not respond."""
        Path(self._launch.folder, INITIALIZED_FILE).write_bytes(b"%f" % timeout.total_seconds())

    def _before_step(self, *_: Any) -> None:
        if self._has_stepped:
            return
        self._has_stepped = True
        if len(self._launch.hosts) == 1:
            announce_process()
        elif RANK_PID not in os.environ:
            _refuse(self._launch, NOT_DISTRIBUTED)

    def _count_step(self, optimizer: Any, *_: Any) -> None:
        launch = self._launch
        if RANK_PID in os.environ and not _is_rank():  # a process that the rank has started
            return
        if self._boundaries is None:
            file = ProgressFile(progress_path(launch.folder, launch.rank))
            self._boundaries = StepBoundaries(file, len(launch.hosts))
        position = self._boundaries.before_step(optimizer)
        if self._access:
            self._access.note_step(position)

    def _add_to_counter(self, key: str, amount: int) -> int:
        """Raises ValueError while there is no process group."""
        return self._torch.distributed.distributed_c10d._get_default_store().add(key, amount)

    def _wrap_popen(self, original: Any) -> Any:
        @functools.wraps(original)
        def initialize(process: subprocess.Popen, *args: Any, **kwargs: Any) -> None:
            original(process, *args, **kwargs)
            if self._boundaries:
                self._boundaries.background.processes[process] = time.perf_counter()

        return initialize

    def _wrap_save(self, original: Any) -> Any:
        @functools.wraps(original)
        def save(*args: Any, **kwargs: Any) -> Any:
            if self._boundaries:
                self._boundaries.add_save()
            return original(*args, **kwargs)

        return save


def _is_rank() -> bool:
    return os.environ.get(RANK_PID) == str(os.getpid())


def _on_exception(launch: Launch, previous: Any, kind: type, error: Any, traceback: Any) -> None:
    if isinstance(error, ConfigurationError):
        _refuse(launch, str(error))
    if _is_rank() and re.search(LOST_BY_GLOO, str(error)):
        from lasgd.ddp.wrappers.registration import read_failure

        # This rank may exit before the one that has caused it, and must not be taken for the cause.
        error = PeerError(read_failure() or f"Gloo has lost another rank: {error}")
    is_missing = launch.sync and isinstance(error, FileNotFoundError)
    # Lightning has the path only in its message.
    if is_missing and (locate(Path(launch.sync), error.filename) or launch.sync in str(error)):
        hint = f"{error}. If another machine has written it: {REMEDY}"
        error = FileNotFoundError(hint).with_traceback(traceback)
    # A parent, such as `accelerate launch`, only raises that its child has failed.
    if _is_rank() or not os.path.exists(os.environ.get(ERROR_FILE, "")):
        record_error(error)
    if not isinstance(error, LasgdError | KeyboardInterrupt):  # which the launcher prints
        previous(kind, error, traceback)


def _refuse(launch: Launch, message: str) -> NoReturn:
    """Makes the launcher end the run, and exits. An exception could be caught by the program."""
    os.environ[ERROR_FILE] = str(Path(launch.folder, REFUSAL_FILE))
    record_error(ConfigurationError(message))
    # The launcher usually ends this process first, so that its parent prints no traceback.
    time.sleep(1.0)
    exit_immediately(2)
