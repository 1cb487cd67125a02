"""Detects parameters that begin to change during a run, so that frozen ones need neither memory nor traffic before."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import compress

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.replica import Replica
from lasgd.library.core.write_detector import sampling_stride
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.lifecycle.phase import RunLifecycle
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

SAMPLED_ELEMENTS = 64
MAX_STEPS_BETWEEN_COMPARISONS = 128


def sample_elements(tensor: Tensor) -> Tensor:
    """Returns SAMPLED_ELEMENTS elements from all over a dense `tensor` that is not empty, as float32."""
    size = tensor.numel()
    stride = sampling_stride(size, SAMPLED_ELEMENTS)
    positions = [index * stride % size for index in range(SAMPLED_ELEMENTS)]
    return tensor.detach().as_strided((size,), (1,))[positions].float()


class TrainedParameterMonitor(RuntimeComponent):
    """Finds parameters that are not averaged although an optimizer trains them, or the script updates them (an EMA)."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        replica: Replica,
        lifecycle: RunLifecycle,
        extends: bool,
    ):
        """Unless the run `extends` its layout by such parameters, they are an error."""
        self._model = model
        self._optimizers = optimizers
        self._replica = replica
        self._lifecycle = lifecycle
        self._checked = len(optimizer_parameters(optimizers))
        self._initial = {id(parameter): parameter for parameter in model.parameters()}
        self._extends = extends
        self._steps = 0
        layout = replica.layout
        self._frozen = {
            name: p
            for name, p in model.named_parameters()
            if not (p.requires_grad or name in layout.local)
        }
        self._watched = {
            name: p
            for name, p in layout.frozen.items()
            if extends
            and p.is_floating_point()
            and p.device == layout.device
            and type(p.data) is Tensor
            if p.numel() > 0
        }
        self._ignored: frozenset[str] = frozenset()
        self._samples: Tensor | None = None
        self._has_changed: Tensor | None = None  # on the model's device; the communicator reads it

    def ignore(self, names: Iterable[str]) -> None:
        """Stops reporting these frozen parameters when the script changes them."""
        self._ignored = self._ignored.union(names)

    def step_done(self) -> None:
        """Samples the frozen parameters after the first step, and compares them with that sample now and then."""
        if not self._watched:
            return
        self._steps += 1
        is_due = self._steps.bit_count() == 1 or self._steps % MAX_STEPS_BETWEEN_COMPARISONS == 0
        if self._samples is None:
            self._samples = self._sample()
        elif is_due or self._replica.counters.wants_extension:
            self._compare()

    def _compare(self) -> None:
        if self._samples is not None:
            has_changed = (self._sample() != self._samples).any(1)
            self._replica.fences.after_training()
            self._has_changed = has_changed

    def find(self, is_last: bool = False) -> dict[str, bool]:
        """Returns the names of the parameters to add to the layout, and whether an optimizer trains each.

        The communicator calls it before each round. Raises ConfigurationError for one that cannot
        be averaged.
        """
        layout = self._replica.layout
        parameters = optimizer_parameters(self._optimizers)
        if len(parameters) != self._checked:
            self._check_added(parameters)
        frozen = layout.frozen if self._extends else self._frozen
        trained = (
            {id(p) for p in parameters if p.requires_grad or p.grad is not None}
            if frozen and not is_last
            else ()
        )
        names = [name for name, parameter in frozen.items() if id(parameter) in trained]
        if names and not self._extends:
            raise ConfigurationError(
                f"{self._lifecycle.where}: {names[0]!r} was frozen when lasgd.attach was called "
                "and is trainable now. Only the algorithm lasgd without multi-GPU nodes supports "
                "that. Attach again after unfreezing"
            )
        if is_last:
            self._compare()
        if (has_changed := self._has_changed) is not None:
            with self._replica.fences.side_stream():
                self._replica.fences.before_reading()
                changed = compress(self._watched, has_changed.tolist())
                names += [name for name in changed if name not in self._ignored]
        optimized = set(map(id, parameters)) if names else ()
        found = {
            **self._replica.resumed_additions,
            **{name: id(frozen[name]) in optimized for name in names if name in frozen},
        }
        return {name: is_optimized for name, is_optimized in found.items() if name in frozen}

    def _sample(self) -> Tensor:
        samples = [sample_elements(parameter) for parameter in self._watched.values()]
        return torch.stack(samples).nan_to_num_()

    def _check_added(self, parameters: Sequence[Tensor]) -> None:
        # A parameter that replaced an averaged one in its module is averaged instead of it.
        covered = {*self._initial, *(id(slot.tensor()) for slot in self._replica.layout.slots)}
        for parameter in parameters:
            if parameter.requires_grad and id(parameter) not in covered:
                names = [
                    repr(name)
                    for name, other in tuple(self._model.named_parameters())
                    if other is parameter
                ]
                label = names[0] if names else f"of shape {tuple(parameter.shape)}"
                raise ConfigurationError(
                    f"{self._lifecycle.where}: the parameter {label} has been given to an "
                    "optimizer, but was not in the model when lasgd.attach was called, and would "
                    "not be averaged. Add it to the model before attach, frozen if necessary"
                )
        self._checked = sum(id(parameter) in covered for parameter in parameters)
