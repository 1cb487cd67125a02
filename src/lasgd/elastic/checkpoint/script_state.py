"""The objects of a script that checkpoints hold, and how each kind of them is restored."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lasgd.elastic.checkpoint.file_format import AddTensor, Checkpoint, Contents, encode_state
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.errors import ConfigurationError, escape_controls

_IMPLEMENTATION_OPTIONS = ("foreach", "fused", "capturable")
_REMEDY = "Resume with the original script, or start a new run in another folder"


class ScriptState:
    """The model, the optimizers and the registered objects of one rank, by name.

    Only the training thread uses it.
    """

    def __init__(self, plan: RunPlan, warn: Callable[[str], None]):
        """Raises ConfigurationError if a checkpoint cannot hold the model or the optimizers."""
        self._warn = warn
        self._optimizers: dict[str, Optimizer] = {}
        for index, optimizer in enumerate(plan.optimizers):
            self._optimizers[f"optimizer {index}" if index else "optimizer"] = optimizer
        self._objects: dict[str, Any] = {}
        # The checkpoint is kept until the first step, for objects registered after `attach`.
        self._restored: Checkpoint | None = None
        self._has_stepped = False

        self.is_from_late_joiner = False
        """Whether the state was restored from a rank that had missed the first steps of the run."""
        self.budget = (plan.samples, plan.seconds)
        self.hyperparameters = "; ".join(map(_describe, self._param_groups()))
        """The optimizer hyperparameters with which the run began, before it was first resumed."""
        self.shapes = [list(parameter.shape) for parameter in plan.role.module.parameters()]
        self.register({"model": plan.role.module, **self._optimizers})

    def register(self, objects: Mapping[str, Any]) -> None:
        """Implements `Averaging.register_state`. Raises ConfigurationError."""
        if self._has_stepped:  # a resumed run could not restore them at the same point
            raise ConfigurationError("call register_state before the first step")
        for name, value in objects.items():
            if name in self._objects:
                raise ConfigurationError(
                    f"the name {name!r} is already used in checkpoints; choose another one"
                )
            # Otherwise the script would learn only at the first checkpoint that it cannot save.
            encode_state(_state_of(name, value), name, lambda name, tensor: None)
            self._objects[name] = value

        checkpoint = self._restored
        if checkpoint is None:
            return
        if checkpoint.contents.budget != self.budget:
            self._check_extendable()
        for name in objects:
            self._restore(checkpoint, name)
        if checkpoint.contents.has_joined:
            self._warn(
                f"{', '.join(objects)}: restored from a rank that had joined the run late. "
                "A step count or a moving average in that state lacks the steps that it missed"
            )
        if checkpoint.contents.budget == self.budget:
            # Creating a scheduler has overwritten the restored learning rates.
            for name, optimizer in self._optimizers.items():
                saved_groups = _saved_groups(optimizer, checkpoint.states[name])
                for group, saved in zip(optimizer.param_groups, saved_groups, strict=False):
                    group.update(saved, params=group["params"])

    def encode(self, add_tensor: AddTensor) -> dict[str, Any]:
        """Returns the result of `encode_state` for each object. Raises ConfigurationError."""
        states = {}
        for name, value in self._objects.items():
            states[name] = encode_state(_state_of(name, value), name, add_tensor)
        return states

    def restore(self, checkpoint: Checkpoint, restores_model: bool) -> None:
        """Restores the optimizers, the model if `restores_model`, and objects registered later.

        Raises ConfigurationError if the checkpoint does not fit them.
        """
        contents = checkpoint.contents
        if contents.shapes != self.shapes:
            raise ConfigurationError(f"{checkpoint.path} belongs to another model. {_REMEDY}")
        if contents.hyperparameters != self.hyperparameters:
            self._warn(
                f"the script sets {self.hyperparameters}, but the resumed run began with "
                f"{escape_controls(contents.hyperparameters)} and keeps its own values. To train "
                "with other values, use another folder"
            )
            self.hyperparameters = contents.hyperparameters
        if restores_model:
            self._restore(checkpoint, "model")
        for name in self._optimizers:
            self._restore(checkpoint, name)
        self._restored = checkpoint
        self.is_from_late_joiner = contents.has_joined

    def step_done(self) -> None:
        """Ends the registration at the first step, and warns if a scheduler is not registered."""
        if self._has_stepped:
            return
        self._has_stepped = True
        self._restored = None
        # A scheduler adds this key to the parameter groups of its optimizer.
        is_scheduled = any("initial_lr" in group for group in self._param_groups())
        if is_scheduled and not self._schedulers():
            self._warn(
                "the optimizer has a learning rate scheduler that checkpoints do not include, so a "
                "resumed run would restart its schedule. Call "
                "averaging.register_state(scheduler=scheduler) before the first step"
            )

    def _schedulers(self) -> list[Any]:
        """Returns the registered schedulers, even if they do not derive from LRScheduler."""
        return [value for value in self._objects.values() if hasattr(value, "optimizer")]

    def _check_extendable(self) -> None:
        """Raises ConfigurationError unless the schedulers can be replayed for another budget."""
        schedulers = self._schedulers()
        is_from_torch = all(isinstance(each, LRScheduler) for each in schedulers)
        if not is_from_torch or len({each.optimizer for each in schedulers}) < len(schedulers):
            raise ConfigurationError(
                "the budget has changed, and the schedule can follow that only with one "
                "torch.optim.lr_scheduler.LRScheduler per optimizer. Do not register the "
                "schedulers, and set the learning rate from the epoch or from averaging.progress"
            )

    def _param_groups(self) -> list[dict[str, Any]]:
        optimizers = self._optimizers.values()
        return [group for optimizer in optimizers for group in optimizer.param_groups]

    def _restore(self, checkpoint: Checkpoint, name: str) -> None:
        if name not in checkpoint.states:
            raise ConfigurationError(f"{checkpoint.path} has no state for {name!r}. {_REMEDY}")
        try:
            self._load(name, checkpoint.states[name], checkpoint.contents)
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            detail = f"{type(error).__name__}: {error}".splitlines()[-1].strip("\t .")
            raise ConfigurationError(
                f"{checkpoint.path} does not fit {name}: {escape_controls(detail)}. {_REMEDY}"
            ) from error

    def _load(self, name: str, state: Any, contents: Contents) -> None:
        """Loads `state` into an object, which must not keep the tensors of the mapped file."""
        value = self._objects[name]
        is_extended = contents.budget != self.budget
        follows_steps = isinstance(value, LRScheduler) and not isinstance(value, ReduceLROnPlateau)
        if isinstance(value, nn.Module):
            _load_module(value, state)
        elif isinstance(value, Optimizer):
            if len(state["param_groups"]) > len(value.param_groups):
                self._warn(
                    f"{name} had more parameter groups in the checkpoint. The script must add them "
                    "again, with new state"
                )
            _load_optimizer(value, state, is_extended)
        elif is_extended and follows_steps:
            # Its state dict would bring back the length of the old schedule.
            _replay_scheduler(value, state, contents.position["epochs_done"])
        elif isinstance(value, torch.GradScaler) and not state:
            pass  # it was disabled on the machine that saved it, so this scaler starts anew
        elif isinstance(value, MutableMapping):
            value.update(copy.deepcopy(state))
        else:
            value.load_state_dict(copy.deepcopy(state))


def _describe(group: Mapping[str, Any]) -> str:
    names = ("lr", "weight_decay", "momentum", "betas")
    return ", ".join(f"{name}={group[name]}" for name in names if group.get(name))


def _state_of(name: str, value: Any) -> Any:
    if isinstance(value, MutableMapping):
        return value
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return value.state_dict()
    raise ConfigurationError(
        f"{name!r} needs the methods state_dict and load_state_dict to be part of a checkpoint. "
        "Put plain values into a dict, and register that"
    )


def _load_module(module: nn.Module, state: Mapping[str, Any]) -> None:
    # The module's own state dict has the versions of its layers, without which some cannot load.
    loaded = module.state_dict()
    loaded.clear()
    loaded.update(state)
    module.load_state_dict(loaded)


def _load_optimizer(optimizer: Optimizer, state: Mapping[str, Any], is_extended: bool) -> None:
    """Loads the state of the parameter groups that the optimizer has by now."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    copies = {}
    for index, parameter in enumerate(parameters):
        if values := state["state"].get(index):
            copies[index] = {key: _copy_like(parameter, value) for key, value in values.items()}
    optimizer.load_state_dict({"state": copies, "param_groups": _saved_groups(optimizer, state)})

    # A run that has stopped at the very end of an epoch resumes with `scheduler.step()`. PyTorch
    # would warn that the optimizer has never stepped, because its state dict does not record that.
    optimizer._opt_called = True  # type: ignore[attr-defined]
    if is_extended:
        # A scheduler that is created later starts from this value.
        for group in optimizer.param_groups:
            group["lr"] = group.get("initial_lr", group["lr"])


def _copy_like(parameter: Tensor, value: Any) -> Any:
    """Returns a copy of a value in an optimizer's state, in the layout of its `parameter`."""
    has_its_shape = isinstance(value, Tensor) and value.shape == parameter.shape
    # Fused kernels need equal strides, as in channels_last.
    if has_its_shape and not parameter.is_contiguous():
        return torch.empty_like(parameter, dtype=value.dtype).copy_(value)
    return copy.deepcopy(value)


def _saved_groups(optimizer: Optimizer, state: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the saved parameter groups, with the optimizer's options that depend on the machine.

    The optimizer keeps its choice of kernels, and any option that the checkpoint lacks because
    another version of PyTorch saved it.
    """
    groups = []
    for own, saved in zip(optimizer.param_groups, state["param_groups"], strict=False):
        kept = {key: own[key] for key in own if key in _IMPLEMENTATION_OPTIONS or key not in saved}
        groups.append(copy.deepcopy(saved) | kept)
    return groups


def _replay_scheduler(scheduler: Any, state: Mapping[str, Any], epochs: int) -> None:
    """Steps a new scheduler to the step count in `state`, keeping the new schedule's length."""
    while "last_epoch" not in state:  # a ChainedScheduler has only the counts of its parts
        state = state["_schedulers"][0]
    for group, lr in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr(), strict=False):
        group["lr"] = lr  # most schedulers derive the next learning rate from the current one
    steps = state["last_epoch"]
    if steps == epochs - 1:  # the final checkpoint precedes the step that ends the last epoch
        steps = epochs
    # PyTorch would warn that the scheduler steps before its optimizer.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        for _ in range(steps):
            scheduler.step()
