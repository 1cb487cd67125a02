"""The `Averager` of a multi-GPU node, whose ranks train synchronously and count as one member.

                local rank 0   local rank 1
    node 0      rank 0         rank 1          a row trains with DDP
    node 1      rank 2

Local rank 0, the leader, averages the whole model. Its followers take no part in rounds. Under DDP,
the weights and hyperparameters of a node's ranks must stay equal, so they exchange their status at
step boundaries:

    the run state              takes effect when the leader has announced it
    corrections                are applied by the leader, which distributes them
    requests, as to stop       count if any rank makes them
    recovery from divergence   resets all optimizers of the node in the same step

With short steps, the exchange runs only every few steps, and corrections are deferred until then.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import RankRequestFlags
from lasgd.averaging.node_group import MultiGpuNode
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.network.rendezvous.group import RankGroup
from lasgd.system.timeouts import MAX_TIMEOUT_S

SYNC_PERIOD_S = 0.05
"""The target time between two status exchanges, which keeps the cost of their all-gathers low."""
MAX_SYNC_INTERVAL = 4
"""The maximum number of steps between two status exchanges."""

REQUESTS = RankRequestFlags.END | RankRequestFlags.FINISH | RankRequestFlags.RECURRING_WRITES
"""The requests that any rank makes for the whole node."""


class NodeAverager(Averager):
    """Passes the leader's corrections to its followers. Its `wait_...` methods are collective."""

    def __init__(
        self,
        node: MultiGpuNode,
        optimizers: Sequence[Optimizer],
        group: RankGroup,
        *options: Any,
        timeout_s: float = MAX_TIMEOUT_S,
        **keywords: Any,
    ):
        """Takes ownership of `node`. A step waits up to `timeout_s` for the node's other ranks."""
        self.is_member = node.local_rank == 0
        self._node = node
        self._timeout_s = timeout_s
        self._conditions = Conditions(group.world_size, group.world_size)
        self._deferred = RankRequestFlags(0)
        self._has_recovered = False
        self._steps_until_exchange = 1
        super().__init__(node.module, optimizers, group, *options, **keywords)
        # The leader's communicator changes the run state at any time, so the loop sees a copy.
        if self.is_member:
            self.loop_state = copy.deepcopy(self.run_state)

    def conditions(self) -> Conditions:
        """Returns the values that the leader has announced."""
        return self._conditions

    def request_at_exchange(self, flag: RankRequestFlags) -> None:
        """Makes all ranks of the node set `flag` at the next exchange. Signal-safe."""
        self._deferred |= flag

    def wait_synchronized(self) -> None:
        """Exchanges the status, however long the other ranks take to get here."""
        self._wait_exchanged(MAX_TIMEOUT_S)

    def close(self, reason: str | None = None) -> None:
        """Also disconnects from the other ranks of the node."""
        self._node.close(reason)
        super().close(reason)

    def _complete_step(self) -> None:
        super()._complete_step()
        self._steps_until_exchange -= 1
        if self._steps_until_exchange == 0:
            self._steps_until_exchange = self._wait_exchanged(self._timeout_s)

    def _reset_optimizers(self) -> None:
        self._has_recovered = True  # all ranks reset theirs at the next exchange

    def _wait_exchanged(self, timeout_s: float) -> int:
        """Applies corrections and exchanges the status. Returns the steps until the next call."""
        counters = self.counters
        if not counters.has_left:
            self.replica.merge_and_defer()
            self.replica.hand_over()
            self.write_monitor.accept()
        own_news = self._take_news() if self.is_member else {}
        status = [int(counters.requests & REQUESTS | self._deferred), own_news]
        statuses = self._node.wait_gathered("a step boundary", status, timeout_s)
        for requests, _ in statuses:
            for flag in RankRequestFlags(requests):
                counters.request(flag)
        _, news = statuses[0]
        self._wait_followed(news)
        return news["steps"]

    def _take_news(self) -> dict[str, Any]:
        """Returns what the leader announces, including the events since the previous call."""
        replica = self.replica
        merged = [replica.fragments[index] for index in sorted(replica.merged)]
        names = dict.fromkeys(rows.slot.name for fragment in merged for rows in fragment.rows)
        step_s = max(self.counters.step_s, SYNC_PERIOD_S / MAX_SYNC_INTERVAL)
        news = {
            "steps": math.ceil(SYNC_PERIOD_S / step_s),
            "run": self.run_state.state_dict(),
            "conditions": list(super().conditions()),
            "applied": list(names),
            "has_recovered": self._has_recovered,
        }
        replica.merged.clear()
        self._has_recovered = False
        return news

    def _wait_followed(self, news: dict[str, Any]) -> None:
        """Makes the leader's `news` take effect on this rank."""
        weights = self._node.weights
        self._conditions = Conditions(*news["conditions"])
        self.loop_state.load_state_dict(news["run"])
        weights.wait_distributed(weights.tensors(news["applied"]).values())
        if news["has_recovered"]:
            super()._reset_optimizers()
        if not self.is_member:
            self.group.rendezvous.mirror_leader(self.loop_state.members, self.group.is_joining)
