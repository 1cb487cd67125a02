"""Notices when a program looks at its model, and decides whether that look is a pause.

A look is `eval()`, a forward pass without gradients, `state_dict()`, a copy, a pickle, TorchScript,
or a move to another device. GANs, teachers and moving averages look in every step, so a look counts
by its call stack: one from a place that keeps recurring is no pause. A validation has another one.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, Protocol

import torch
from torch import nn

from lasgd.ddp.interception.attributes import replace

WINDOW_STEPS = 32
MIN_PAUSE_STEPS = 4
"""A place is frequent if it has recently looked more often than once in MIN_PAUSE_STEPS steps. That
also covers a look in a random half of the steps, as for self-conditioning."""
KNOWN_STEPS = 2
"""The loop's own calls of `parameters()` have all occurred after this many steps."""

Clock = Callable[[], int]
"""Returns the optimizer steps of one model since averaging began."""


class Look(Enum):
    """The ways in which a program looks."""

    ALONE = auto()  # any rank may do this alone
    SHARED = auto()  # all ranks that share the shards of a model do this together
    # Programs call `parameters()` for many reasons. Only the first call from each place counts,
    # which is how a program reads its weights when the training has ended.
    PARAMETERS = auto()


class Pauser(Protocol):
    """What a look leads to."""

    @property
    def is_possible(self) -> bool:
        """Whether the weights may change now."""
        ...

    def wait_mean(self, is_shared: bool) -> None:
        """Gives the model the mean, unless it has it."""


class Place:
    """The recent steps in which one line of the program has looked, through the same calls."""

    def __init__(self) -> None:
        self.step = -1
        self._earlier = 0  # bit i is set if it has looked i steps before `step`

    def is_pause(self, step: int) -> bool:
        """Records a look after `step` steps, and returns whether it begins a pause."""
        if step == self.step:
            return False
        shifted = self._earlier << min(step - self.step, WINDOW_STEPS + 1)
        self._earlier = shifted % 2 ** (WINDOW_STEPS + 1) | 1
        self.step = step
        # The current look is no evidence, and the oldest may mark the start of an interval.
        intervals = self._earlier.bit_count() - 2
        return MIN_PAUSE_STEPS * intervals < min(max(step, 1), WINDOW_STEPS)


class Looks:
    """Watches the models of one averaging until `close`. A process has at most one."""

    def __init__(self, clocks: Mapping[nn.Module, Clock], pauser: Pauser):
        """`clocks` has the outermost module of each model."""
        global _current
        self.is_inside = False
        """True within a look or a forward pass, whose weights must stay as they are."""
        self._pauser = pauser
        self._owner = os.getpid(), threading.get_ident()
        self._places: dict[int, Place] = {}
        self._first_clock = next(iter(clocks.values()))
        self._clocks = weakref.WeakKeyDictionary[nn.Module, Clock]()
        self._called = weakref.WeakSet[nn.Module]()
        for root, clock in clocks.items():
            self._clocks.update(dict.fromkeys(root.modules(), clock))
            self._watch_calls(root, Look.SHARED)
            # DataParallel would copy the stand-in of its child to the other devices.
            for child in () if isinstance(root, nn.DataParallel) else root.children():
                self._watch_calls(child, Look.ALONE)
        _replace_methods()
        _current = self

    def _watch_calls(self, module: nn.Module, look: Look) -> None:
        if module not in self._called:
            self._called.add(module)
            replace(module, "_compiled_call_impl", functools.partial(_Call, module, look))

    def close(self) -> None:
        """Stops watching."""
        global _current
        _current = None
        for module in self._called:
            if isinstance(call := vars(module).get("_compiled_call_impl"), _Call):
                vars(module)["_compiled_call_impl"] = call.compiled

    def watches(self, module: nn.Module | None) -> bool:
        """Returns whether a call concerns a watched model, or None any, on the training thread."""
        if self.is_inside or self._find_clock(module) is None:
            return False
        return self._owner == (os.getpid(), threading.get_ident())

    def _find_clock(self, module: nn.Module | None) -> Clock | None:
        if module is None:
            return self._first_clock
        # A DDP wrapper or an engine stands for the model in it.
        inner = vars(module).get("_modules", {}).get("module")
        return self._clocks.get(module) or (None if inner is None else self._clocks.get(inner))

    @torch._disable_dynamo
    def wait_look(self, module: nn.Module | None, look: Look) -> None:
        """Pauses if this look at a module that it `watches` is a pause."""
        clock = self._find_clock(module)
        if clock is None or not self._pauser.is_possible:
            return
        step = clock()
        key = _hash_stack()
        is_new = key not in self._places
        is_pause = self._places.setdefault(key, Place()).is_pause(step)
        if look is Look.PARAMETERS:
            is_pause = is_new and step > KNOWN_STEPS
        if is_pause:
            self._pauser.wait_mean(is_shared=look is Look.SHARED)


_current: Looks | None = None


def begin(module: nn.Module | None, look: Look | None) -> Looks | None:
    """Begins a look, or with None a training pass. Pass the result to `end`."""
    looks = _current
    if looks is None or not looks.watches(module):
        return None
    looks.is_inside = True
    try:
        if look is not None:
            looks.wait_look(module, look)
    except BaseException:
        looks.is_inside = False
        raise
    return looks


def end(looks: Looks | None) -> None:
    """Ends what `begin` has begun."""
    if looks is not None:
        looks.is_inside = False


def _hash_stack() -> int:
    lines = []
    frame = sys._getframe(1)
    while frame is not None:
        lines.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return hash(tuple(lines))


@functools.cache
def _replace_methods() -> None:
    """Replaces methods of the class, because a copy or a pickle must not refer to lasgd."""
    for name in ("state_dict", "__getstate__", "_apply"):
        replace(nn.Module, name, functools.partial(_looking, Look.ALONE))
    replace(nn.Module, "named_parameters", functools.partial(_looking, Look.PARAMETERS))
    replace(nn.Module, "train", _train_or_look)
    # TorchScript calls a method of this name, if a module has one.
    setattr(nn.Module, "__prepare_scriptable__", _looking(Look.ALONE, lambda module: module))  # noqa: B010
    # A compiled wrapper then compiles the module's own forward pass, as it does without lasgd.
    for function in (_Call.__call__, begin, end, Looks.watches, Looks._find_clock):
        torch._dynamo.eval_frame.skip_code(function.__code__)


def _looking(look: Look, original: Callable) -> Callable:
    @functools.wraps(original)
    def method(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(self, *args, **kwargs)
        looks = begin(self, look)
        try:
            return original(self, *args, **kwargs)
        finally:
            end(looks)

    return method


def _train_or_look(original: Callable) -> Callable:
    evaluate = _looking(Look.ALONE, original)

    @functools.wraps(original)
    def train(self: nn.Module, mode: bool = True) -> Any:
        return original(self, mode) if mode else evaluate(self, mode)

    return train


class _Call:
    """Stands where `Module.compile` keeps its result, which runs in place of a module's call.

    Unlike a forward hook, it is left out of copies and pickles, TorchScript does not try to compile
    it, and it does not switch off the fast path of PyTorch's transformer layers.
    """

    def __init__(self, module: nn.Module, look: Look, compiled: Callable | None):
        self.compiled = compiled
        self._module = weakref.ref(module)
        self._look = look

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        module: Any = self._module()
        call = self.compiled or module._call_impl
        if torch.compiler.is_compiling():
            return call(*args, **kwargs)
        looks = begin(module, None if torch.is_grad_enabled() else self._look)
        try:
            return call(*args, **kwargs)
        finally:
            end(looks)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # for classes whose `__getstate__` keeps all attributes
