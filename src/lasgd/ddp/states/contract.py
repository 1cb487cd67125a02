"""The interface of the three states of a run. Its methods are in the order of a step."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar

from torch import Tensor, nn

from lasgd.ddp.checks.verdict import NOTHING, Verdict
from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.reports import Kind, Status


class State:
    """How the ranks synchronize. The defaults are those of a run with one model."""

    kind: ClassVar[Kind]

    def reading(self, module: nn.Module | None, access: Access) -> AbstractContextManager[None]:
        """Returns a context in which the program reads a `module`, or any model."""
        return nullcontext()

    def allowed_lead(self, wrappers: int) -> int:
        """Returns by how many backward passes a rank may be ahead of the slowest one."""
        return wrappers  # the ranks wait for each other in the all-reduce anyway

    def add_facts(self, status: Status, model: WrappedModel) -> Status:
        """Returns the `status` of a backward pass of `model`, with what this state has noticed."""
        return status

    def judge(self, statuses: Mapping[int, Status]) -> Verdict:
        """Returns whether the state can last, given the statuses of all nodes at one pass."""
        return NOTHING

    def read_norm_ratio(self, parameters: int, gradients: Iterable[Tensor]) -> float:
        """Returns the factor by which the norm of these gradients would be smaller under DDP."""
        return 1.0

    def before_step(self) -> None:
        """Called before the first optimizer of a step."""

    def after_step(self, skipped: int) -> None:
        """Called after its last optimizer. A GradScaler has `skipped` so many recent steps."""

    def wait_last_mean(self) -> bool:
        """Gives the models their mean before the training ends. Returns if that is possible now."""
        return True

    def close(self) -> None:
        """Ends the state."""
