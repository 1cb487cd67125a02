"""What lasgd knows about the program's models, whichever library has wrapped them."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lasgd.ddp.ranks.grid import Grid
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.system.devices import CPU
from lasgd.system.torch_distributed import local_tensor

ROUND_S = 0.002
CPU_BYTES_PER_S = 500e6
"""Averaging is expected to add ROUND_S to a step, and to process a model on a CPU at this rate. The
trial shows if it costs more (decision.py)."""

IS_COMPRESSED = 'the mode is "compressed"'
UNEVEN_INPUTS = "the program trains within join() for uneven inputs"


class WrappedModel:
    """A model that is exact, compressed or averaged. A subclass reports its passes."""

    grid: Grid | None = None
    """The rows and columns of a sharded model."""

    def __init__(
        self,
        mode: str,
        handshake: Handshake,
        module: nn.Module,
        parameters: list[Tensor],
    ):
        self.mode = mode
        self.number = 0
        """Its index among all wrappers of the program."""
        self.handshake = handshake
        self.module = module
        self.parameters = parameters
        """The parameters or the shards whose gradients an exact pass reduces."""
        self.compared: list[Tensor] = []
        """The parameters whose gradients reveal unlike data, unless those are the averaged ones."""
        self.device = parameters[0].device if parameters else CPU
        self.is_averaged = False
        self.has_scaler = False
        """Whether any rank had a GradScaler when the averaging began."""
        self.has_drifted = False
        """Whether the replicas have taken local steps since they were last made equal."""
        self.expects_pass = False
        own = list(map(local_tensor, parameters))
        self.gradient_bytes = sum(each.nbytes for each in own)
        """The size of the dense gradients."""
        self.element_bits = 8 * self.gradient_bytes / max(1, sum(each.numel() for each in own))
        on_cpu_bytes = sum(each.nbytes for each in own if each.is_cpu)
        self.averaging_cost_s = ROUND_S + on_cpu_bytes / CPU_BYTES_PER_S
        self.first_forward_s: float | None = None
        """When the first forward pass began: None before it, and 0 after the first pass."""
        self.is_joining = False
        """Whether the program is within a `join` for uneven inputs."""
        self.drifted_frozen: list[Tensor] = []
        """The frozen weights that must be made equal along with the trained ones."""
        self.has_drifted_masks = False
        self._handles: list[RemovableHandle] = []

    def find_need_for_exact(self) -> str:
        """Returns why this model can be neither averaged nor compressed, or ""."""
        return 'the mode is "exact"' if self.mode == "exact" else ""

    def find_obstacle(self) -> str:
        """Returns why this model cannot be averaged, or ""."""
        if self.mode == "compressed":
            return IS_COMPRESSED
        return UNEVEN_INPUTS if self.is_joining else self.find_need_for_exact()

    def find_masks(self) -> dict[str, Tensor]:
        """Returns the other tensors that a module keeps in the shape of one of its matrices."""
        return {}

    def find_frozen(self) -> list[Tensor]:
        """Returns the weights beside `parameters` that the plain program keeps equal."""
        return []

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


class WrappedModels:
    """The models of the current training, which ends when the program wraps another one later."""

    def __init__(self) -> None:
        self.passes = 0
        """The synchronized backward passes of this training."""
        self.obstacle = ""
        """Why it must not be averaged again. That may be known on one rank only."""
        self.are_sharded = False
        """Whether the ranks of a machine hold one replica together."""
        self._models: dict[WrappedModel, None] = {}  # as an ordered set
        self._numbers = itertools.count()

    def __iter__(self) -> Iterator[WrappedModel]:
        return iter(list(self._models))  # a copy, because a finalizer may remove one at any time

    def __len__(self) -> int:
        return len(self._models)

    def add(self, model: WrappedModel) -> None:
        """Adds a new model. After any pass, it begins another training."""
        if self.passes:
            self.passes = 0
            self.obstacle = ""
            self._models.clear()
        model.number = next(self._numbers)
        self._models[model] = None
        self.are_sharded = all(each.grid for each in self)

    def add_earlier(self, model: WrappedModel) -> None:
        """Adds a model of an earlier training, which the program trains along with the others."""
        self._models[model] = None

    def remove(self, model: WrappedModel) -> None:
        """Forgets a model. A finalizer may call it."""
        self._models.pop(model, None)

    def add_pass(self) -> None:
        """Counts a synchronized backward pass."""
        self.passes += 1

    def forbid_averaging(self, reason: str) -> None:
        """Sets the `obstacle`."""
        self.obstacle = reason

    @property
    def in_use(self) -> list[WrappedModel]:
        """The models that have had a forward pass with gradients."""
        return [each for each in self if each.first_forward_s is not None]

    @property
    def parameters(self) -> list[Tensor]:
        """The parameters or the shards of all models."""
        return [parameter for each in self for parameter in each.parameters]

    @property
    def have_equal_replicas(self) -> bool:
        """Whether no model takes local steps, or has yet to be made equal after them."""
        return not any(each.is_averaged or each.has_drifted for each in self)

    def has_gradient_among(self, tensors: Iterable[Tensor]) -> bool:
        """Returns whether any of the tensors is the gradient of a model's parameter."""
        ids = set(map(id, tensors))
        return any(id(each.grad) in ids for model in self for each in model.parameters)
