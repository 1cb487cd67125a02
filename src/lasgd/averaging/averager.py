"""`Averager`, which averages one rank's model in the background. Both ways in own one.

    averager = Averager(model, optimizers, group)
    for batch in data:
        ...                          # forward and backward
        averager.before_step()
        optimizer.step()
        averager.after_step()        # merges the means that have arrived
    averager.close()

It runs the two coroutines of lasgd.py: `compute` within these calls, and `communicate` on the
communicator's thread. `LocalSteps` makes the calls for a loop that cannot be edited.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging import lasgd
from lasgd.averaging.agreement.lifecycle import RunLifecycle
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.communicator import Communicator, Rounds
from lasgd.averaging.interface.requests import ComputeGradient, Request
from lasgd.averaging.interface.status import RankCounters, StepTimer
from lasgd.averaging.model.fragment_store import estimate_bytes
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_monitor import WriteMonitor
from lasgd.averaging.optimizer.inspection import clear_state, has_torch_step, optimizer_parameters
from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.averaging.optimizer.overwrite_probe import OverwriteProbe
from lasgd.averaging.placement import Placement, may_use_device
from lasgd.averaging.reducer import CompressingReducer, Reducer
from lasgd.averaging.round_options import RoundOptions, RuleOptions, count_fragments
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.errors import ConfigurationError, format_bytes, format_count
from lasgd.network.rendezvous.group import RankGroup
from lasgd.system import devices
from lasgd.system.timeouts import THREAD_TIMEOUT_S

DESCRIBED_STEPS = (100, 1000, 10_000, 100_000)
"""After these steps, the update rule is described again, for the measured rounds."""

CAPTURED_STEP = (
    "a training step is being captured in a CUDA graph. Its replays would run none of lasgd's "
    "hooks, so each rank would train its own model. Train without the graph, or run a DDP program "
    "with LASGD_DDP=exact"
)

_logger = logging.getLogger("lasgd")


class AveragerStats(NamedTuple):
    """The current statistics of one rank's rounds."""

    wire: str
    bits_per_element: float
    staleness_steps: float
    distance: float
    """The L2 distance of this rank's latest snapshots from the mean."""
    relative_distance: float
    """The same as a share of the mean's own norm."""
    sent_bytes: int


class Averager:
    """Averages a model with the replicas of the other members of a group, without waiting.

    Only the training thread calls its methods, unless they say so. A failure of the rounds is
    stored in `lifecycle`, and the owner decides whether to raise it.
    """

    is_member = True
    """False if this rank takes no part in rounds, because the leader of its node does."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        group: RankGroup,
        options: RoundOptions | None = None,
        *,
        layout: FlatLayout | None = None,
        counters: RankCounters | None = None,
        create_run_state: Callable[..., RunState] = RunState,
        rule: RuleOptions | None = None,
        warn: Callable[[str], None] = _logger.warning,
    ):
        """Allocates the averages and adapts the optimizers, but starts no thread.

        Args:
            model: Holds the parameters and buffers, which must be equal on all members.
            optimizers: The optimizers that update the parameters.
            group: The members. The averager takes ownership of it.
            options: What the rounds send, and how often.
            layout: The tensors to average, if not those that the optimizers update.
            counters: This rank's counters, if a step should count more than one sample.
            create_run_state: Takes the arguments of `RunState`, and returns one or an extension.
            rule: The choices for the update rule.
            warn: Receives the problems that do not end the run, on any thread.
        """
        options = options or RoundOptions()
        self.optimizers = list(optimizers)
        self.group = group
        self.counters = counters or RankCounters(1, group.rank)
        self.timer = StepTimer(self.counters, None)
        self._rule = rule or RuleOptions()
        self._has_peers = group.planned_world_size > 1
        self._notes: list[str] = []

        layout = layout or FlatLayout(model, optimizer_parameters(optimizers))
        adapts_steps = self._rule.adapts_steps and self._has_peers
        has_momentum = adapts_steps or bool(self._rule.outer_momentum)
        fragments = count_fragments(options.fragments, layout.size, has_momentum)
        self.run_state = create_run_state(
            group.world_size,
            steps_per_round=options.steps_per_round,
            fragments=fragments,
            wire=options.wire,
            model_size=(layout.size, layout.dtype.itemsize),
            is_local=group.is_local,
            members=group.members,
        )
        self.loop_state = self.run_state
        """The run state as the training loop sees it, which is equal on all ranks of a node."""
        self.lifecycle = RunLifecycle(group.rank, self.run_state)
        self.placement: Placement | None = None
        self._create_parts(layout, fragments, options, warn)
        self.replica.recovery.follow_optimizers(self._reset_optimizers)

        self.override = self._create_override(model) if adapts_steps else None
        self._probes = self._create_probes() if self._has_peers else []
        self._description = ""
        self._may_be_adversarial = False
        self._describe_rule(Conditions(group.world_size, group.world_size))
        # ComputeGradient and StepOptimizer in turn, from `start` on.
        self._request: Request | None = None

    def _create_parts(
        self, layout: FlatLayout, fragments: int, options: RoundOptions, warn: Callable[[str], None]
    ) -> None:
        """Creates the replica, and what runs the algorithm on it."""
        may_compress = self.run_state.round_format.may_compress
        may_move = may_use_device(layout.device, options.averages_on)
        self.replica = replica = Replica(
            layout,
            self.counters,
            fragments,
            keeps_mean=True,
            averages_on_host=layout.device.type != "cpu",
            may_move=may_move,
            sends_from_device=may_compress,
        )
        self.write_monitor = WriteMonitor(replica, warn, is_enabled=self.is_member)
        if may_compress:
            self.reducer: Reducer = CompressingReducer(self.group, replica, self.run_state)
        else:
            self.reducer = Reducer(self.group, replica)
        if may_move:
            self.placement = Placement(self.reducer, options.averages_on == "device", warn)

        settings = lasgd.AlgorithmSettings(self._rule.outer_momentum)
        self._compute = lasgd.compute(replica, self.run_state)
        self.communicator = Communicator(
            lasgd.communicate(replica, self.run_state, settings),
            Rounds(self.reducer, self.run_state),
            self.run_state,
            self.lifecycle,
            self.placement,
        )

    def _create_override(self, model: nn.Module) -> HyperparameterOverride:
        override = HyperparameterOverride(
            self.optimizers,
            self.conditions,
            self._rule.outer_momentum,
            on_clipping=self.counters.record_clipping,
            parameters=dict(model.named_parameters(remove_duplicate=False)),
            local=self.replica.layout.local,
            low_precision=self._rule.low_precision,
        )
        self.replica.outer.use_momenta(override.outer_momentum_of)
        return override

    def _create_probes(self) -> list[OverwriteProbe]:
        """Returns a check of how each custom optimizer changes the parameters."""
        custom = itertools.filterfalse(has_torch_step, self.optimizers)
        return [OverwriteProbe(each, self.write_monitor, self.lifecycle) for each in custom]

    # The step boundary

    @property
    def has_started(self) -> bool:
        """Whether `start` has been called."""
        return self._request is not None

    def start(self) -> None:
        """Starts the clock and the communicator. The first `before_step` does that too."""
        self.lifecycle.move("start")
        self._request = next(self._compute)
        self.counters.start_clock(time.perf_counter())
        if self.is_member:
            self.communicator.start()
        else:
            self.communicator.ended.set()

    def before_step(self) -> None:
        """Prepares a local step whose gradient has been computed."""
        if devices.is_capturing(self.replica.layout.device):
            raise ConfigurationError(f"{self.lifecycle.where}: {CAPTURED_STEP}")
        if not self.has_started:
            self.start()
            self.counters.skip_step_duration()  # its forward and backward passes are over
        self.write_monitor.before_step()
        self._complete_gradient()

    def after_step(
        self, skipped: int = 0, is_in_use: Callable[[Tensor], bool] | None = None
    ) -> None:
        """Applies the pending corrections, and hands over the next fragments. It never waits.

        Args:
            skipped: The steps since the previous call that have trained on no new batch, for
                example because a GradScaler has skipped them.
            is_in_use: Selects the tensors that a backward pass may still need, if there are any.
                Their corrections stay pending.
        """
        counters = self.counters
        self.timer.step_done(time.perf_counter())
        counters.add_samples(-skipped * counters.batch_size)
        self.replica.spare(is_in_use)
        try:
            self._complete_step()
        finally:
            self.replica.spare(None)
        self.write_monitor.step_done()
        if self.replica.has_next_copy:
            self.communicator.rounds.timetable.add_boundary(counters.step_s)
        if self.placement is not None and self.placement.decide():
            self._notes.append(self.describe_place())

        is_due = counters.local_steps in DESCRIBED_STEPS
        lr_scale = 1.0
        if self.override is not None:
            self.override.follow_corrections()
            lr_scale = self.override.lr_scale
            objectives = self.override.objectives
            if (objectives.has_several or objectives.doubt) and not self._may_be_adversarial:
                self._may_be_adversarial = is_due = True
        counters.record_training(lr_scale, sum(len(each.state) for each in self.optimizers))
        if is_due:
            self._describe_rule(self.conditions())

    def _complete_gradient(self) -> None:
        if isinstance(self._request, ComputeGradient):
            self.timer.gradient_done()
            # The script has loaded its weights by now, so the rounds may begin.
            self.communicator.begin()
            self._advance()

    def _complete_step(self) -> None:
        self._advance()

    def _advance(self) -> None:
        """Runs `compute` until it needs the next gradient or optimizer step."""
        self._request = next(self._compute)

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Lets the block change the model between two steps, with model/pause.py.

        Neither the write detector nor an optimizer takes that for a write of the script. Until the
        next step, the optimizers' state suits the user's hyperparameters.
        """
        if self.override is not None:
            self.override.expect_corrections()
            self.override.fit_moments()
        try:
            yield
        finally:
            self.write_monitor.accept()
            if self.override is not None:
                self.override.follow_corrections()

    def conditions(self) -> Conditions:
        """Returns the values that determine the hyperparameters of this rank's next local step."""
        return self.run_state.conditions(self.counters, len(self.replica.fragments))

    @torch.no_grad()
    def _reset_optimizers(self) -> None:
        """Clears the optimizer state, which belongs to weights that have just been replaced."""
        has_lost_training = self.counters.local_steps > 0  # unlike a rank that is new to the run
        if has_lost_training and self.is_member:
            health = self.replica.recovery.latest_reason
            reason = "missed rounds" if health.is_joining else health.description
            _logger.warning(
                f"{self.lifecycle.where}: this rank {reason}. Its weights have been reset to "
                "the mean of the other ranks, and its optimizer state has been cleared"
            )
        for optimizer in self.optimizers:
            clear_state(optimizer)

    def close(self, reason: str | None = None) -> None:
        """Leaves the group and joins the thread. The errors of other ranks quote `reason`.

        The model keeps this rank's weights.
        """
        self.communicator.close()
        if self.override is not None:
            self.override.close()
        for probe in self._probes:
            probe.close()
        self.lifecycle.move("close")
        self._compute.close()
        self.replica.reader.close()
        # Leaving fails a pending collective, so that the communicator can exit and be joined.
        self.group.leave(reason)
        self.communicator.wait_closed(THREAD_TIMEOUT_S)

    # For the user

    def stats(self) -> AveragerStats:
        """Returns the current statistics, without communicating. Thread-safe."""
        controller = self.run_state.round_format.controller
        recovery = self.replica.recovery
        distance = math.hypot(*recovery.drifts.copy().values())
        return AveragerStats(
            wire=controller.wire,
            bits_per_element=32 * controller.size_ratio(controller.codec),
            staleness_steps=self.counters.staleness.recent_steps,
            distance=distance,
            relative_distance=distance / (math.hypot(*recovery.norms.copy().values()) or math.inf),
            sent_bytes=self.group.bytes_sent,
        )

    def pop_notes(self) -> list[str]:
        """Returns what has become known about the update rule and the place of the averages."""
        notes, self._notes = self._notes, []
        return notes

    def describe_place(self) -> str:
        """Says where the averages are, and how much memory they take."""
        replica = self.replica
        is_moving = self.placement is not None and self.placement.wants_device
        place = "on the GPU" if is_moving or not replica.fences.is_on_host else "on the host"
        size = format_bytes(estimate_bytes(replica.layout, len(replica.fragments)))
        return f"the averages take about {size} {place}"

    def _describe_rule(self, conditions: Conditions) -> None:
        """Notes what the update rule does under `conditions`, unless that is no news."""
        group = self.group
        if not self._has_peers or not self.is_member or group.rank != group.members[0]:
            return
        if self.override is None:
            momentum = self._rule.outer_momentum or 0
            steps = f"with your hyperparameters, and the outer momentum is {momentum:g}"
        else:
            steps = self.override.describe(conditions)
        if steps != self._description:
            self._description = steps
            rounds = "sparse" if conditions.is_sparse else "dense"
            self._notes.append(
                f"with {rounds} rounds and a cycle of {conditions.cycle_steps:.2g} steps, each of "
                f"{format_count(group.world_size, 'replica')} steps {steps}"
            )
