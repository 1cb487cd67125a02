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
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from lasgd.averaging.interface.rank_counters import RankRequestFlags
from lasgd.averaging.nodes.local_group import MultiGpuNode
from lasgd.averaging.tensors.flat_layout import ModelFragment, memory_key
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.elastic.loop.role import LoopSync
from lasgd.elastic.state.config import MAX_TIMEOUT_S
from lasgd.runtime.engine.rank_context import RankContext

SYNC_PERIOD_S = 0.05
"""The target time between two status exchanges, which keeps the cost of their all-gathers low."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

REQUESTS = RankRequestFlags.END | RankRequestFlags.FINISH | RankRequestFlags.RECURRING_WRITES
"""The requests that any rank makes for the whole node."""


class NodeSync(LoopSync):
    """The status exchange of a node's ranks. Runs on the training thread.

    A follower learns everything about the run from the news of its leader.
    """

    def __init__(
        self, context: RankContext, reset_optimizers: Callable[[], None], node: MultiGpuNode
    ):
        super().__init__(context, reset_optimizers)
        # The leader's communicator changes the run state at any time, so the loop sees a copy.
        if context.is_member:
            self.loop_state = copy.deepcopy(context.run_state)
        self._node = node
        self._weights = node.weights
        self._replica = context.replica
        self._writes = context.replica.writes
        self._conditions = Conditions(context.group.world_size, context.group.world_size)
        self._wants_leave = False
        self._has_recovered = False
        self._applied: dict[str, None] = {}  # the tensors that changed since the latest exchange
        self._steps_until_exchange = 1

    def conditions(self) -> Conditions:
        """Returns the values that local rank 0 has announced."""
        return self._conditions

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

    def wait_attached(self) -> None:
        """Gives all ranks the initial model and state of local rank 0."""
        # The collectives of DDP may time out while the leader is joining, so wait here first.
        self._node.wait_gathered("attach", None)
        self._weights.wait_distributed(self._weights.tensors().values())
        self.wait_synchronized()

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
        for name, value in values.items():
            targets[name].copy_(value)
        self._weights.wait_distributed(targets.values())

    def wait_synchronized(self) -> None:
        """Exchanges the status, however long the other ranks take to get here."""
        self._wait_exchanged(MAX_TIMEOUT_S)

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""
        self._node.wait_gathered("the end of the loop", None)
        self._replica.counters.record_loop_end()
        self.wait_synchronized()

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run."""
        names = []
        if self._context.run_state.has_final_average:
            names = self._replica.layout.slot_names
        names = self._node.wait_first("the end of the run", names)
        self._weights.wait_distributed(self._weights.tensors(names).values())
        self.wait_synchronized()

    def _wait_exchanged(self, timeout_s: float) -> int:
        """Applies corrections and exchanges the status. Returns the steps until the next call."""
        counters = self._replica.counters
        if not counters.has_left:
            self.merge()
        requests = counters.requests & REQUESTS
        if self._wants_leave:
            requests |= RankRequestFlags.LEAVING
        own_news = self._take_news() if self._context.is_member else {}
        status = [int(requests), own_news]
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
        self._weights.wait_distributed(self._weights.tensors(news["applied"]).values())
        if news["has_recovered"]:
            self._reset_optimizers()
        if not self._context.is_member:
            group = self._context.group
            group.rendezvous.mirror_leader(self.loop_state.members, group.is_joining)

    def merge(self) -> None:
        """Applies the pending corrections. A joining leader merges by itself until this call."""
        super().merge()
        self._replica.hand_over()
        if self._writes.detector is not None:
            self._writes.detector.accept()
