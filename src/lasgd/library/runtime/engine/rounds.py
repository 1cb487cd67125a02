"""Executes averaging rounds: sends this rank's status and the values to average, and returns the mean of all ranks."""

from __future__ import annotations

import logging
import time
from functools import partial

import numpy as np
import torch
from torch import Tensor

from lasgd.library.common.errors import PeerError, format_count
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.library.core.replica_health import Health
from lasgd.library.core.status_header import HEADER_COLUMNS, check_header
from lasgd.library.core.timeouts import AdaptiveTimeout
from lasgd.library.runtime.engine.averager import Averager
from lasgd.library.runtime.engine.rank_context import HeaderExtension, RankContext
from lasgd.library.runtime.membership.manager import MembershipManager

MIN_TRANSFERS = 0.15
ROUNDS_BEFORE_WARNING = 10
"""One machine alone tends to learn more if the link carries less than this part of the model during
the whole run. That limit is an estimate. A warning is logged once it has been the forecast for this
many rounds in a row."""


class RoundExecutor:
    """Runs and times the all-reduce of each round on the communicator thread."""

    def __init__(
        self,
        context: RankContext,
        averager: Averager,
        membership: MembershipManager,
        extension: HeaderExtension | None = None,
    ):
        self.membership = membership
        self._extension = extension
        self.arrived_s: float | None = None
        """The `time.monotonic()` at which the latest mean arrived."""
        self._context = context
        self._averager = averager
        self._timeout = AdaptiveTimeout(context.timeout_s)
        self._due_s: float | None = None
        self._round_s = 0.0
        self._round_fragments = 0
        self._low_forecasts = 0
        self._reported_writes: set[str] = set()

    def schedule(self, delay_s: float) -> float:
        """Schedules the next round `delay_s` after the end of the previous one, and returns that `time.monotonic()`."""
        if self._extension is not None and self._extension.is_urgent:
            delay_s = 0.0
        self._due_s = (self.arrived_s or time.monotonic()) + delay_s
        return self._due_s

    def wait_mean(
        self, request: AllReduceMean, keeps_mean: bool
    ) -> AllReduceResult | FailedResponse:
        """Runs one round and returns its result.

        With `keeps_mean`, the mean is also collected for evaluation.
        """
        lifecycle = self._context.lifecycle
        if lifecycle.failure is not None:
            return FailedResponse(lifecycle.failure)
        try:
            with self._context.replica.fences.side_stream():
                return self.membership.wait_mean(
                    request, partial(self._run_round, keeps_mean=keeps_mean)
                )
        except PeerError as error:
            lifecycle.fail_by_peer(error)
            return FailedResponse(error)

    def wait_final_confirmed(self) -> None:
        """Waits until all members have the final average, if the run ends with one."""
        if self._context.run_state.has_final_average:
            self.membership.wait_final_confirmed(partial(self._run_round, keeps_mean=False))

    def _run_round(self, request: AllReduceMean, keeps_mean: bool) -> AllReduceResult:
        context = self._context
        sent = request.sent
        group = context.group
        replica = context.replica
        run_state = context.run_state
        health = replica.health if sent.weight else replica.health or Health.NOT_FINITE
        replica.counters.scalar = context.scalars.next_entry()
        if context.shared_data is not None:
            replica.counters.sampler_report = context.shared_data.report(time.monotonic())
        header = run_state.header(
            group.rank, replica.counters, sent.weight, health, self._round_s, self._round_fragments
        )
        extended = self._extend(header)
        begin_s = time.monotonic()
        is_ordinary = sent.purpose is RoundPurpose.ORDINARY
        kind = (
            replica.layout.size,
            len(replica.fragments),
            run_state.codec,
            request.exact,
            sent.purpose,
        )
        configured_s = (
            context.config.start_timeout_s if self.arrived_s is None else context.timeout_s
        )
        timeout_s = group.policy.round_timeout_s(configured_s, self._timeout.limit_s(kind))
        context.peer_stats.round_limit_s = timeout_s
        try:
            mean, arrived_s = self._averager.wait_mean(request, extended, timeout_s)
        except PeerError:
            self._timeout.reset()
            raise
        if self._extension is not None:
            header = extended[:, :HEADER_COLUMNS]
        check_header(header.numpy(), run_state.members)
        if self._extension is not None:
            self._extension.update(run_state.members, extended.numpy()[:, HEADER_COLUMNS:])
        self._timeout.record(kind, arrived_s - begin_s)
        self._warn_if_link_too_slow()
        self._warn_of_partial_writes()
        context.peer_stats.update(header)
        context.scalars.update(run_state.members, context.peer_stats.latest)
        if sent.values.numel():  # otherwise only the header was sent
            context.record_interval("round", begin_s, arrived_s)
            if keeps_mean and is_ordinary and not request.exact and mean.values is not None:
                context.means.take(sent.begin, mean.values, run_state)
        # The duration includes waking up and taking the snapshot. Otherwise every round would start
        # late by that time.
        self.arrived_s, self._round_s = arrived_s, arrived_s - (self._due_s or begin_s)
        # Sparse rounds omit buffers, so a fragment that consists mostly of them says little about
        # the link.
        is_typical = is_ordinary and not (
            mean.is_sparse and sent.begin and 2 * sent.buffers > sent.values.numel()
        )
        self._due_s, self._round_fragments = None, len(replica.fragments) if is_typical else 0
        return mean

    def _extend(self, header: Tensor) -> Tensor:
        """Returns `header` with the columns of the extension, if there is one."""
        context = self._context
        if self._extension is None:
            return header
        row = self._extension.row()
        # NumPy holds the GIL, which PyTorch would release in every operation.
        table = np.zeros((len(header), HEADER_COLUMNS + len(row)))
        table[:, :HEADER_COLUMNS] = header.numpy()
        table[context.run_state.members.index(context.group.rank), HEADER_COLUMNS:] = row
        return torch.from_numpy(table)

    def _warn_of_partial_writes(self) -> None:
        run_state = self._context.run_state
        names = [name for name in run_state.partial_writes if name not in self._reported_writes]
        self._reported_writes.update(names)
        if names and self._context.group.rank == run_state.members[0]:
            others = (
                f" and {format_count(len(names) - 1, 'other tensor')}" if len(names) > 1 else ""
            )
            logging.getLogger("lasgd").warning(
                f"{self._context.lifecycle.where}: only some ranks have written to "
                f"{names[0]!r}{others} outside of optimizer.step(). Parameters continue from the "
                "mean of all ranks. If the write is meant for the whole run, make it on every rank "
                "at the same point of training, such as the end of an epoch"
            )

    def _warn_if_link_too_slow(self) -> None:
        run_state = self._context.run_state
        if (
            transfers := run_state.expected_transfers
        ) >= MIN_TRANSFERS and self._low_forecasts < ROUNDS_BEFORE_WARNING:
            self._low_forecasts = 0
            return
        self._low_forecasts += 1
        if (
            self._low_forecasts == ROUNDS_BEFORE_WARNING
            and self._context.group.rank == run_state.members[0]
        ):
            logging.getLogger("lasgd").warning(
                f"the links can carry only {transfers:.0%} of the model's bytes during this run, "
                "so the final model may be worse than that of one machine alone. Train for longer, "
                "train fewer parameters (as with LoRA), or use one machine"
            )
