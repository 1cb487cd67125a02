"""Detects frozen parameters that an optimizer begins to train during a run.

Until then they are not averaged, and need neither memory nor traffic.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.replica.replica import Replica
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.lifecycle.phase import RunLifecycle
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters


class TrainedParameterMonitor(RuntimeComponent):
    """Finds parameters that are not averaged although an optimizer trains them."""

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
        self._extends = extends
        # `find` examines the optimizers again if they have another number of parameters.
        self._checked = len(optimizer_parameters(optimizers))
        self._initial = {id(parameter): parameter for parameter in model.parameters()}
        self._frozen = replica.layout.frozen
        if not extends:  # the layout may be that of a copy of the model
            self._frozen = {
                name: parameter
                for name, parameter in model.named_parameters()
                if not parameter.requires_grad and name not in replica.layout.local
            }
        self._trained: list[str] = []  # the communicator reads it

    def step_done(self) -> None:
        """Looks for frozen parameters that are among an optimizer's and get gradients."""
        # The communicator could see a parameter unfrozen before the script has loaded its values.
        candidates = {}
        for name, parameter in self._frozen.items():
            if parameter.requires_grad or parameter.grad is not None:
                candidates[name] = id(parameter)
        if candidates:
            optimized = set(map(id, optimizer_parameters(self._optimizers)))
            self._trained = [name for name, key in candidates.items() if key in optimized]

    def find(self) -> list[str]:
        """Returns the parameters to add to the layout. The communicator calls it before each round.

        Raises ConfigurationError for a parameter that cannot be averaged.
        """
        parameters = optimizer_parameters(self._optimizers)
        if len(parameters) != self._checked:
            self._check_added(parameters)
        names = self._trained
        if not self._extends:
            if names:
                raise ConfigurationError(
                    f"{self._lifecycle.where}: {names[0]!r} was frozen when lasgd.attach was "
                    "called and is trainable now. Only the algorithm lasgd without multi-GPU nodes "
                    "supports that. Attach again after unfreezing"
                )
            return []
        self._frozen = self._replica.layout.frozen
        return [name for name in names if name in self._frozen]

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
