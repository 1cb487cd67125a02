"""What the ranks of a node have to do in the same step, although each of them averages by itself.

They wait for each other in every step, so whoever left the loop earlier would leave the others waiting for ever. And
with DistributedDataParallel all have the same model, so what an average changes on one must change on all. So at a step
boundary each tells the others where it stands, and all draw the same conclusions:

    the end, epochs, checkpoints     come when the first rank of the node has heard of them
    what an average has changed      goes from the rank that has averaged it to the others
    recovery from NaN, Inf ...       if one sits out, all do, and all show the others' mean in the same step

Where this takes long beside a local step, it is not done at every step boundary, and nothing changes at the others.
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

from lasgd.core.health import NodeHealth
from lasgd.core.layout import Fragment, Layout
from lasgd.core.replica import Replica
from lasgd.core.run_state import EndReason, RunState
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.membership.node import Node
from lasgd.transport.base import Transport

BUFFER_BYTES = 25 * 2**20
"""Tensors travel together in buffers of about this size."""

MAX_OF_A_STEP = 0.02
"""The ranks of a node tell each other where they stand so seldom that it takes at most this share of their time ..."""
MAX_STEPS = 4
"""... but at least once in so many steps."""

ENDS = (None, *EndReason)


class NodeStatusField(IntEnum):
    """The columns of what ranks of a node tell each other."""

    END = 0
    PROGRESS = auto()
    CHECKPOINT = auto()
    DURABLE_CHECKPOINT = auto()
    EVALUATION = auto()
    WANTS_STOP = auto()
    RECOVERY = auto()
    HAS_RECOVERED = auto()
    SHOWN_FROM = auto()
    SHOWN_TO = auto()
    STEPS = auto()


class Recovery(IntEnum):
    """How far a rank is with taking the others' mean, after NaN, Inf or running away."""

    NONE = 0
    UNDER_WAY = 1
    READY = 2  # it has all of the mean, and shows it when the whole node has


NEIGHBOURS = {frozenset({Recovery.NONE}): NodeHealth.HEALTHY, frozenset({Recovery.READY}): NodeHealth.READY}
"""What follows if all ranks of the node say the same. If anything else, some are sick."""


@dataclass
class NodeRunState:
    """What all ranks of a node know at the same step boundary: see `RunState`."""

    end: EndReason | None = None
    progress: float = 0.0
    checkpoint: int = 0
    durable_checkpoint: int = 0
    evaluation: int = 0

    def resume_from(self, run_state: RunState) -> None:
        """Takes over what was agreed before a checkpoint, of which all ranks know the same."""
        self.progress, self.evaluation = run_state.progress, run_state.evaluation
        self.checkpoint, self.durable_checkpoint = run_state.checkpoint, run_state.durable_checkpoint


class Pauses:
    """Finds out how often the ranks of a node can talk, from how long it takes and how long a local step takes."""

    def __init__(self) -> None:
        self.steps = 1
        """From one talk to the next, as this rank would have it."""
        self._began_s = self._ended_s = 0.0
        self._steps_before = 0
        self._shares: deque[float] = deque(maxlen=9)

    def begin(self) -> None:
        """The ranks begin to talk."""
        self._began_s = time.monotonic()

    def end(self, steps: int) -> None:
        """They have talked, and take so many `steps` until the next time."""
        now_s = time.monotonic()
        if self._steps_before:
            step_s = (self._began_s - self._ended_s) / self._steps_before
            self._shares.append((now_s - self._began_s) / max(step_s, 1e-6))
            self.steps = min(MAX_STEPS, max(1, math.ceil(statistics.median(self._shares) / MAX_OF_A_STEP)))
        self._ended_s, self._steps_before = now_s, steps


class IntraNodeSync(Component):
    """One rank's side of it. Used by the training thread, which waits for the other ranks of the node."""

    def __init__(self, node: Node, group: Transport, replica: Replica, run_state: RunState, timeout_s: float):
        """Takes over `group`, that of the ranks of this node."""
        self.agreed = NodeRunState()
        self._node, self._group, self._replica, self._run_state = node, group, replica, run_state
        self._timeout_s = timeout_s
        self._layouts = [Layout(part) for part in node.shares]
        self._said = torch.zeros(group.world_size, len(NodeStatusField), dtype=torch.float64)
        self._shown_from, self._shown_to = math.inf, 0.0
        self._has_recovered, self._forget = False, replica.on_recovery
        replica.on_apply, replica.node_health = self._note_shown, NodeHealth.HEALTHY
        self._steps_left = 1  # until the ranks tell each other again
        self._pauses = Pauses()

    def forget_by(self, forget: Callable[[], None]) -> None:
        """`forget` clears the optimizers' state; it is called on all ranks of the node when one has recovered."""
        self._forget = forget
        self._replica.on_recovery = self._note_recovery

    def step_done(self) -> None:
        """Counts the local step, after some of which the ranks talk. Raises PeerError."""
        self._steps_left -= 1
        if not self._steps_left:
            self._pauses.begin()
            self._steps_left = self._talk()
            self._pauses.end(self._steps_left)
        self._replica.may_merge = self._steps_left == 1

    def _talk(self) -> int:
        """Tells the others where this rank stands, and does what follows from what all say.

        Returns after how many local steps they talk again.
        """
        replica = self._replica
        recovery = Recovery.NONE
        if not replica.is_healthy:
            recovery = Recovery.UNDER_WAY if replica.is_recovering else Recovery.READY
        said = self._wait_said(
            {
                NodeStatusField.PROGRESS: self._run_state.progress,
                NodeStatusField.CHECKPOINT: self._run_state.checkpoint,
                NodeStatusField.DURABLE_CHECKPOINT: self._run_state.durable_checkpoint,
                NodeStatusField.EVALUATION: self._run_state.evaluation,
                NodeStatusField.WANTS_STOP: replica.counters.wants_stop,
                NodeStatusField.RECOVERY: recovery,
                NodeStatusField.HAS_RECOVERED: self._has_recovered,
                NodeStatusField.SHOWN_FROM: self._shown_from if self._shown_to else 0,
                NodeStatusField.SHOWN_TO: self._shown_to,
                NodeStatusField.STEPS: self._pauses.steps,
            }
        )
        self._shown_from, self._shown_to, self._has_recovered = math.inf, 0.0, False
        first = said[0]
        self.agreed.end = ENDS[int(first[NodeStatusField.END])]
        self.agreed.progress = float(first[NodeStatusField.PROGRESS])
        self.agreed.checkpoint, self.agreed.evaluation = (
            int(first[NodeStatusField.CHECKPOINT]),
            int(first[NodeStatusField.EVALUATION]),
        )
        self.agreed.durable_checkpoint = int(said[:, NodeStatusField.DURABLE_CHECKPOINT].min())
        replica.counters.wants_stop = bool(said[:, NodeStatusField.WANTS_STOP].any())
        replica.node_health = NEIGHBOURS.get(
            frozenset(said[:, NodeStatusField.RECOVERY].tolist()), NodeHealth.UNHEALTHY
        )
        self._spread([(int(row[NodeStatusField.SHOWN_FROM]), int(row[NodeStatusField.SHOWN_TO])) for row in said])
        if said[:, NodeStatusField.HAS_RECOVERED].any():
            self._forget()
        return int(said[:, NodeStatusField.STEPS].max())

    def complete(self, model: nn.Module, state: dict[str, Tensor]) -> None:
        """Where all have the whole model: takes each rank's share of `state`, a state dict of it. All ranks call it."""
        if len(self._layouts) > 1:
            for place, layout in enumerate(self._layouts):
                self._send(place, [state[name] for name in layout.names(model)])

    def wait_recorded(self) -> None:
        """After the last exact average, of which each rank has its share: gives the others of the node the same."""
        said = self._wait_said({})
        if {ENDS[int(end)] for end in said[:, NodeStatusField.END]} <= {EndReason.SAMPLES, EndReason.LEFT}:
            self._spread([(0, layout.size) for layout in self._layouts])
            if len(self._layouts) == 1:  # of a sharded model, every rank has buffers of its own
                self._send(0, [buffer for buffer in self._node.module.buffers() if buffer.is_floating_point()])

    def close(self) -> None:
        """Leaves the others of the node."""
        self._group.leave()

    def _wait_said(self, words: dict[NodeStatusField, float]):
        table = self._said.numpy()
        table.fill(0.0)
        own = table[self._node.place]
        own[NodeStatusField.END] = ENDS.index(self._run_state.end)
        for column, value in words.items():
            own[column] = value
        self._group.wait_all_reduce(self._said, _NOTHING, self._timeout_s)
        return table

    @torch.no_grad()
    def _spread(self, changed: list[tuple[int, int]]) -> None:
        """Where all have the whole model: gives the others what each rank has `changed` of its share."""
        if len(self._layouts) > 1:
            for place, (layout, (begin, end)) in enumerate(zip(self._layouts, changed, strict=True)):
                if begin < end:
                    self._send(place, [rows.live().detach() for rows in layout.rows_within(begin, end)])

    def _send(self, place: int, tensors: list[Tensor]) -> None:
        if tensors:
            dist._broadcast_coalesced(self._node.process_group, tensors, BUFFER_BYTES, place)

    def _note_shown(self, fragment: Fragment) -> None:
        self._shown_from = min(self._shown_from, fragment.begin)
        self._shown_to = max(self._shown_to, fragment.end)

    def _note_recovery(self) -> None:
        self._has_recovered = True


_NOTHING = torch.empty(0)
