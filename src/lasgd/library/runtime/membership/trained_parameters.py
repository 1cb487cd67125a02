"""Detects frozen parameters that begin to change during a run.

Until then they are not averaged, and need neither memory nor traffic. A parameter changes if an
optimizer trains it, or if the script updates it, as in an exponential moving average. The latter is
found by comparing a few of its elements now and then (docs/design/0037-external-writes.md).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.model_fingerprint import sampling_stride
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.lifecycle.phase import RunLifecycle
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

SAMPLED_ELEMENTS = 64
MAX_STEPS_BETWEEN_COMPARISONS = 128


def sample_elements(tensor: Tensor) -> Tensor:
    """Returns SAMPLED_ELEMENTS float32 values from all over a dense `tensor` that is not empty."""
    size = tensor.numel()
    stride = sampling_stride(size, SAMPLED_ELEMENTS)
    positions = torch.arange(SAMPLED_ELEMENTS, device=devices.CPU).mul_(stride).remainder_(size)
    flat = tensor.detach().as_strided((size,), (1,))
    return flat.index_select(0, devices.to_device(positions, tensor.device)).float()


def _top_module(name: str) -> str:
    return name.partition(".")[0]


def _can_sample(parameter: Tensor, device: torch.device) -> bool:
    is_plain = type(parameter.data) is Tensor  # not a subclass, such as a quantized weight
    has_values = parameter.is_floating_point() and parameter.numel() > 0
    return is_plain and has_values and parameter.device == device


class TrainedParameterMonitor(RuntimeComponent):
    """Finds parameters that are not averaged although an optimizer or the script changes them."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        replica: Replica,
        run_state: SharedRunState,
        lifecycle: RunLifecycle,
        extends: bool,
    ):
        """Unless the run `extends` its layout by such parameters, they are an error."""
        self._model = model
        self._optimizers = optimizers
        self._replica = replica
        self._run_state = run_state
        self._lifecycle = lifecycle
        # `find` examines the optimizers again if they have another number of parameters.
        self._checked = len(optimizer_parameters(optimizers))
        self._initial = {id(parameter): parameter for parameter in model.parameters()}
        self._extends = extends
        self._steps = 0
        layout = replica.layout
        self._frozen: dict[str, Tensor] = {}  # those that must stay frozen without `extends`
        for name, parameter in model.named_parameters():
            if not parameter.requires_grad and name not in layout.local:
                self._frozen[name] = parameter
        self._watched: dict[str, Tensor] = {}  # those whose elements are compared
        if extends:
            for name, parameter in layout.frozen.items():
                if _can_sample(parameter, layout.device):
                    self._watched[name] = parameter
        self._trainable: list[str] = []  # frozen until recently; the communicator reads it
        self._samples: Tensor | None = None
        self._has_changed: devices.HostCopy | None = None  # the communicator reads it

    def step_done(self) -> None:
        """Looks for frozen parameters that were trained, or that differ from the first step's."""
        # This is not done by the communicator, which could see a parameter unfrozen before it can
        # learn of what else the script has written between the same two steps.
        self._trainable = self._find_trainable()
        if not self._watched:
            return
        self._steps += 1
        is_power_of_two = self._steps.bit_count() == 1
        is_due = is_power_of_two or self._steps % MAX_STEPS_BETWEEN_COMPARISONS == 0
        if self._samples is None:
            self._samples = self._sample()
        elif is_due or self._replica.counters.has_requested(RankRequestFlags.EXTEND):
            self._compare()

    def _compare(self) -> None:
        if self._samples is not None:
            self._has_changed = devices.HostCopy((self._sample() != self._samples).any(1))

    def find(self, is_last: bool = False) -> dict[str, bool]:
        """Returns the parameters to add to the layout, and whether an optimizer trains each.

        The communicator calls it before each round. Raises ConfigurationError for a parameter that
        cannot be averaged. With `is_last`, the training thread asks which ones have changed by the
        end of the run.
        """
        parameters = optimizer_parameters(self._optimizers)
        if len(parameters) != self._checked:
            self._check_added(parameters)
        frozen = self._not_averaged()

        names = []
        if is_last:
            self._compare()
            names += self._find_changed()
        else:
            names += self._trainable
            if names and not self._extends:
                raise ConfigurationError(
                    f"{self._lifecycle.where}: {names[0]!r} was frozen when lasgd.attach was "
                    "called and is trainable now. Only the algorithm lasgd without multi-GPU nodes "
                    "supports that. Attach again after unfreezing"
                )
            names += self._select_begun(self._find_changed())

        # A resumed run begins with the initial layout, and adds the checkpoint's parameters again.
        found = dict(self._replica.resumed_additions)
        if names:
            optimized = set(map(id, parameters))
            for name in names:
                if name in frozen:
                    found[name] = id(frozen[name]) in optimized
        return {name: is_optimized for name, is_optimized in found.items() if name in frozen}

    def _not_averaged(self) -> Mapping[str, Tensor]:
        return self._replica.layout.frozen if self._extends else self._frozen

    def _find_trainable(self) -> list[str]:
        """Returns the frozen parameters that are among an optimizer's and get gradients."""
        candidates = {}
        for name, parameter in self._not_averaged().items():
            if parameter.requires_grad or parameter.grad is not None:
                candidates[name] = id(parameter)
        if not candidates:
            return []
        optimized = set(map(id, optimizer_parameters(self._optimizers)))
        return [name for name, key in candidates.items() if key in optimized]

    def _find_changed(self) -> list[str]:
        """Returns the parameters that differed from their samples in the latest comparison."""
        has_changed = self._has_changed  # read once, because the training thread replaces it
        if has_changed is None:
            return []
        return list(compress(self._watched, has_changed.wait().tolist()))

    def _select_begun(self, changed: list[str]) -> list[str]:
        """Returns those of the `changed` parameters whose module all ranks have begun to update.

        Ranks begin a weight average at different times. Until the last one has, the mean would
        contain that rank's initial weights, and an average with equal weights never forgets them.
        """
        shared_modules = set(map(_top_module, self._replica.layout.added))
        begun = [name for name in changed if _top_module(name) in shared_modules]
        self._replica.counters.request(RankRequestFlags.UPDATES_FROZEN, len(begun) < len(changed))
        if self._run_state.membership.num_updating_frozen == self._run_state.world_size:
            return changed
        return begun

    def _sample(self) -> Tensor:
        samples = [sample_elements(parameter) for parameter in self._watched.values()]
        return torch.stack(samples).nan_to_num_()  # NaN would differ from itself

    def _check_added(self, parameters: Sequence[Tensor]) -> None:
        # A parameter that replaced an averaged one in its module is averaged instead of it.
        covered = {*self._initial, *(id(slot.tensor()) for slot in self._replica.layout.slots)}
        for parameter in parameters:
            if parameter.requires_grad and id(parameter) not in covered:
                label = self._describe(parameter)
                raise ConfigurationError(
                    f"{self._lifecycle.where}: the parameter {label} has been given to an "
                    "optimizer, but was not in the model when lasgd.attach was called, and would "
                    "not be averaged. Add it to the model before attach, frozen if necessary"
                )
        self._checked = sum(id(parameter) in covered for parameter in parameters)

    def _describe(self, parameter: Tensor) -> str:
        for name, candidate in tuple(self._model.named_parameters()):
            if candidate is parameter:
                return repr(name)
        return f"of shape {tuple(parameter.shape)}"
