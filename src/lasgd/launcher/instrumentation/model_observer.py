"""Notices when the program evaluates or saves its model, and gives it the mean of all ranks."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from types import CodeType

from torch import nn

from lasgd.launcher.instrumentation.discovery import calling_frames
from lasgd.launcher.instrumentation.process_role import ProcessRole
from lasgd.launcher.instrumentation.program_run import ProgramRun

_LIBRARY_PACKAGES = ("torch", "contextlib", "copy", "pickle")
"""The packages whose frames may lie between the program's code and a patch."""

_CallSite = tuple[CodeType | None, int]  # a function and a line number
_NEVER_READ = (-2, False)  # no step follows this one directly


class ModelObserver:
    """Handles the calls that read or load the weights of a module. It is idle until `start`."""

    def __init__(self, role: ProcessRole, is_stepping: Callable[[], bool]):
        """`is_stepping` returns whether an optimizer step is in progress."""
        self._role = role
        self._is_stepping = is_stepping
        self._run: ProgramRun | None = None
        self._training_thread: int | None = None
        self._module_ids: set[int] = set()
        # The step of each call site's latest read, and whether it read in the step before too.
        self._reads: dict[_CallSite, tuple[int, bool]] = {}

    def start(self, run: ProgramRun) -> None:
        """Begins to observe the models of `run`. Call it on the training thread."""
        self._training_thread = threading.get_ident()
        self._module_ids = {id(module) for module in run.objects.as_module().modules()}
        self._run = run

    def before_eval(self, module: nn.Module) -> None:
        """Called when `module` is switched to evaluation mode."""
        if self._run is None:
            return
        objects = self._run.objects
        if any(module is averaged for averaged in [*objects.models, *objects.copies]):
            self._show_unless_habitual()

    @contextlib.contextmanager
    def reading_state(self, module: nn.Module) -> Iterator[None]:
        """Wraps `module.state_dict()`, and the copying or pickling of `module`."""
        # It may be a part of the model, or a wrapper around it.
        if self._may_show() and not self._module_ids.isdisjoint(map(id, module.modules())):
            self._show_unless_habitual()
        with self._role.internal():  # it calls itself for every submodule
            yield

    def before_save(self) -> None:
        """Called by `torch.save`. A state dict shares the model's memory, so it is not too late."""
        if self._may_show():
            assert self._run is not None
            with self._role.internal():
                self._run.show_shared_model()

    def after_load(self, module: nn.Module) -> None:
        """Called after `module.load_state_dict()`."""
        if self._run is not None and self._role.is_active:
            self._run.keep_local(module)

    def _may_show(self) -> bool:
        if self._run is None or self._is_stepping():
            return False
        # Only the training thread may write to the parameters.
        return self._role.is_active and threading.get_ident() == self._training_thread

    def _show_unless_habitual(self) -> None:
        """Shows the shared model, except to code that reads the model in every step.

        Such code, which usually updates a moving average, would otherwise wait for a snapshot in
        every step.
        """
        if not self._may_show():
            return
        assert self._run is not None
        site = _call_site()
        step = self._run.averaging.runtime.counters.local_steps
        previous_step, is_habitual = self._reads.get(site, _NEVER_READ)
        if step != previous_step:
            is_habitual = step == previous_step + 1
            self._reads[site] = step, is_habitual
        # After the end of the run, the final snapshot is available without waiting.
        if not is_habitual or self._run.over_since_s is not None:
            self.before_save()


def _call_site() -> _CallSite:
    """Returns the line of the program that has made the current call."""
    for frame in calling_frames():
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _LIBRARY_PACKAGES:
            return frame.f_code, frame.f_lineno
    return None, 0
