"""Makes the ranks of a multi-GPU node act on averaging results at the same optimizer step.

These ranks train synchronously, so a rank that left the loop early would block the rest, and under
DDP their weights and hyperparameters must stay equal. They therefore exchange their status at step
boundaries:

    progress, members, the end                 take effect when local rank 0 has announced them
    corrections                                are applied by the leader, which distributes them
    requests to stop or leave                  count if any rank makes them
    recovery from divergence                   resets all optimizers of the node in the same step

With short steps, the exchange runs only every few steps, and corrections are deferred until then.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Container, Iterable
from typing import Any

from torch import Tensor, nn

from lasgd.config import MAX_TIMEOUT_S
from lasgd.core.status.rank_counters import RankRequestFlags
from lasgd.core.tensors.flat_layout import ModelFragment, memory_key
from lasgd.core.update_rule.hyperparameters import Conditions
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.nodes.local_group import MultiGpuNode
from lasgd.runtime.nodes.role import LoopSync
from lasgd.runtime.nodes.weight_copies import NodeWeights

SYNC_PERIOD_S = 0.05
"""The target time between two status exchanges, which keeps the cost of their all-gathers low."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

REQUESTS = RankRequestFlags.END | RankRequestFlags.FINISH | RankRequestFlags.RECURRING_WRITES
"""The requests that any rank makes for the whole node."""

LAST_ROUNDS = 3
"""The number of rounds before the expected end of the run during which the leader's copy of a
sharded model is kept entirely up to date."""


class NodeSync(LoopSync):
    """The status exchange of a node's leader. Runs on the training thread."""

    def __init__(
        self,
        context: RankContext,
        reset_optimizers: Callable[[], None],
        node: MultiGpuNode,
        weights: NodeWeights,
    ):
        super().__init__(context, reset_optimizers)
        # The leader's communicator changes the run state at any time, so the loop sees a copy.
        if context.is_member:
            self.loop_state = copy.deepcopy(context.run_state)
        self._node = node
        self._weights = weights
        self._shard_sums: list[float] | None = None  # as lasgd or an optimizer has left them
        self._replica = context.replica
        self._writes = context.replica.writes
        self._conditions = Conditions(context.group.world_size, context.group.world_size)
        self._wants_leave = False
        self._has_recovered = False
        self._applied: dict[str, None] = {}  # the tensors that changed since the latest exchange
        # Until the first exchange, a joining leader merges by itself to receive the model.
        self._may_merge: Callable[[ModelFragment], bool] = lambda fragment: True
        self._steps_until_exchange = 1

    def conditions(self) -> Conditions:
        """Returns the values that local rank 0 has announced."""
        return self._conditions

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
            self._steps_until_exchange = self._wait_exchanged(self._context.timeout_s)
        self._shard_sums = self._weights.shard_sums()

    def wait_attached(self) -> None:
        """Gives all ranks the initial model and state of local rank 0."""
        # The collectives of DDP may time out while the leader is joining, so wait here first.
        self._node.wait_gathered("attach", None)
        self._weights.wait_distributed(self._weights.tensors())
        self.wait_synchronized()

    def wait_before_step(self) -> None:
        """Collects the shards before the first step, because the script may have loaded weights."""
        if self._shard_sums is None:
            self._weights.wait_collected()
        else:
            self._check_shards()

    def _check_shards(self) -> None:
        """Ends outer momentum if the script has written to a sharded model, even only once.

        The write detector sees only the leader's copy of such a model.
        """
        counters = self._replica.counters
        if counters.has_left or counters.has_requested(RankRequestFlags.RECURRING_WRITES):
            return
        if self._weights.shard_sums() != self._shard_sums:
            counters.request(RankRequestFlags.RECURRING_WRITES)
            self._context.warn(
                "the script has changed a sharded model outside of optimizer.step(). The change is "
                "averaged with the other nodes' weights like a step, and the run continues without "
                "outer momentum, which costs accuracy on slow links. Load weights before attach"
            )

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

    def wait_synchronized(self) -> None:
        """Exchanges the status, however long the other ranks take to get here."""
        if self._shard_sums is None:
            self._wait_exchanged(MAX_TIMEOUT_S)
            return
        self._check_shards()
        self._wait_exchanged(MAX_TIMEOUT_S)
        self._shard_sums = self._weights.shard_sums()

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""
        self._node.wait_gathered("the end of the loop", None)
        self._weights.wait_collected()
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
        self._weights.wait_distributed(self._weights.tensors(names))
        self.wait_synchronized()

    def _wait_exchanged(self, timeout_s: float) -> int:
        """Applies corrections and exchanges the status. Returns the steps until the next call."""
        counters = self._replica.counters
        if not counters.has_left:
            self._merge(self._wait_current_tensors(timeout_s))
        requests = counters.requests & REQUESTS
        if self._wants_leave:
            requests |= RankRequestFlags.LEAVING
        status = [int(requests), self._take_news()]
        statuses = self._node.wait_gathered("a step boundary", status, timeout_s)
        for requests, _ in statuses:
            for flag in RankRequestFlags(requests):
                counters.request(flag)
        _, news = statuses[0]
        self._wait_followed(news)
        return news["steps"]

    def _take_news(self) -> dict[str, Any]:
        """Returns what the leader announces, including the events since the previous call."""
        counters = self._replica.counters
        run_state = self._context.run_state
        step_s = max(counters.step_s, SYNC_PERIOD_S / MAX_SYNC_INTERVAL)
        news = {
            "steps": math.ceil(SYNC_PERIOD_S / step_s),
            "run": run_state.state_dict(),
            "conditions": list(super().conditions()),
            "applied": list(self._applied),
            "has_recovered": self._has_recovered,
        }
        self._applied = {}
        self._has_recovered = False
        return news

    def _wait_followed(self, news: dict[str, Any]) -> None:
        """Makes the leader's `news` take effect on this rank."""
        self._conditions = Conditions(*news["conditions"])
        self.loop_state.load_state_dict(news["run"])
        self._weights.wait_distributed(self._weights.tensors(news["applied"]))
        if news["has_recovered"]:
            self._reset_optimizers()

    def _merge(self, current: Container[str] | None) -> None:
        """Applies the pending corrections if they concern only `current` tensors (None: all)."""

        def is_current(fragment: ModelFragment) -> bool:
            return current is None or all(rows.slot.name in current for rows in fragment.rows)

        self._may_merge = is_current
        self._replica.merge()
        self._may_merge = lambda fragment: False
        self._replica.hand_over(has_changed=self._weights.is_sharded)
        if self._writes.detector is not None:
            self._writes.detector.accept()

    def _wait_current_tensors(self, timeout_s: float) -> Container[str] | None:
        """Returns the averaged tensors that include the latest local step, or None for all."""
        if not self._weights.is_sharded:
            return None
        # A write must not reach a round until all members have given up outer momentum.
        has_written = self._replica.counters.has_requested(RankRequestFlags.RECURRING_WRITES)
        must_wait = has_written and not self.loop_state.writes.are_recurring
        own_names = None if must_wait else self._due_names()
        proposals = self._node.wait_gathered("a merge", own_names, timeout_s)
        names = [] if None in proposals else proposals[0]
        # The leader's copy must be updated first, or distributing it would undo local steps.
        self._weights.wait_collected(names)
        return names

    def _due_names(self) -> list[str]:
        """Returns the tensors that have a pending correction, or that the next rounds send."""
        run_state = self._context.run_state
        fragments = self._replica.fragments
        pending = self._replica.store.pending
        is_ending = run_state.progress * (1 + LAST_ROUNDS / max(1, run_state.round)) >= 1
        count = len(fragments) if is_ending else max(1, len(pending))
        first = self._replica.cycle.position + 1
        upcoming = [fragments[index % len(fragments)] for index in range(first, first + count)]
        names = (rows.slot.name for fragment in pending + upcoming for rows in fragment.rows)
        return list(dict.fromkeys(names))


class FollowerSync(NodeSync):
    """Synchronizes a follower, which learns everything about the run from its leader."""

    def _due_names(self) -> list[str]:
        return []

    def _take_news(self) -> dict[str, Any]:
        return {}

    def _wait_followed(self, news: dict[str, Any]) -> None:
        super()._wait_followed(news)
        group = self._context.group
        group.rendezvous.mirror_leader(self.loop_state.members, group.is_joining)
