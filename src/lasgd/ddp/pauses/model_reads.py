"""Notices when a program reads its model, and decides whether that read is a pause.

A read is `eval()`, a forward pass without gradients, `state_dict()`, a copy, a pickle, TorchScript,
a fork, or a move to another device. GANs, teachers and moving averages read the model in every
step, and must not wait. So a call site that keeps recurring gets the local replica.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from typing import Any, Protocol

import torch
from torch import nn
from torch.nn.utils import parametrize, prune
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from lasgd.ddp.interception.call_sites import hash_stack
from lasgd.ddp.pauses.frequency import CallSite, Moment
from lasgd.system.replacements import MEMORY_RELEASE, MODEL_READS
from lasgd.system.threads import TrainingThread, call_before_fork


class Access(Enum):
    """The ways in which a program reads its model."""

    ALONE = auto()  # any rank may do this alone
    SHARED = auto()  # all ranks that share the shards of a model do this together
    # Programs call `parameters()` and `modules()` for many reasons. Only a first or a rare call
    # from a call site counts, as when they merge an adapter or update a target network.
    PARAMETERS = auto()
    # A forward pass with gradients counts in the same way, unless its call site is known to train.
    # A validation may need gradients of its inputs, or simply lack `no_grad`.
    GRADIENTS = auto()


class Pauser(Protocol):
    """What a read leads to."""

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
        """Says that another thread than the training thread has read the model."""


class ModelReads:
    """Watches the models of one averaging until `close`. A process has at most one."""

    def __init__(self, models: Iterable[nn.Module], pauser: Pauser, thread: TrainingThread):
        self.is_inside = False
        """True within a read or a forward pass, whose weights must stay as they are."""
        self._deferred: Callable[[], None] | None = None
        self._pauser: Pauser | None = pauser  # until `close`
        self._thread = thread
        # One line may train with gradients, and validate without them.
        self._sites = defaultdict[tuple[int, Access], CallSite](CallSite)
        self._latest_forward = CallSite(), 0  # with gradients, and the passes before it
        self._modules = weakref.WeakSet[nn.Module]()
        self._called = weakref.WeakSet[nn.Module]()
        for model in models:
            self._modules.update(model.modules())
            self._watch_calls(model, Access.SHARED)
        _replace_methods(self)

    def _watch_calls(self, module: nn.Module, access: Access) -> None:
        """Watches a model and its layers, which a method such as `generate` may call itself."""
        if isinstance(module, parametrize.ParametrizationList):  # whose every call is a read
            return
        if module not in self._called:
            self._called.add(module)
            stand_in = functools.partial(_Call, self, module, access)
            MODEL_READS.wrap(module, "_compiled_call_impl", stand_in)
        # DataParallel would copy the stand-in of its child to the other devices.
        if isinstance(module, nn.DataParallel):
            return
        for child in module.children():
            if next(child.parameters(), None) is not None:  # an activation reads no weights
                self._watch_calls(child, Access.ALONE)

    def defer(self, action: Callable[[], None]) -> None:
        """Calls `action` before the training thread uses any module, or frees cached memory.

        A finalizer may call it.
        """
        if not self._deferred:
            # This finds a direct use of a parameter, but would slow down a training.
            MEMORY_RELEASE.wrap(nn.Module, "__getattr__", functools.partial(_freeing, self))
        self._deferred = action

    def close(self) -> None:
        """Stops watching, and restores PyTorch's methods."""
        self._pauser = self._deferred = None
        MEMORY_RELEASE.undo()
        MODEL_READS.undo()
        for module in self._called:
            if isinstance(call := vars(module).get("_compiled_call_impl"), _Call):
                MODEL_READS.assign(module, "_compiled_call_impl", call.compiled)

    def watches(self, module: nn.Module | None) -> bool:
        """Returns whether a call concerns a watched model, or None any, on the training thread."""
        return self._concerns(module) and self._is_on_training_thread()

    def _concerns(self, module: nn.Module | None) -> bool:
        if self.is_inside or self._pauser is None:
            return False
        if module is not None and module not in self._modules:
            # A DDP wrapper or an engine stands for the model in it.
            inner = vars(module).get("_modules", {}).get("module")
            return inner is not None and inner in self._modules
        return True

    @torch._disable_dynamo
    def _is_on_training_thread(self) -> bool:
        return self._thread.is_calling

    @contextlib.contextmanager
    def reading(self, module: nn.Module | None, access: Access) -> Iterator[None]:
        """Encloses a read of a `module`, or of any model."""
        has_begun = self.begin(module, access)
        try:
            yield
        finally:
            self.end(has_begun)

    def wait_read(self, module: nn.Module | None, access: Access = Access.ALONE) -> None:
        """Notes a read that has no duration."""
        self.end(self.begin(module, access))

    def begin(self, module: nn.Module | None, access: Access) -> bool:
        """Begins a read, and pauses if that is due. Pass the result to `end`."""
        if self._deferred:
            self.wait_deferred()
        if not self.watches(module):
            self._note_unwatched(module, access)
            return False
        self.is_inside = True
        try:
            self._wait_paused(access)
        except BaseException:
            self.is_inside = False
            raise
        return True

    def end(self, has_begun: bool) -> None:
        """Ends what `begin` has begun."""
        if has_begun:
            self.is_inside = False

    @torch._disable_dynamo
    def wait_deferred(self) -> None:
        """Calls the action of `defer`, if there is one and the training thread is calling."""
        if self._deferred and self.watches(None):
            self._deferred()

    @torch._disable_dynamo
    def _note_unwatched(self, module: nn.Module | None, access: Access) -> None:
        """Tells the user if only its thread keeps an evaluation or a save from pausing."""
        pauser = self._pauser
        is_whole = access in (Access.ALONE, Access.SHARED)
        if pauser and is_whole and self._concerns(module) and self._thread.is_other_calling:
            pauser.report_other_thread()

    @torch._disable_dynamo
    def _wait_paused(self, access: Access) -> None:
        """Pauses if this read of a watched module is a pause."""
        pauser = self._pauser
        if pauser is None or not pauser.is_possible:
            return
        now = pauser.now
        site = self._sites[hash_stack(), access]
        if access is Access.GRADIENTS:
            self._add_forward(site, now.passes)
        if access in (Access.PARAMETERS, Access.GRADIENTS):
            is_pause = not site.trains and site.is_rare(now, pauser.awaits_step)
        else:
            is_pause = site.is_pause(now)
        if is_pause:
            # A pass with gradients is not shared, since its call site may depend on the data.
            pauser.wait_mean(is_shared=access is Access.SHARED)

    def _add_forward(self, site: CallSite, passes: int) -> None:
        previous, earlier_passes = self._latest_forward
        previous.trains |= passes > earlier_passes
        self._latest_forward = site, passes


def _replace_methods(reads: ModelReads) -> None:
    """Replaces methods of the classes, because a copy or a pickle must not refer to lasgd."""
    reading_alone = functools.partial(_reading_module, reads, Access.ALONE)
    reading_all = functools.partial(_reading_all, reads)
    for name in ("state_dict", "__getstate__", "_apply"):
        MODEL_READS.wrap(nn.Module, name, reading_alone)
    for name in ("named_parameters", "modules", "apply"):
        MODEL_READS.wrap(
            nn.Module, name, functools.partial(_reading_module, reads, Access.PARAMETERS)
        )
    MODEL_READS.wrap(nn.Module, "named_modules", functools.partial(_walking, reads))
    MODEL_READS.wrap(nn.Module, "train", functools.partial(_evaluating, reads))
    # TorchScript calls a method of this name, if a module has one.
    MODEL_READS.assign(nn.Module, "__prepare_scriptable__", reading_alone(lambda module: module))
    # Pruning derives its masks from the weights.
    MODEL_READS.wrap(prune.BasePruningMethod, "apply", functools.partial(_pruning, reads))
    MODEL_READS.wrap(nn.utils, "parameters_to_vector", reading_all)
    # Adding or removing a reparametrization turns the weights into other parameters.
    MODEL_READS.wrap(parametrize.ParametrizationList, "forward", reading_alone)
    for kind in (SpectralNorm, WeightNorm):
        MODEL_READS.wrap(kind, "apply", lambda own: staticmethod(reading_all(own)))
        MODEL_READS.wrap(kind, "remove", reading_all)
    # A forked child cannot pause, so it must begin with the mean.
    call_before_fork(lambda: reads.wait_read(None))
    # A program that has deleted its model expects this call to free the memory.
    for module in (torch.accelerator, torch.cuda, torch.mps, torch.xpu):
        MEMORY_RELEASE.wrap(module, "empty_cache", functools.partial(_freeing, reads))
    # A compiled wrapper then compiles the module's own forward pass, as it does without lasgd.
    for function in (_Call.__call__, reads.begin, reads.end, reads.watches, reads._concerns):
        torch._dynamo.eval_frame.skip_code(function.__code__)


def _reading_module(reads: ModelReads, access: Access, original: Callable) -> Callable:
    @functools.wraps(original)
    def method(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(self, *args, **kwargs)
        has_begun = reads.begin(self, access)
        try:
            return original(self, *args, **kwargs)
        finally:
            reads.end(has_begun)

    return method


def _reading_all(reads: ModelReads, original: Callable) -> Callable:
    @functools.wraps(original)
    def read(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            reads.wait_read(None)
        return original(*args, **kwargs)

    return read


def _walking(reads: ModelReads, original: Callable) -> Callable:
    begin_walk = _reading_module(reads, Access.PARAMETERS, original)

    @functools.wraps(original)
    def named_modules(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        # PyTorch's own calls have arguments: those for the children, and those that list buffers.
        return original(self, *args, **kwargs) if args or kwargs else begin_walk(self)

    return named_modules


def _evaluating(reads: ModelReads, original: Callable) -> Callable:
    evaluate = _reading_module(reads, Access.ALONE, original)

    @functools.wraps(original)
    def train(self: nn.Module, mode: bool = True) -> Any:
        return original(self, mode) if mode else evaluate(self, mode)

    return train


def _pruning(reads: ModelReads, original: Any) -> Any:
    def apply(kind: type, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        reads.wait_read(module)
        return original.__func__(kind, module, *args, **kwargs)

    return classmethod(apply)


def _freeing(reads: ModelReads, original: Callable) -> Callable:
    @functools.wraps(original)
    def call(*args: Any) -> Any:
        if not torch.compiler.is_compiling():
            reads.wait_deferred()
        return original(*args)

    return call


class _Call:
    """Stands where `Module.compile` keeps its result, which runs in place of a module's call.

    Unlike a forward hook, it is left out of copies and pickles, TorchScript does not try to compile
    it, and it does not switch off the fast path of PyTorch's transformer layers.
    """

    def __init__(
        self, reads: ModelReads, module: nn.Module, access: Access, compiled: Callable | None
    ):
        self.compiled = compiled
        self._reads = reads
        self._module = weakref.ref(module)
        self._access = access

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        module: Any = self._module()
        call = self.compiled or module._call_impl
        # Most calls are those of layers, within the read that the model's own call has begun.
        if torch.compiler.is_compiling() or self._reads.is_inside:
            return call(*args, **kwargs)
        access = Access.GRADIENTS if torch.is_grad_enabled() else self._access
        has_begun = self._reads.begin(module, access)
        try:
            return call(*args, **kwargs)
        finally:
            self._reads.end(has_begun)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # for classes whose `__getstate__` keeps all attributes
