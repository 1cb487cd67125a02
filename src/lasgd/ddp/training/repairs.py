"""Makes the replicas equal when the averaging ends, and keeps them so in the safe states."""

from __future__ import annotations

from lasgd.ddp.checks.unaveraged import Samples
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.states.equalizing import wait_equal_wrappers

COMPARED_PASSES = 64
"""After a return to a safe state, the replicas of a DDP wrapper are compared this often."""
SUSPECT_PASSES = 8
"""The interval instead, while the program may still hold something that has come to differ."""
MAX_REPAIRS = 2
"""The weights may differ once before the ranks share their rates, and again if a mask changes."""

EQUALIZED = "from the mean weights, with the first machine's optimizer state"
KEEP_DIFFERING = (
    "the weights of the ranks keep coming to differ, although they have one gradient. While they "
    "were averaged, the program has derived something from its own gradients or weights, such as a "
    "mask, which lasgd cannot make equal. Start again with LASGD_DDP=compressed, which gives all "
    "ranks one model"
)


class Repairs:
    """All methods that wait are collective."""

    def __init__(self, run: RunContext):
        self.is_suspect = False
        """Whether something that DDP keeps equal has come to differ in the current training."""
        self._run = run
        self._repairs = 0  # the latest comparisons in a row that have found different weights

    @property
    def is_due(self) -> bool:
        """Whether the replicas of a run that was averaged should be compared at this pass."""
        interval = SUSPECT_PASSES if self.is_suspect else COMPARED_PASSES
        return self._run.models.passes % interval == 0

    def wait_equalized(self, model: WrappedModel) -> None:
        """Makes the replicas of a model equal, for its first safe pass."""
        # Other DDP wrappers may never make another pass. They remain marked all the same, since
        # they may still step with a local gradient.
        others = [] if model.grid else self._find_drifted()
        wait_equal_wrappers([model, *others], self._run.optimizers, self._run.cluster)
        model.has_drifted = False

    def wait_all_equalized(self) -> None:
        """Makes the replicas of all DDP wrappers equal now."""
        drifted = self._find_drifted()
        wait_equal_wrappers(drifted, self._run.optimizers, self._run.cluster)
        for model in drifted:
            model.has_drifted = False

    def _find_drifted(self) -> list[WrappedModel]:
        safe = (each for each in self._run.models if not (each.grid or each.is_averaged))
        return [each for each in safe if each.has_drifted]

    def wait_compared(self, model: WrappedModel) -> None:
        """Makes the weights equal if the ranks have loaded their own replicas. Raises PeerError."""
        run = self._run
        # One gradient would keep them different. A program that asks for exact DDP or has its own
        # hook may want that. Sharded models have a check of their own (shard_copies.py).
        is_exempt = model.grid or model.is_joining or model.find_need_for_exact()
        is_compared = run.models.have_equal_replicas and not is_exempt
        own = Samples(model.parameters).wait_checksum() if is_compared else 0
        differ = len(set(run.cluster.wait_gathered("the replicas", own, int))) > 1
        self._repairs = (self._repairs + 1) * differ
        if self.is_suspect and self._repairs > MAX_REPAIRS:
            run.lockstep.raise_failure(KEEP_DIFFERING)
        if differ:
            run.monitor.say(f"the weights of the ranks differ, so they continue {EQUALIZED}")
            wait_equal_wrappers(run.models, run.optimizers, run.cluster)
