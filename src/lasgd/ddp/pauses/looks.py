"""Notices when a program looks at its model, and decides whether that look is a pause.

A look is `eval()`, a forward pass without gradients, `state_dict()`, a copy, a pickle, TorchScript,
a fork, or a move to another device. GANs, teachers and moving averages look in every step, so a
look counts by its call stack: one from a place that keeps recurring is no pause.
"""

from __future__ import annotations

import functools
import math
import operator
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from enum import Enum, auto
from itertools import starmap
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn
from torch.nn.utils import parametrize, prune
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from lasgd.ddp.interception.attributes import replace
from lasgd.ddp.interception.places import hash_stack
from lasgd.system.threads import TrainingThread, call_before_fork

WINDOW_STEPS = 32
"""A place is frequent if it has twice looked in consecutive steps within this many. That also holds
for a look in a random half of the steps, as for self-conditioning."""
MAX_STEP_RATIO = 10
"""A step of one optimizer may span this many of another, as a generator's does of its critic's."""
KNOWN_STEPS = 2
"""The loop's own calls of `parameters()` have all occurred after this many steps."""
MAX_AVERAGE_INTERVAL = 10
"""A moving average reads `parameters()` at least this often, and must not wait each time."""


class Moment(NamedTuple):
    """How far the training has come since averaging began."""

    passes: int
    steps: tuple[int, ...]
    """The steps of each optimizer."""


class Look(Enum):
    """The ways in which a program looks."""

    ALONE = auto()  # any rank may do this alone
    SHARED = auto()  # all ranks that share the shards of a model do this together
    # Programs call `parameters()` and `modules()` for many reasons. Only a first or a rare call
    # from a place counts, as when they merge an adapter or update a target network.
    PARAMETERS = auto()
    # A forward pass with gradients counts in the same way, unless its place is known to train. A
    # validation may need gradients of its inputs, or simply lack `no_grad`.
    GRADIENTS = auto()


class Pauser(Protocol):
    """What a look leads to."""

    @property
    def is_possible(self) -> bool:
        """Whether the weights may change now."""
        ...

    @property
    def now(self) -> Moment:
        """How far the training has come."""
        ...

    @property
    def awaits_step(self) -> bool:
        """Whether the latest pass has had no step yet."""
        ...

    def wait_mean(self, is_shared: bool) -> None:
        """Gives the model the mean, unless it has it."""

    def report_other_thread(self) -> None:
        """Says that another thread than the training thread has looked."""


class Place:
    """When one line of the program has looked, through the same calls."""

    def __init__(self) -> None:
        self.trains = False
        """Whether a synchronized backward pass has directly followed one of its forward passes."""
        self._latest: Moment | None = None
        self._consecutive = deque([-math.inf] * 2, maxlen=2)  # the steps of the last such looks

    def is_pause(self, now: Moment) -> bool:
        """Records a look, and returns whether it begins a pause."""
        previous, self._latest = self._latest, now
        if previous is None:
            return True
        if previous.steps == now.steps:  # the weights are those of the previous look
            return False
        gaps = [new - old for new, old in zip(now.steps, previous.steps, strict=True)]
        if max(gaps) > MAX_STEP_RATIO:
            return True
        if 1 in gaps:
            self._consecutive.append(max(now.steps))
        return max(now.steps) - self._consecutive[0] > WINDOW_STEPS

    def is_rare(self, now: Moment, awaits_step: bool) -> bool:
        """Records a look that may not read any weights, and returns whether it begins a pause."""
        previous, self._latest = self._latest, now
        if previous is None:
            return max(now.steps) > KNOWN_STEPS
        gaps = starmap(operator.sub, zip(now.steps, previous.steps, strict=True))
        # Before a step, programs walk over the gradients, as when they log their norms.
        return max(gaps) > MAX_AVERAGE_INTERVAL and not awaits_step


class Looks:
    """Watches the models of one averaging until `close`. A process has at most one."""

    def __init__(self, models: Iterable[nn.Module], pauser: Pauser, thread: TrainingThread):
        global _current
        self.is_inside = False
        """True within a look or a forward pass, whose weights must stay as they are."""
        self.deferred: Callable[[], None] | None = None
        """What the training thread calls before it uses any module, or frees cached memory."""
        self._read_attribute = nn.Module.__getattr__
        self._pauser = pauser
        self._thread = thread
        # One line may train with gradients, and validate without them.
        self._places = defaultdict[tuple[int, Look], Place](Place)
        self._latest_forward = Place(), 0  # with gradients, and the passes before it
        self._modules = weakref.WeakSet[nn.Module]()
        self._called = weakref.WeakSet[nn.Module]()
        for model in models:
            self._modules.update(model.modules())
            self._watch_calls(model, Look.SHARED)
        _replace_methods()
        _current = self

    def _watch_calls(self, module: nn.Module, look: Look) -> None:
        """Watches a model and its layers, which a method such as `generate` may call itself."""
        if isinstance(module, parametrize.ParametrizationList):  # whose every call is a look
            return
        if module not in self._called:
            self._called.add(module)
            replace(module, "_compiled_call_impl", functools.partial(_Call, module, look))
        # DataParallel would copy the stand-in of its child to the other devices.
        if isinstance(module, nn.DataParallel):
            return
        for child in module.children():
            if next(child.parameters(), None) is not None:  # an activation reads no weights
                self._watch_calls(child, Look.ALONE)

    def defer(self, action: Callable[[], None]) -> None:
        """Sets `deferred`. A finalizer may call it."""
        self.deferred = action
        # This finds a direct use of a parameter, but would slow down a training.
        nn.Module.__getattr__ = _freeing(self._read_attribute)

    def close(self) -> None:
        """Stops watching."""
        global _current
        _current = None
        if self.deferred:
            nn.Module.__getattr__ = self._read_attribute
        for module in self._called:
            if isinstance(call := vars(module).get("_compiled_call_impl"), _Call):
                vars(module)["_compiled_call_impl"] = call.compiled

    def watches(self, module: nn.Module | None) -> bool:
        """Returns whether a call concerns a watched model, or None any, on the training thread."""
        return self.concerns(module) and self._is_on_training_thread()

    def concerns(self, module: nn.Module | None) -> bool:
        """Like `watches`, but on any thread."""
        if self.is_inside or _current is not self:
            return False
        if module is not None and module not in self._modules:
            # A DDP wrapper or an engine stands for the model in it.
            inner = vars(module).get("_modules", {}).get("module")
            return inner is not None and inner in self._modules
        return True

    @torch._disable_dynamo
    def note_unwatched(self, module: nn.Module | None, look: Look) -> None:
        """Tells the user if only its thread keeps an evaluation or a save from pausing."""
        is_whole = look in (Look.ALONE, Look.SHARED)
        if is_whole and self.concerns(module) and self._thread.is_other_calling:
            self._pauser.report_other_thread()

    @torch._disable_dynamo
    def _is_on_training_thread(self) -> bool:
        return self._thread.is_calling

    @torch._disable_dynamo
    def wait_look(self, look: Look) -> None:
        """Pauses if this look at a module that it `watches` is a pause."""
        if not self._pauser.is_possible:
            return
        now = self._pauser.now
        place = self._places[hash_stack(), look]
        if look is Look.GRADIENTS:
            self._add_forward(place, now.passes)
        if look in (Look.PARAMETERS, Look.GRADIENTS):
            is_pause = not place.trains and place.is_rare(now, self._pauser.awaits_step)
        else:
            is_pause = place.is_pause(now)
        if is_pause:
            # A pass with gradients is not shared, since its place may depend on the rank's data.
            self._pauser.wait_mean(is_shared=look is Look.SHARED)

    def _add_forward(self, place: Place, passes: int) -> None:
        previous, earlier_passes = self._latest_forward
        previous.trains |= passes > earlier_passes
        self._latest_forward = place, passes


_current: Looks | None = None


def begin(module: nn.Module | None, look: Look) -> Looks | None:
    """Begins a look. Pass the result to `end`."""
    if _current is not None and _current.deferred:
        _wait_deferred()
    looks = _current
    if looks is None:
        return None
    if not looks.watches(module):
        looks.note_unwatched(module, look)
        return None
    looks.is_inside = True
    try:
        looks.wait_look(look)
    except BaseException:
        looks.is_inside = False
        raise
    return looks


@torch._disable_dynamo
def _wait_deferred() -> None:
    # No variable refers to `_current`, whose memory the action may want to free.
    if _current is not None and _current.deferred and _current.watches(None):
        _current.deferred()


def end(looks: Looks | None) -> None:
    """Ends what `begin` has begun."""
    if looks is not None:
        looks.is_inside = False


def wait_look(module: nn.Module | None, look: Look) -> None:
    """Notes a look that has no duration."""
    end(begin(module, look))


@functools.cache
def _replace_methods() -> None:
    """Replaces methods of the class, because a copy or a pickle must not refer to lasgd."""
    for name in ("state_dict", "__getstate__", "_apply"):
        replace(nn.Module, name, functools.partial(_looking, Look.ALONE))
    for name in ("named_parameters", "modules", "apply"):
        replace(nn.Module, name, functools.partial(_looking, Look.PARAMETERS))
    replace(nn.Module, "named_modules", _walking)
    replace(nn.Module, "train", _train_or_look)
    # TorchScript calls a method of this name, if a module has one.
    setattr(nn.Module, "__prepare_scriptable__", _looking(Look.ALONE, lambda module: module))  # noqa: B010
    # Pruning derives its masks from the weights.
    replace(prune.BasePruningMethod, "apply", _pruning)
    replace(nn.utils, "parameters_to_vector", reading)
    # Adding or removing a reparametrization turns the weights into other parameters.
    replace(parametrize.ParametrizationList, "forward", functools.partial(_looking, Look.ALONE))
    for kind in (SpectralNorm, WeightNorm):
        replace(kind, "apply", lambda own: staticmethod(reading(own)))
        replace(kind, "remove", reading)
    # A forked child cannot pause, so it must begin with the mean.
    call_before_fork(lambda: wait_look(None, Look.ALONE))
    # A program that has deleted its model expects this call to free the memory.
    for module in (torch.accelerator, torch.cuda, torch.mps, torch.xpu):
        replace(module, "empty_cache", _freeing)
    # A compiled wrapper then compiles the module's own forward pass, as it does without lasgd.
    for function in (_Call.__call__, begin, end, Looks.watches, Looks.concerns):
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


def _walking(original: Callable) -> Callable:
    begin_walk = _looking(Look.PARAMETERS, original)

    @functools.wraps(original)
    def named_modules(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        # PyTorch's own calls have arguments: those for the children, and those that list buffers.
        return original(self, *args, **kwargs) if args or kwargs else begin_walk(self)

    return named_modules


def _train_or_look(original: Callable) -> Callable:
    evaluate = _looking(Look.ALONE, original)

    @functools.wraps(original)
    def train(self: nn.Module, mode: bool = True) -> Any:
        return original(self, mode) if mode else evaluate(self, mode)

    return train


def _pruning(original: Any) -> Any:
    def apply(kind: type, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        wait_look(module, Look.ALONE)
        return original.__func__(kind, module, *args, **kwargs)

    return classmethod(apply)


def _freeing(original: Callable) -> Callable:
    @functools.wraps(original)
    def call(*args: Any) -> Any:
        if not torch.compiler.is_compiling():
            _wait_deferred()
        return original(*args)

    return call


def reading(original: Callable) -> Callable:
    """Makes each call of a function a look at all models."""

    @functools.wraps(original)
    def read(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            wait_look(None, Look.ALONE)
        return original(*args, **kwargs)

    return read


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
        # Most calls are those of layers, within the look that the model's own call has begun.
        if torch.compiler.is_compiling() or _current is None or _current.is_inside:
            return call(*args, **kwargs)
        looks = begin(module, Look.GRADIENTS if torch.is_grad_enabled() else self._look)
        try:
            return call(*args, **kwargs)
        finally:
            end(looks)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # for classes whose `__getstate__` keeps all attributes
