"""Runs inside a rank: shows its progress to the launcher, and stops it at an agreed step."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import threading
import time
import traceback
import weakref
from collections.abc import MutableMapping
from types import FrameType
from typing import Any

from lasgd.launcher.processes.progress_file import HOLD, ProgressFile
from lasgd.system.signals import send_signal
from lasgd.system.threads import read_other_frames

MAX_HOLD_S = 5.0
"""How long a rank waits for the machines to agree on the step at which all ranks stop."""
HOLD_INTERVAL_S = 0.005
MAX_SAVE_S = 30.0
"""A process that runs for longer is a service, and only its open files show that it is saving."""

_WAITING_MODULES = ("threading", "selectors", "multiprocessing.connection")


class StepBoundaries:
    """Counts the steps of all optimizers. Only the training thread calls `before_step`."""

    def __init__(self, file: ProgressFile, world_size: int):
        self._file = file
        self._world_size = world_size
        # A command may train in successive processes.
        self._earlier = self._progress = file.read_progress()
        self._steps = 0
        self._stepped: set[int] = set()  # the optimizers of the current step
        self.background = BackgroundWork()
        self._has_held = self._has_stopped = False

    def before_step(self, optimizer: Any) -> int:
        """Shows and returns the new position, and follows a request to stop."""
        if id(optimizer) in self._stepped or not self._stepped:
            self._stepped.clear()
            self._steps += 1
        self._stepped.add(id(optimizer))

        # A GradScaler may skip a step on one rank only, but all ranks have the same passes.
        position = self._earlier.position + max(self._steps, _count_passes())
        position = max(position, self._progress.position)  # a new process group has no passes
        progress = self._progress._replace(
            position=position, steps=self._earlier.steps + self._steps, pid=os.getpid()
        )
        if not self.background.is_active():
            progress = progress._replace(settled=position)
        if self._steps == 1:
            share = _count_parameters(optimizer) // self._world_size
            progress = progress._replace(parameters=progress.parameters + share)
        self._progress = progress
        self._file.write_progress(progress)
        if not self._has_stopped and self._file.read_request().signum:
            self._follow_request()
        return position

    def add_save(self) -> None:
        """Notes that the program saves something. Any thread may call it."""
        self._file.write_saved(self._progress.position)

    def _follow_request(self) -> None:
        # 1. The launcher writes HOLD, and then reads the position. A rank writes its position, and
        #    then reads the request. So no rank gets further than one step past what has been read.
        # 2. All ranks stop at their first step after the largest position of all machines.
        deadline_s = time.perf_counter() + (0.0 if self._has_held else MAX_HOLD_S)
        self._has_held = True
        while self._file.read_request().position == HOLD and time.perf_counter() < deadline_s:
            time.sleep(HOLD_INTERVAL_S)
        request = self._file.read_request()
        if request.signum and HOLD < request.position < self._progress.position:
            self._has_stopped = True
            # With background work, the value is negative, because its files may stay incomplete.
            sign = 1 if self._progress.settled == self._progress.position else -1
            self._progress = self._progress._replace(stopped=sign * self._progress.position)
            self._file.write_progress(self._progress)
            send_signal(os.getpid(), request.signum)


class BackgroundWork:
    """Tells whether another thread or process of this rank may be in the middle of a save.

    It cannot know what they do, so all that is not known to rest is at work. A wrong "yes" only
    delays the copy of a checkpoint.
    """

    def __init__(self) -> None:
        self.processes: dict[subprocess.Popen, float] = {}
        """The processes that the rank has started after its first step, with their start times."""
        self._services: set[object] | None = None  # the processes that are older than that step
        # Where each thread was first seen waiting. One that polls is saving when it is elsewhere.
        self._homes: MutableMapping[threading.Thread, object] = weakref.WeakKeyDictionary()

    def is_active(self) -> bool:
        """Returns whether any work is in progress that has begun after the first call."""
        # The workers of a DataLoader are daemons.
        children = {child for child in multiprocessing.active_children() if not child.daemon}
        is_working = False
        for thread, frame in read_other_frames().items():
            if not thread.name.startswith("lasgd") and not _waits_for_job(frame):
                place = _locate(frame)
                # Python waits for other threads at its exit, so their waits are part of their work.
                is_waiting = thread.daemon and frame.f_globals.get("__name__") in _WAITING_MODULES
                if self._services is None or is_waiting:
                    self._homes.setdefault(thread, place)
                is_working |= self._homes.get(thread) != place
        if self._services is None:
            self._services = set(children)
        for process, started_s in list(self.processes.items()):
            if process.poll() is not None or time.perf_counter() - started_s > MAX_SAVE_S:
                del self.processes[process]
        return is_working or bool(self.processes or children - self._services)


def _waits_for_job(frame: FrameType) -> bool:
    """Returns whether a thread is an idle worker of a pool, or waits at a queue."""
    module = frame.f_globals.get("__name__")
    caller = frame.f_back.f_globals.get("__name__") if frame.f_back else None
    return module == "concurrent.futures.thread" or (module, caller) == ("threading", "queue")


def _locate(frame: FrameType) -> list[tuple[object, int]]:
    """Returns the code and the line of each call on a thread's stack."""
    return [(each.f_code, line) for each, line in traceback.walk_stack(frame)]


def _count_passes() -> int:
    registration = sys.modules.get("lasgd.ddp.wrappers.registration")
    return registration.count_passes() if registration else 0


def _count_parameters(optimizer: Any) -> int:
    return sum(each.numel() for group in optimizer.param_groups for each in group["params"])
