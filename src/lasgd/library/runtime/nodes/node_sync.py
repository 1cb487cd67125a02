"""Makes the ranks of a multi-GPU node act on averaging results at the same optimizer step.

These ranks train synchronously, so one that left the loop early would block the others, and under
DDP their weights and hyperparameters must stay equal. They therefore exchange their status at step
boundaries:

    progress, members, checkpoints, the end    take effect when local rank 0 has announced them
    corrections                                are applied by the leader, which distributes them
    requests to stop or leave                  count if any rank makes them
    recovery from divergence                   involves all ranks of the node, in the same step

If the exchange is slow compared with a step, it runs only every few steps, and corrections are
deferred until then.
"""

from __future__ import annotations

import copy
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

from torch import Tensor, nn

from lasgd.library.config.averaging_config import MAX_TIMEOUT_S
from lasgd.library.core.flat_layout import ModelFragment, memory_key
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.replica_health import NodeHealth
from lasgd.library.core.speed_weighting import LocalScaling
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.nodes.loop_sync import LoopSync
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.nodes.node_weights import NodeWeights, wait_broadcast

MAX_SYNC_OVERHEAD = 0.02
"""The fraction of training time that status exchanges within a node should not exceed."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

REQUESTS = RankRequestFlags.END | RankRequestFlags.FINISH | RankRequestFlags.ABORT
"""The requests that any rank makes for the whole node."""

LAST_ROUNDS = 3
"""In so many rounds before the expected end, the leader's copy of a sharded model is kept entirely
up to date."""

Status = dict[str, Any]
"""What one rank sends to the others of its node at a step boundary."""


class NodeSyncIntervalTuner:
    """Chooses the number of steps between status exchanges, from their measured overhead."""

    def __init__(self) -> None:
        self.steps = 1
        """The interval that this rank proposes, in local steps."""
        self._began_s = 0.0
        self._ended_s = 0.0
        self._steps_before = 0
        self._overheads: deque[float] = deque(maxlen=9)

    def begin(self) -> None:
        """Marks the start of a status exchange."""
        self._began_s = time.perf_counter()

    def end(self, steps: int) -> None:
        """Marks the end of a status exchange. The next one follows after `steps` local steps."""
        now_s = time.perf_counter()
        if self._steps_before:
            step_s = (self._began_s - self._ended_s) / self._steps_before
            self._overheads.append((now_s - self._began_s) / max(step_s, 1e-6))
            needed_steps = math.ceil(statistics.median(self._overheads) / MAX_SYNC_OVERHEAD)
            self.steps = min(MAX_SYNC_INTERVAL, max(1, needed_steps))
        self._ended_s = now_s
        self._steps_before = steps


class NodeSync(LoopSync):
    """The status exchange of a node. Subclasses move the weights. Runs on the training thread."""

    def __init__(
        self, context: RankContext, reset_optimizers: Callable[[], None], node: MultiGpuNode
    ):
        super().__init__(context, reset_optimizers)
        # The communicator changes the run state at any time, so the loop sees a copy.
        self.loop_state = copy.deepcopy(context.run_state)
        self._node = node
        self._replica = context.replica
        self._scaling = LocalScaling(context.group.world_size)
        self._wants_leave = False
        self._has_recovered = False
        self._applied: dict[str, None] = {}  # the tensors that changed since the latest exchange
        # Until the first exchange, a joining leader merges by itself to receive the model.
        self._may_merge: Callable[[ModelFragment], bool] = lambda fragment: True
        self._steps_until_exchange = 1
        self._interval = NodeSyncIntervalTuner()

    def local_scaling(self) -> LocalScaling:
        """Returns the values that local rank 0 has announced."""
        return self._scaling

    def may_merge(self, pending: Iterable[ModelFragment]) -> bool:
        """Returns True only during an exchange, which distributes the changes at once."""
        return all(map(self._may_merge, pending))

    def record_applied(self, fragment: ModelFragment) -> None:
        """Remembers the fragment's tensors for the next exchange."""
        for rows in fragment.rows:
            self._applied[rows.slot.name] = None

    def record_recovery(self) -> None:
        """Makes all ranks reset their optimizers at the next exchange."""
        self._has_recovered = True

    def request_leave(self) -> None:
        """Makes the whole node leave at the next exchange. Signal-safe."""
        if self._replica.counters.has_left:  # no exchange follows before the end of the run
            super().request_leave()
        else:
            self._wants_leave = True

    def step_done(self) -> None:
        """Exchanges the status if that is due. Raises PeerError."""
        self._steps_until_exchange -= 1
        if self._steps_until_exchange == 0:
            self._interval.begin()
            self._steps_until_exchange = self._wait_exchanged(self._context.timeout_s)
            self._interval.end(self._steps_until_exchange)

    def wait_attached(self) -> None:
        """Gives all ranks the initial model and state of local rank 0."""
        # The collectives of DDP may time out while the leader is joining, so wait here first.
        self._node.wait_gathered("attach", None)
        self._wait_initial_weights()
        self.wait_synchronized()

    def wait_synchronized(self) -> None:
        """Exchanges the status, however long the other ranks take to get here."""
        self._wait_exchanged(MAX_TIMEOUT_S)

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""
        self._node.wait_gathered("the end of the loop", None)
        self.wait_collected()
        self._replica.counters.record_loop_end()
        self.wait_synchronized()

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run."""
        names = []
        if self._context.run_state.has_final_average:
            names = [slot.name for slot in self._replica.layout.slots]
        names = self._node.wait_first("the end of the run", names)
        for module in self._node.module.modules():
            # Otherwise fully_shard would keep using the parameters of an evaluation.
            if hasattr(module, "unshard"):
                module.reshard()  # type: ignore[operator]
        self._wait_final_weights(names)
        self.wait_synchronized()

    def _wait_exchanged(self, timeout_s: float) -> int:
        """Applies corrections and exchanges the status. Returns the steps until the next time."""
        counters = self._replica.counters
        if not counters.has_left:
            self._merge(self._wait_current_tensors(timeout_s))
        statuses = self._node.wait_gathered("a step boundary", self._status(), timeout_s)
        self._applied = {}
        self._has_recovered = False

        self._scaling = LocalScaling(*statuses[0]["scaling"])
        self.loop_state.load_state_dict(statuses[0]["run"])
        for status in statuses:
            for flag in RankRequestFlags(status["requests"]):
                counters.request(flag)
        self._wait_applied(statuses)
        if any(status["has_recovered"] for status in statuses):
            self._reset_optimizers()
        return max(status["steps"] for status in statuses)

    def _status(self) -> Status:
        counters = self._replica.counters
        requests = counters.requests & REQUESTS
        if self._wants_leave:
            requests |= RankRequestFlags.LEAVING
        status: Status = {
            "requests": int(requests),
            "health": self._own_health().name,
            "has_recovered": self._has_recovered,
            "steps": self._interval.steps,
        }
        if self._node.local_rank == 0:
            status["run"] = self._context.run_state.state_dict()
            status["scaling"] = list(self._context.run_state.local_scaling(counters))
            status["applied"] = list(self._applied)
            status["scalars"] = self._context.scalars.state()
        return status

    def _own_health(self) -> NodeHealth:
        if self._replica.is_healthy:
            return NodeHealth.HEALTHY
        if self._replica.is_recovering:
            return NodeHealth.UNHEALTHY
        return NodeHealth.READY

    def _merge(self, current: Container[str] | None) -> None:
        """Applies the pending corrections if they concern only `current` tensors (None: all)."""

        def is_current(fragment: ModelFragment) -> bool:
            return current is None or all(rows.slot.name in current for rows in fragment.rows)

        self._may_merge = is_current
        self._replica.merge()
        self._may_merge = lambda fragment: False
        self._replica.hand_over()
        if self._replica.writes is not None:
            self._replica.writes.accept()

    def _wait_current_tensors(self, timeout_s: float) -> Container[str] | None:
        """Returns the averaged tensors that hold the latest local step, or None if all do."""
        return None

    def _wait_initial_weights(self) -> None:
        """Makes the initial weights equal within the node."""

    def _wait_applied(self, statuses: Sequence[Status]) -> None:
        """Acts on the corrections and the health that the ranks have reported."""
        raise NotImplementedError

    def _wait_final_weights(self, names: Sequence[str]) -> None:
        """Makes these tensors, which hold the final average, equal within the node."""
        raise NotImplementedError


class ShardSync(NodeSync):
    """Synchronizes ranks that average their own shards, and so must recover together."""

    def __init__(
        self, context: RankContext, reset_optimizers: Callable[[], None], node: MultiGpuNode
    ):
        super().__init__(context, reset_optimizers, node)
        self.node_health = NodeHealth.HEALTHY

    def _wait_applied(self, statuses: Sequence[Status]) -> None:
        reported = {status["health"] for status in statuses}
        if len(reported) > 1:
            self.node_health = NodeHealth.UNHEALTHY
        else:
            self.node_health = NodeHealth[reported.pop()]

    def _wait_final_weights(self, names: Sequence[str]) -> None:
        if names:  # with fully_shard, buffers differ between the ranks
            buffers = filter(Tensor.is_floating_point, self._node.module.buffers())
            wait_broadcast(buffers, self._node.process_group)


class WholeModelSync(NodeSync):
    """Synchronizes a node whose leader averages the whole model and distributes the changes."""

    def __init__(
        self,
        context: RankContext,
        reset_optimizers: Callable[[], None],
        node: MultiGpuNode,
        weights: NodeWeights,
    ):
        super().__init__(context, reset_optimizers, node)
        self._weights = weights
        self._has_stepped = False

    def wait_before_step(self) -> None:
        """Collects the shards before the first step, because the script may have loaded weights."""
        if not self._has_stepped:
            self.wait_collected()
        self._has_stepped = True

    def wait_collected(self) -> None:
        """Updates the leader's copy of a sharded model."""
        self._weights.wait_collected()

    def wait_mean_distributed(
        self, model: nn.Module, state: dict[str, Tensor], mean: Tensor | None
    ) -> None:
        """Writes the leader's flat `mean` into `state`, a copy of the state dict of `model`."""
        values = {}
        if mean is not None:
            slots = self._replica.layout.of(mean).slots
            values = {slot.name: slot.view_in(mean) for slot in slots if not slot.is_local}
        names = self._node.wait_first("mean_weights", list(values))

        # The keys of a state dict can differ from the tensors' names, so match them by memory.
        keys = {}
        for key, tensor in model.state_dict(keep_vars=True).items():
            if isinstance(tensor, Tensor):
                keys[memory_key(tensor)] = key
        tensors = self._weights.tensors(names)
        targets = {name: state[keys[memory_key(tensor)]] for name, tensor in tensors.items()}
        self._weights.wait_distributed(targets, values)

    def _wait_current_tensors(self, timeout_s: float) -> Container[str] | None:
        if not self._weights.is_sharded:
            return None
        # The leader's copy must be updated first, or distributing it would undo local steps.
        names = self._node.wait_first("a merge", self._due_names(), timeout_s)
        self._weights.wait_collected(names)
        return names

    def _due_names(self) -> list[str]:
        """Returns the tensors that have a pending correction, or that the next rounds send."""
        run_state = self._context.run_state
        fragments = self._replica.fragments
        pending = self._replica.pending
        is_ending = run_state.progress * (1 + LAST_ROUNDS / max(1, run_state.round)) >= 1
        count = len(fragments) if is_ending else max(1, len(pending))
        first = self._replica.cycle_position[1] + 1
        upcoming = [fragments[index % len(fragments)] for index in range(first, first + count)]
        names = (rows.slot.name for fragment in pending + upcoming for rows in fragment.rows)
        return list(dict.fromkeys(names))

    def _wait_initial_weights(self) -> None:
        self._weights.wait_distributed(self._weights.tensors())

    def _wait_applied(self, statuses: Sequence[Status]) -> None:
        self._weights.wait_distributed(self._weights.tensors(statuses[0]["applied"]))

    def _wait_final_weights(self, names: Sequence[str]) -> None:
        self._weights.wait_distributed(self._weights.tensors(names))


class FollowerSync(WholeModelSync):
    """Synchronizes a follower, which learns everything about the run from its leader."""

    def __init__(
        self,
        context: RankContext,
        reset_optimizers: Callable[[], None],
        node: MultiGpuNode,
        weights: NodeWeights,
    ):
        super().__init__(context, reset_optimizers, node, weights)
        # No communicator changes the run state of a follower, so the exchange updates it directly.
        self.loop_state = context.run_state

    def _due_names(self) -> list[str]:
        return []

    def _wait_applied(self, statuses: Sequence[Status]) -> None:
        group = self._context.group
        group.rendezvous.mirror_leader(self.loop_state.members, group.is_joining)
        self._context.scalars.load_state(statuses[0]["scalars"])
        super()._wait_applied(statuses)
