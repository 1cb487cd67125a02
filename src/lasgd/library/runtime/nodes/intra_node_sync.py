"""Makes the ranks of a multi-GPU node act on averaging results at the same optimizer step.

These ranks train synchronously, so one that left the loop early would block the others, and under
DDP their weights and hyperparameters must stay equal. They therefore exchange their status at step
boundaries:

    progress, members, checkpoints, the end    take effect on all ranks when local rank 0 has announced them
    corrections                                are applied by the leader, which then distributes the changed tensors
    requests to stop or leave                  count if any rank makes them
    recovery from divergence                   involves all ranks of the node, which apply the mean in the same step

If the exchange is slow compared with a step, it runs only every few steps, and corrections are
deferred until then.
"""

from __future__ import annotations

import copy
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Any

from torch import Tensor, nn

from lasgd.library.config.averaging_config import MAX_TIMEOUT_S
from lasgd.library.core.flat_layout import ModelFragment, memory_key
from lasgd.library.core.replica_health import NodeHealth
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.nodes.node_weights import wait_broadcast

MAX_SYNC_OVERHEAD = 0.02
"""The fraction of training time that status exchanges within a node should not exceed."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

REQUESTS = ("wants_stop", "wants_finish", "wants_abort")
"""The flags of `RankCounters` that any rank sets for the whole node."""

LAST_ROUNDS = 3
"""In so many rounds before the expected end, the leader's copy of a sharded model is kept entirely
up to date."""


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
                MAX_SYNC_INTERVAL,
                max(1, math.ceil(statistics.median(self._overheads) / MAX_SYNC_OVERHEAD)),
            )
        self._ended_s = now_s
        self._steps_before = steps


class IntraNodeSync(RuntimeComponent):
    """Synchronizes run progress and corrections among the ranks of a node.

    Runs on the training thread.
    """

    def __init__(self, node: MultiGpuNode, context: RankContext):
        """Takes ownership of the node's transport."""
        self.node = node
        self._context = context
        self._replica = context.replica
        self.agreed = context.run_state if node.is_follower else copy.deepcopy(context.run_state)
        """The state of the run as all ranks of the node see it at this step."""
        self.lr_scale: float | None = None
        """The factor of the node's learning rate if nodes are weighted by shard."""
        self.callbacks: list[Callable[[Sequence[int]], None]] = []
        """Functions that are called with the members of the run, on all ranks at the same step."""
        self.reset_optimizers: Callable[[], None] = lambda: None
        self.wants_leave = False
        # the names of the tensors that have changed since the latest exchange
        self._applied: dict[str, None] = {}
        self._has_recovered = False
        self._is_current = False
        self._replica.on_apply, self._replica.on_recovery = (
            self._record_applied,
            self._record_recovery,
        )
        if node.weights is None:
            self._replica.node_health = NodeHealth.HEALTHY
        self._steps_left = 1  # until the next status exchange
        self._interval = NodeSyncIntervalTuner()

    def wait_attached(self) -> None:
        """Gives the followers the leader's initial model and state. Collective."""
        # the collectives of DDP may time out while the leader is joining
        self.node.wait_gathered("attach", None)
        if (weights := self.node.weights) is not None:
            weights.wait_distributed(weights.tensors())
        self.wait_synchronized()

    def wait_collected(self, is_first_step: bool = False) -> None:
        """Updates the leader's copy of a sharded model, into which the script may have loaded weights.

        Collective.
        """
        if self.node.weights is not None and not (is_first_step and self._is_current):
            self.node.weights.wait_collected()
        self._is_current |= is_first_step

    def step_done(self) -> None:
        """Exchanges the status with the other ranks of the node if that is due.

        Raises PeerError.
        """
        self._steps_left -= 1
        if not self._steps_left:
            self._interval.begin()
            self._steps_left = self.wait_synchronized(self._context.timeout_s)
            self._interval.end(self._steps_left)

    def wait_synchronized(self, timeout_s: float = MAX_TIMEOUT_S) -> int:
        """Applies pending corrections and exchanges the status.

        Returns the steps until the next exchange is due.
        """
        node = self.node
        replica = self._replica
        counters = self._replica.counters
        run_state = self._context.run_state
        if not counters.has_left:
            self._merge(timeout_s)
        status: dict[str, Any] = {
            "requests": [name for name in REQUESTS if getattr(counters, name)]
            + ["is_leaving"] * self.wants_leave,
            "health": "HEALTHY"
            if replica.is_healthy
            else "UNHEALTHY"
            if replica.is_recovering
            else "READY",
            "has_recovered": self._has_recovered,
            "steps": self._interval.steps,
        }
        if not node.local_rank:
            status |= {"run": run_state.state_dict(), "lr_scale": run_state.lr_scale(counters.rank)}
            status |= {"applied": list(self._applied), "scalars": self._context.scalars.state()}
        rows = node.wait_gathered("a step boundary", status, timeout_s)
        self._applied, self._has_recovered, self.lr_scale = {}, False, rows[0]["lr_scale"]
        self.agreed.load_state_dict(rows[0]["run"])
        for callback in self.callbacks:
            callback(self.agreed.members)
        for name in {name for row in rows for name in row["requests"]}:
            setattr(counters, name, True)
        if node.is_follower:
            self._context.group.rendezvous.members = tuple(self.agreed.members)
            self._context.scalars.load_state(rows[0]["scalars"])
        if node.weights is not None:
            node.weights.wait_distributed(node.weights.tensors(rows[0]["applied"]))
        else:
            health, *others = {row["health"] for row in rows}
            replica.node_health = NodeHealth.UNHEALTHY if others else NodeHealth[health]
        if any(row["has_recovered"] for row in rows):
            self.reset_optimizers()
        return max(row["steps"] for row in rows)

    def _merge(self, timeout_s: float) -> None:
        """Applies corrections.

        A copy of a sharded model is updated first, or distributing it would undo steps.
        """
        node = self.node
        replica = self._replica
        current: Container[str] | None = None
        if node.weights is not None and node.weights.is_sharded:
            current = names = node.wait_gathered(
                "a merge", [] if node.local_rank else self._due_names(), timeout_s
            )[0]
            node.weights.wait_collected(names)
        replica.may_merge = lambda fragment: (
            current is None or all(rows.slot.name in current for rows in fragment.rows)
        )
        replica.merge()
        replica.may_merge = lambda fragment: False
        replica.hand_over()
        if replica.writes is not None:
            replica.writes.accept()

    def _due_names(self) -> list[str]:
        """Returns the tensors that have a pending correction, or that the next rounds will send."""
        run_state = self._context.run_state
        fragments = self._replica.fragments
        pending = self._replica.pending
        is_ending = run_state.progress * (1 + LAST_ROUNDS / max(1, run_state.round)) >= 1
        first = self._replica.cycle_position[1] + 1
        n = len(fragments) if is_ending else max(1, len(pending))
        upcoming = [fragments[index % len(fragments)] for index in range(first, first + n)]
        return list(
            {rows.slot.name: None for fragment in pending + upcoming for rows in fragment.rows}
        )

    def complete(self, model: nn.Module, state: dict[str, Tensor], vector: Tensor | None) -> None:
        """Writes the leader's flat mean `vector` into `state`, a copy of the state dict of `model`.

        Collective.
        """
        if (weights := self.node.weights) is None:
            return
        slots = () if vector is None else self._replica.layout.of(vector).slots
        values = (
            {}
            if vector is None
            else {slot.name: slot.view_in(vector) for slot in slots if not slot.is_local}
        )
        names = self.node.wait_gathered("mean_weights", list(values))[0]
        keys = {
            memory_key(t): key
            for key, t in model.state_dict(keep_vars=True).items()
            if isinstance(t, Tensor)
        }
        weights.wait_distributed(
            {n: state[keys[memory_key(t)]] for n, t in weights.tensors(names).items()}, values
        )

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before it waits for the end of the run."""
        self.node.wait_gathered("the end of the loop", None)
        self.wait_collected()
        self._replica.counters.has_left = True
        self.wait_synchronized()

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run.

        Collective.
        """
        node = self.node
        names = [slot.name for slot in self._replica.layout.slots]
        names = node.wait_gathered(
            "the end of the run", names if self._context.run_state.has_final_average else []
        )[0]
        for module in node.module.modules():
            # or fully_shard would keep using the parameters of an evaluation
            if hasattr(module, "unshard"):
                module.reshard()  # type: ignore[operator]
        if node.weights is not None:
            node.weights.wait_distributed(node.weights.tensors(names))
        elif names:  # with fully_shard, buffers differ between the ranks
            wait_broadcast(
                filter(Tensor.is_floating_point, node.module.buffers()), node.process_group
            )
        self.wait_synchronized()

    def _record_applied(self, fragment: ModelFragment) -> None:
        self._applied.update((rows.slot.name, None) for rows in fragment.rows)

    def _record_recovery(self) -> None:
        self._has_recovered = True
