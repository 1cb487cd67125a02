"""What the coordinator knows about one model, whichever library has wrapped it."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lasgd.ddp.ranks.handshake import Handshake
from lasgd.system.devices import CPU
from lasgd.system.torch_distributed import local_tensor

ROUND_S = 0.002
CPU_BYTES_PER_S = 500e6
"""Averaging is expected to add ROUND_S to a step, and to process a model on a CPU at this rate. The
trial shows if it costs more (decision.py)."""


class Reduction:
    """A model that is either exact or averaged. A subclass reports its passes to a coordinator."""

    grid: Any = None
    """The `Grid` of a sharded model."""

    def __init__(
        self,
        mode: str,
        coordinator: Any,
        handshake: Handshake,
        module: nn.Module,
        parameters: list[Tensor],
    ):
        self.mode = mode
        self.number = 0
        """Its place among all wrappers of the program."""
        self.coordinator = coordinator
        self.handshake = handshake
        self.module = module
        self.parameters = parameters
        """The parameters or the shards whose gradients an exact pass reduces."""
        self.compared: list[Tensor] = []
        """The parameters whose gradients reveal unlike data, unless those are the averaged ones."""
        self.device = parameters[0].device if parameters else CPU
        self.is_averaged = False
        self.has_drifted = False
        """Whether the replicas have taken local steps since they were last made equal."""
        self.expects_pass = False
        own = list(map(local_tensor, parameters))
        self.gradient_bytes = sum(each.nbytes for each in own)
        """The size of the dense gradients."""
        on_cpu_bytes = sum(each.nbytes for each in own if each.is_cpu)
        self.averaging_cost_s = ROUND_S + on_cpu_bytes / CPU_BYTES_PER_S
        self.first_forward_s: float | None = None
        """When the first forward pass began: None before it, and 0 after the first pass."""
        self.different_buffers: dict[str, tuple[nn.Module, str]] = {}
        """The buffers that are broadcast while averaging, each with its module and its key."""
        self._handles: list[RemovableHandle] = []

    def find_obstacle(self) -> str:
        """Returns why this model cannot be averaged, or ""."""
        return 'the mode is "exact"' if self.mode == "exact" else ""

    def find_buffers(self) -> dict[str, tuple[nn.Module, str]]:
        """Returns the buffers that the plain program keeps equal on all ranks."""
        return {}

    def find_root(self) -> nn.Module:
        """Returns the model itself, which `module` may refer to only weakly."""
        return next(self.module.modules())

    def find_copies(self) -> dict[Tensor, dict[int, Tensor]]:
        """Returns where the model keeps the values of the ranks' `parameters`, if not in those."""
        return {}

    def find_model_weights(self) -> list[Tensor]:
        """Returns the same memory as `find_copies`, divided into the model's own tensors."""
        return []

    def renew_gathered(self) -> None:
        """Replaces what was gathered from the shards, which have changed. Collective over a row."""

    def remove_hooks(self) -> None:
        """Stops observing the backward passes."""
        self.expects_pass = False
        while self._handles:
            self._handles.pop().remove()
