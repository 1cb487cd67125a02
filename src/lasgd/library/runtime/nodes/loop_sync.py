"""Decides at which step the results of averaging take effect in the training loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from torch import Tensor, nn

from lasgd.library.core.status.rank_counters import RankRequestFlags
from lasgd.library.core.tensors.flat_layout import ModelFragment
from lasgd.library.core.weighting.speed_weighting import LocalScaling
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.lifecycle.component import RuntimeComponent


class LoopSync(RuntimeComponent):
    """The synchronization of a lone rank, on which everything takes effect at once.

    The subclasses in node_sync.py defer it until the ranks of a node have exchanged their status.
    There, every `wait_...` method is collective over the node.
    """

    def __init__(self, context: RankContext, reset_optimizers: Callable[[], None]):
        self.loop_state = context.run_state
        """The progress of the run as the training loop sees it, equal on all ranks of a node."""
        self._context = context
        self._reset_optimizers = reset_optimizers

    def local_scaling(self) -> LocalScaling:
        """Returns what the hyperparameters of this rank's next local step depend on."""
        return self._context.run_state.local_scaling(self._context.counters)

    def may_merge(self, pending: Iterable[ModelFragment]) -> bool:
        """Returns whether the corrections of these fragments may be applied now."""
        return True

    def record_applied(self, fragment: ModelFragment) -> None:
        """Learns that a correction has changed this fragment of the model."""

    def record_recovery(self) -> None:
        """Learns that the model has been reset to the mean of the other ranks."""
        self._reset_optimizers()

    def request_leave(self) -> None:
        """Makes this rank leave the run. Signal-safe."""
        self._context.counters.request(RankRequestFlags.LEAVING)

    def wait_attached(self) -> None:
        """Gives all ranks of the node the initial model and state."""

    def wait_before_step(self) -> None:
        """Prepares an optimizer step."""

    def wait_synchronized(self) -> None:
        """Exchanges the status with the other ranks of the node, outside of a step boundary."""

    def wait_mean_distributed(
        self, model: nn.Module, state: dict[str, Tensor], mean: Tensor | None
    ) -> None:
        """Writes the leader's flat `mean` into `state`, a copy of the state dict of `model`."""

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run."""
