"""The objects in a checkpoint, and the conversion of their state dicts to plain values."""

from __future__ import annotations

import copy
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.flat_layout import memory_key
from lasgd.library.runtime.data.random_state import get_random_state, set_random_state
from lasgd.library.runtime.rank_runtime import RankRuntime


class RngState:
    """Saves and restores the global random number generators, which draw dropout masks."""

    def __init__(self, device: torch.device, runtime: RankRuntime):
        self._device = device
        self._runtime = runtime

    def state_dict(self) -> dict[str, Any]:
        """Returns the generator states, or an empty dict outside of training."""
        if not self._runtime.is_running:
            # After the end of the run, all ranks share one seed again.
            return {}
        state: dict[str, Any] = {"cpu": get_random_state()}
        if self._device.type != "cpu":
            state[self._device.type] = devices.get_rng_state(self._device)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the random number generators that `state` contains.

        The others keep their per-rank seed.
        """
        if "cpu" in state:
            set_random_state(state["cpu"])
        if self._device.type != "cpu" and self._device.type in state:
            devices.set_rng_state(self._device, state[self._device.type])

    def reshard_state_dict(self, states: list[dict[str, Any]], index: int) -> dict[str, Any]:
        """Returns the saved generator states of rank `index`.

        An added rank gets none, so that no two ranks match.
        """
        return states[index] if index < len(states) else {}


class _DictState:
    """Saves a dict of plain values, such as the best accuracy so far, and restores it in place."""

    def __init__(self, values: MutableMapping[Any, Any]):
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        return dict(self._values)

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        self._values.update(state)


def as_stateful(name: str, value: Any) -> Any:
    """Returns an object with `state_dict` and `load_state_dict` for `value`.

    Raises ConfigurationError.
    """
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return value
    if isinstance(value, MutableMapping):
        return _DictState(value)
    raise ConfigurationError(
        f"{name!r} needs the methods state_dict and load_state_dict to be part of a checkpoint. "
        "Put plain values into a dict, and register that"
    )


def optimizers_in(objects: Mapping[str, Any]) -> dict[str, Optimizer]:
    """Returns the optimizers among the objects of a checkpoint, by name."""
    return {name: value for name, value in objects.items() if isinstance(value, Optimizer)}


def follows_steps(value: Any) -> bool:
    """Returns whether `value` is a scheduler that depends only on its arguments and its steps."""
    return isinstance(value, LRScheduler) and not isinstance(value, ReduceLROnPlateau)


def replay_scheduler(scheduler: Any, state: Mapping[str, Any]) -> None:
    """Steps a new scheduler as often as the one that saved `state`. It keeps its own length."""
    while "last_epoch" not in state:  # a ChainedScheduler has only the counts of its parts
        state = state["_schedulers"][0]
    for group, lr in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr(), strict=False):
        group["lr"] = lr  # most schedulers derive the next value from this one
    # PyTorch would warn that the scheduler steps before its optimizer.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        for _ in range(state["last_epoch"]):
            scheduler.step()


def dense_tensors(state: Any) -> Iterator[torch.Tensor]:
    """Yields the dense tensors in a nested state dict."""
    if isinstance(state, torch.Tensor) and not state.is_sparse:
        yield state
    elif isinstance(state, Mapping):
        yield from dense_tensors(list(state.values()))
    elif isinstance(state, list | tuple):
        for value in state:
            yield from dense_tensors(value)


def plain_state(state: Any, copies: devices.HostCopies | None = None) -> Any:
    """Returns a nested state dict in containers that `torch.load(weights_only=True)` accepts.

    With `copies`, it shares no memory with `state`, is on the CPU, and is valid once those are.
    """
    copied: dict[Hashable, torch.Tensor] = {}  # so that tied tensors are copied once

    def convert(tensor: torch.Tensor) -> torch.Tensor:
        if copies is None:
            return tensor.detach()
        if tensor.layout is not torch.strided:
            return copies.add(tensor)
        key = (tensor.device, memory_key(tensor))
        if key not in copied:
            copied[key] = copies.add(tensor)
        return copied[key]

    return _map_tensors(state, convert)


def _map_tensors(state: Any, convert: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    if isinstance(state, torch.Tensor):
        return convert(state)
    if isinstance(state, Counter):  # MultiStepLR keeps its milestones in one
        return state.copy()
    if isinstance(state, Mapping):
        return {key: _map_tensors(value, convert) for key, value in state.items()}
    if isinstance(state, list):
        return [_map_tensors(value, convert) for value in state]
    if isinstance(state, tuple):
        return tuple(_map_tensors(value, convert) for value in state)
    if isinstance(state, np.generic):  # weights_only rejects NumPy types
        return state.item()
    return copy.deepcopy(state)
