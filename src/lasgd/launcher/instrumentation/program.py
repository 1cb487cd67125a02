"""Receives the calls of PyTorch in one process, and passes them on to its role.

Every Python process of the command is instrumented. The first one that takes an optimizer step
becomes the main program or a helper. Until then, and in all others, the calls are only recorded.
"""

from __future__ import annotations

import atexit
import contextlib
import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from lasgd.launcher.instrumentation.admission import InputSampler
from lasgd.launcher.instrumentation.fingerprint import (
    add_gradient,
    summarize_batch,
    take_fingerprint,
)
from lasgd.launcher.instrumentation.helper import Helper
from lasgd.launcher.instrumentation.main_program import MainProgram
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.launcher.instrumentation.protocol import Fingerprint
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.instrumentation.stage import checksum, is_plain
from lasgd.launcher.instrumentation.training_loop import TrainingLoop
from lasgd.launcher.processes.notices import print_notice
from lasgd.launcher.processes.rank_process import exit_with_error
from lasgd.library.common.rank_state_file import STATE_FILE, announce_process

MIN_BYPASSING_CHANGES = 4
"""Weights are compared after 1, 2, 4, ... backward passes. Updates bypass `optimizer.step()` if
they change this many times in a row without one. An initialization may change them once."""

Original = Callable[..., Any]


class Program:
    """The state of the instrumentation in one process."""

    def __init__(self, settings: ProgramSettings, import_s: float):
        """`import_s` is the time that importing the instrumentation has taken."""
        self._import_s = import_s
        self.loop = TrainingLoop()
        self._settings = settings
        self._inputs = InputSampler(self.loop)
        self._role: MainProgram | Helper | None = None
        self._first_step: Fingerprint | None = None  # while that step lasts
        self._pid = os.getpid()
        self._is_passive = False
        self._is_loading = False
        self._stepping: dict[Optimizer, bool] = {}  # whether each one's step is one of the loop
        self._backward_passes = 0
        self._checksums: list[int] = []
        self._changes = 0

    @property
    def _is_active(self) -> bool:
        # A forked worker inherits the patches and their state.
        return not self._is_passive and os.getpid() == self._pid

    @property
    def _is_training_thread(self) -> bool:
        # A thread that loads in the background would race with the steps.
        return self._is_active and threading.current_thread() is threading.main_thread()

    # Optimizer steps

    def before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called before every `optimizer.step()`, and again if that calls its parent's."""
        if not self._is_active or optimizer in self._stepping:
            return
        if self._role is None and not self._claim_role():
            return
        self._stepping[optimizer] = self.loop.record_step(optimizer)
        if self._role is None:
            self._role = self._create_role(optimizer)
        self._role.before_step(optimizer)

    def after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called after every `optimizer.step()`."""
        if self._role is None or not self._is_active or optimizer not in self._stepping:
            return
        is_loop_step = self._stepping.pop(optimizer)
        if self._first_step is not None:
            add_gradient(self._first_step, optimizer)
            self._first_step = None
        if is_loop_step:
            self._inputs.step_done()
        self._role.after_step(optimizer, is_loop_step)

    def backward(self, original: Original, tensors: Any, *args: Any, **kwargs: Any) -> None:
        """Runs `torch.autograd.backward`."""
        is_loss = isinstance(tensors, Tensor) and tensors.numel() == 1
        if self._is_active and self._role is None:
            self._check_bypassing()
        if self._is_active and is_loss:
            self.loop.losses.append(tensors.detach())
            if self._role is not None and self._role.is_loss_summed:
                # The gradient of a part then has the size of that of the whole batch.
                draw = self.loop.latest_draw
                tensors = tensors * (draw.batch_size / len(draw.indices))
        original(tensors, *args, **kwargs)

    def _claim_role(self) -> bool:
        """Returns whether this process gets a role. Only one process of the command does."""
        try:
            if multiprocessing.parent_process() is not None:  # a pool may train several models
                raise FileExistsError
            Path(os.environ[STATE_FILE]).touch(exist_ok=False)
        except OSError:
            self._is_passive = True
            self._report_alone(
                f"process {self._pid} is a worker, or not the first one of the command that trains"
            )
            return False
        announce_process()
        # At exit, the interpreter could abort a thread that is still inside PyTorch.
        atexit.register(self._close)
        return True

    def _create_role(self, optimizer: Optimizer) -> MainProgram | Helper:
        begin_s = time.perf_counter()
        loop = self.loop
        batch = loop.current.first_batch if loop.current else None
        command = self._settings.command
        self._first_step = take_fingerprint(command, optimizer, loop.modules(), batch or [])
        if self._settings.name:
            return Helper(self._settings, loop, self._inputs, self._first_step)
        main = MainProgram(self._settings, loop, self._inputs, self._first_step)
        main.count_overhead(self._import_s + time.perf_counter() - begin_s)
        return main

    def _close(self) -> None:
        if self._is_active and self._role is not None:
            self._role.close()

    def _check_bypassing(self) -> None:
        self._backward_passes += 1
        if self._backward_passes.bit_count() > 1:
            return
        parameters = [p for module in self.loop.modules() for p in module.parameters(recurse=False)]
        checksums = [checksum(p) for p in parameters if p.requires_grad and is_plain(p)]
        self._changes = self._changes + 1 if checksums != self._checksums else 0
        self._checksums = checksums
        if self._changes == MIN_BYPASSING_CHANGES + 1:  # the first comparison is with nothing
            self._report_alone(
                "the program updates its weights without calling step() of a "
                "torch.optim.Optimizer. If it has an option for a fused backward pass, turn it off"
            )

    def _report_alone(self, reason: str) -> None:
        if self._settings.name:
            exit_with_error(f"it cannot help, because {reason}")
        print_notice(f"training alone, because {reason}")

    def on_new_parameter(self, *_: Any) -> None:
        """Called when a module gets a parameter."""
        if isinstance(self._role, MainProgram) and self._is_training_thread and not self._stepping:
            self._role.release_models()

    # Data loaders

    def begin_pass(self, iterator: Any, loader: DataLoader[Any], *_: Any) -> None:
        """Called when an iterator of `loader` is created or reset."""
        # A loader inside another one's dataset, or one of lasgd's own, is none of the program's.
        iterator._lasgd_pass = None if self._is_loading else Pass(loader)

    def next_indices(self, original: Original, iterator: Any) -> Any:
        """Returns the indices of the batch that the loader loads next."""
        pass_ = self._pass_of(iterator)
        if pass_ is None:
            return original(iterator)
        if self._role is None or not self.loop.expects_step(pass_):
            return pass_.draw(partial(original, iterator))
        return self._role.next_indices(pass_, partial(original, iterator))

    def next_batch(self, original: Original, iterator: Any) -> Any:
        """Returns the batch that the program receives next."""
        pass_ = self._pass_of(iterator)
        if pass_ is None or self._is_loading:
            return original(iterator)
        self._is_loading = True
        try:
            role = self._role if self.loop.expects_step(pass_) else None
            if isinstance(role, Helper):
                role.wait_batch(pass_, iterator, partial(original, iterator))
            batch, draw = pass_.deliver(partial(original, iterator))
            self.loop.record_batch(pass_, draw)
            if isinstance(role, MainProgram):
                role.on_batch(pass_, iterator)
            elif self._role is None and pass_.first_batch is None:
                pass_.first_batch = []
                with contextlib.suppress(Exception):  # a batch can be anything
                    pass_.first_batch = summarize_batch(batch)
            return batch
        finally:
            self._is_loading = False

    def _pass_of(self, iterator: Any) -> Pass | None:
        return iterator._lasgd_pass if self._is_training_thread else None
