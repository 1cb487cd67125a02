"""Makes the ranks of a multi-GPU node act on averaging results at the same optimizer step.

These ranks train synchronously, so one that left the loop early would block the others, and under DDP their weights
must stay equal. They therefore exchange their status at step boundaries:

    end of the run, epochs, checkpoints    take effect when local rank 0 has received them
    corrections                            are broadcast by the rank that has averaged the shard
    recovery from divergence               involves all ranks of the node, which apply the mean in the same step

If the exchange is slow compared with a step, it runs only every few steps, and corrections are deferred until then.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, auto

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.core.flat_layout import FlatLayout, ModelFragment
from lasgd.core.replica import Replica
from lasgd.core.replica_health import NodeHealth
from lasgd.core.run_state import EndReason, SharedRunState
from lasgd.runtime.lifecycle.component import RuntimeComponent
from lasgd.runtime.membership.multi_gpu_node import MultiGpuNode
from lasgd.transport.base import Transport

BUFFER_BYTES = 25 * 2**20
"""The bucket size of coalesced broadcasts."""

MAX_SYNC_OVERHEAD = 0.02
"""The fraction of training time that status exchanges within a node should not exceed."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

END_REASONS = (None, *EndReason)


class NodeStatusField(IntEnum):
    """The columns of the status table that the ranks of a node all-reduce."""

    END = 0
    PROGRESS = auto()
    CHECKPOINT = auto()
    DURABLE_CHECKPOINT = auto()
    EVALUATION = auto()
    WANTS_STOP = auto()
    RECOVERY = auto()
    HAS_RECOVERED = auto()
    APPLIED_BEGIN = auto()
    APPLIED_END = auto()
    STEPS = auto()
    LR_SCALE = auto()
    HAS_FINAL_AVERAGE = auto()


class ReplicaResetStage(IntEnum):
    """The progress of a diverged rank in replacing its weights by the mean of the other ranks."""

    NONE = 0
    IN_PROGRESS = 1
    READY = 2  # the rank has the complete mean and applies it once the whole node has


NODE_HEALTH = {
    frozenset({ReplicaResetStage.NONE}): NodeHealth.HEALTHY,
    frozenset({ReplicaResetStage.READY}): NodeHealth.READY,
}
"""The health of a node whose ranks all report the same stage. In any other case the node is unhealthy."""


@dataclass
class NodeRunState:
    """The progress of the run as all ranks of a node see it at the same optimizer step."""

    end: EndReason | None = None
    progress: float = 0.0
    checkpoint: int = 0
    durable_checkpoint: int = 0
    evaluation: int = 0
    scale: float = 0.0

    def lr_scale(self, rank: int) -> float | None:
        """Returns the factor of the node's learning rate if nodes are weighted by shard, and otherwise None."""
        return self.scale or None

    def resume_from(self, run_state: SharedRunState) -> None:
        """Copies the run's progress into this node's view of it, after a checkpoint has been loaded."""
        self.progress, self.evaluation = run_state.progress, run_state.evaluation
        self.checkpoint, self.durable_checkpoint = run_state.checkpoint, run_state.durable_checkpoint


class NodeSyncIntervalTuner:
    """Chooses the number of steps between status exchanges within a node, from their measured overhead."""

    def __init__(self) -> None:
        self.steps = 1
        """The interval that this rank proposes, in local steps."""
        self._began_s = self._ended_s = 0.0
        self._steps_before = 0
        self._overheads: deque[float] = deque(maxlen=9)

    def begin(self) -> None:
        """Marks the start of a status exchange."""
        self._began_s = time.monotonic()

    def end(self, steps: int) -> None:
        """Marks the end of a status exchange. The next one follows after `steps` local steps."""
        now_s = time.monotonic()
        if self._steps_before:
            step_s = (self._began_s - self._ended_s) / self._steps_before
            self._overheads.append((now_s - self._began_s) / max(step_s, 1e-6))
            self.steps = min(
                MAX_SYNC_INTERVAL, max(1, math.ceil(statistics.median(self._overheads) / MAX_SYNC_OVERHEAD))
            )
        self._ended_s, self._steps_before = now_s, steps


class IntraNodeSync(RuntimeComponent):
    """Synchronizes run progress and corrections among the ranks of a node. Runs on the training thread."""

    def __init__(
        self, node: MultiGpuNode, group: Transport, replica: Replica, run_state: SharedRunState, timeout_s: float
    ):
        """Takes ownership of `group`, the transport between the ranks of this node."""
        self.agreed = NodeRunState()
        self.node, self._group, self._replica, self._run_state = node, group, replica, run_state
        self._timeout_s = timeout_s
        self._layouts = [FlatLayout(shard) for shard in node.shards]
        self._status = torch.zeros(group.world_size, len(NodeStatusField), dtype=torch.float64)
        self._applied_begin, self._applied_end = math.inf, 0.0
        self._has_recovered, self._reset = False, replica.on_recovery
        replica.on_apply, replica.node_health = self._record_applied, NodeHealth.HEALTHY
        self._steps_left = 1  # until the next status exchange
        self._interval = NodeSyncIntervalTuner()

    def on_recovery(self, reset: Callable[[], None]) -> None:
        """Registers the function that resets the optimizers on all local ranks when one of them has recovered."""
        self._reset = reset
        self._replica.on_recovery = self._record_recovery

    def step_done(self) -> None:
        """Exchanges the status with the other ranks of the node if that is due. Raises PeerError."""
        self._steps_left -= 1
        if not self._steps_left:
            self._interval.begin()
            self._steps_left = self._synchronize()
            self._interval.end(self._steps_left)
        self._replica.may_merge = self._steps_left == 1

    def _synchronize(self) -> int:
        """Exchanges the status within the node and applies it. Returns the number of steps until the next exchange."""
        replica = self._replica
        recovery = ReplicaResetStage.NONE
        if not replica.is_healthy:
            recovery = ReplicaResetStage.IN_PROGRESS if replica.is_recovering else ReplicaResetStage.READY
        status = self._wait_status(
            {
                NodeStatusField.PROGRESS: self._run_state.progress,
                NodeStatusField.CHECKPOINT: self._run_state.checkpoint,
                NodeStatusField.DURABLE_CHECKPOINT: self._run_state.durable_checkpoint,
                NodeStatusField.EVALUATION: self._run_state.evaluation,
                NodeStatusField.WANTS_STOP: replica.counters.wants_stop,
                NodeStatusField.RECOVERY: recovery,
                NodeStatusField.HAS_RECOVERED: self._has_recovered,
                NodeStatusField.APPLIED_BEGIN: self._applied_begin if self._applied_end else 0,
                NodeStatusField.APPLIED_END: self._applied_end,
                NodeStatusField.STEPS: self._interval.steps,
                NodeStatusField.LR_SCALE: self._run_state.lr_scale(self.node.rank) or 0.0,
            }
        )
        self._applied_begin, self._applied_end, self._has_recovered = math.inf, 0.0, False
        leader = status[0]
        self.agreed.end = END_REASONS[int(leader[NodeStatusField.END])]
        self.agreed.scale = float(leader[NodeStatusField.LR_SCALE])
        self.agreed.progress = float(leader[NodeStatusField.PROGRESS])
        self.agreed.checkpoint, self.agreed.evaluation = (
            int(leader[NodeStatusField.CHECKPOINT]),
            int(leader[NodeStatusField.EVALUATION]),
        )
        self.agreed.durable_checkpoint = int(status[:, NodeStatusField.DURABLE_CHECKPOINT].min())
        replica.counters.wants_stop = bool(status[:, NodeStatusField.WANTS_STOP].any())
        replica.node_health = NODE_HEALTH.get(
            frozenset(status[:, NodeStatusField.RECOVERY].tolist()), NodeHealth.UNHEALTHY
        )
        self._broadcast_changes(
            [(int(row[NodeStatusField.APPLIED_BEGIN]), int(row[NodeStatusField.APPLIED_END])) for row in status]
        )
        if status[:, NodeStatusField.HAS_RECOVERED].any():
            self._reset()
        return int(status[:, NodeStatusField.STEPS].max())

    def complete(self, model: nn.Module, state: dict[str, Tensor]) -> None:
        """Under DDP, broadcasts each local rank's shard of the state dict `state` within the node. Collective."""
        if len(self._layouts) > 1:
            for source, layout in enumerate(self._layouts):
                self._broadcast(source, [state[name] for name in layout.names(model)])

    def wait_finalized(self) -> None:
        """Broadcasts each rank's shard of the final average within the node. Collective."""
        status = self._wait_status({NodeStatusField.HAS_FINAL_AVERAGE: self._run_state.has_final_average})
        if status[:, NodeStatusField.HAS_FINAL_AVERAGE].all():
            self._broadcast_changes([(0, layout.size) for layout in self._layouts])
            if len(self._layouts) == 1:  # with fully_shard, buffers differ between the ranks
                self._broadcast(0, [buffer for buffer in self.node.module.buffers() if buffer.is_floating_point()])

    def close(self) -> None:
        """Closes the transport within the node."""
        self._group.leave()

    def _wait_status(self, fields: dict[NodeStatusField, float]):
        table = self._status.numpy()
        table.fill(0.0)
        row = table[self.node.local_rank]
        row[NodeStatusField.END] = END_REASONS.index(self._run_state.end)
        for column, value in fields.items():
            row[column] = value
        self._group.wait_all_reduce(self._status, _EMPTY, self._timeout_s)
        return table

    @torch.no_grad()
    def _broadcast_changes(self, changed: list[tuple[int, int]]) -> None:
        """Under DDP, broadcasts the range of elements that each local rank has `changed` in its shard."""
        if len(self._layouts) > 1:
            for source, (layout, (begin, end)) in enumerate(zip(self._layouts, changed, strict=True)):
                if begin < end:
                    self._broadcast(source, [rows.live().detach() for rows in layout.rows_within(begin, end)])

    def _broadcast(self, source: int, tensors: list[Tensor]) -> None:
        if tensors:
            dist._broadcast_coalesced(self.node.process_group, tensors, BUFFER_BYTES, source)

    def _record_applied(self, fragment: ModelFragment) -> None:
        self._applied_begin = min(self._applied_begin, fragment.begin)
        self._applied_end = max(self._applied_end, fragment.end)

    def _record_recovery(self) -> None:
        self._has_recovered = True


_EMPTY = torch.empty(0)
