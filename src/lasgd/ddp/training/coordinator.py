"""Begins and ends a run, and each training within it.

A process has one coordinator for all its wrappers, because they share the link.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

import torch.distributed as dist

from lasgd.ddp.choice.decision import Event
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.reports import Status
from lasgd.ddp.training.step import TrainingStep
from lasgd.system.threads import call_when_collected
from lasgd.system.user_input import read_variable

if TYPE_CHECKING:
    from lasgd.ddp.reporting.recording import DdpRecorder

END_WAIT_S = 2.0
"""A rank that has ended waits for a slower rank as long as that rank makes a pass this often."""


class Coordinator:
    """The training thread calls it. Only `_remove` may run at any time."""

    def __init__(self, cluster: Cluster, timeout_s: float | None):
        self.run = RunContext(cluster, timeout_s)
        self.step = TrainingStep(self.run, self._start_recording)
        self._switch = self.step.switch
        self._recorder: DdpRecorder | None = None

    def wait_wrapper(self) -> None:
        """Waits until all nodes create a wrapper. Raises PeerError if a node does not."""
        self._wait_reached(Status("wrapper"))

    def add(self, wrapper: object, model: WrappedModel) -> None:
        """Adds the `model` of a new wrapper, for as long as that exists."""
        if self.run.models.passes:
            self.step.begin_training()
        self.run.optimizers.forget_wrappers()
        self.run.models.add(model)
        call_when_collected(wrapper, self._remove, weakref.ref(model))

    def _start_recording(self, model: WrappedModel) -> None:
        """Starts the clock and the run folder, unless an earlier training has done so."""
        monitor = self.run.monitor
        if monitor.has_started:
            return
        if self.run.cluster.rank == 0 and (folder := read_variable("LASGD_RUN")):
            from lasgd.ddp.reporting.recording import DdpRecorder  # pydantic is slow to import

            name = model.module.__class__.__name__
            self._recorder = DdpRecorder(folder, monitor, name, dist.get_world_size())
        monitor.start_clock()

    def _remove(self, reference: weakref.ref[WrappedModel]) -> None:
        """Forgets a wrapper that has been deleted. It is a finalizer, so it must not wait."""
        if model := reference():
            model.remove_hooks()
            self.run.models.remove(model)
        if self.run.models:
            return
        if averaged := self._switch.averaged:
            # The module may outlive its wrapper and must get the mean, which takes a pause.
            averaged.pauses.defer(self._wait_released)
        else:
            self._switch.release()

    def _wait_released(self) -> None:
        """Ends the averaging of wrappers that have all been deleted, and frees its memory."""
        if not self.run.models and self._switch.state.wait_last_mean():
            self._switch.release()
            self._switch.stop_averaging()

    def _wait_reached(self, status: Status, timeout_s: float | None = None) -> None:
        """Ends the current training together with the other ranks."""
        self.run.thread.claim()  # the earlier training is over, on whichever thread it has run
        try:
            if not status.problem:
                self._switch.state.wait_last_mean()
            self.run.lockstep.send(status)
            self._switch.timing.wait_flushed(timeout_s)
        finally:
            self._switch.move(Event.CHANGE)

    def wait_closed(self, failure: str) -> None:
        """Ends the run, and prints its summary. `failure` says why the program has ended early.

        Raises PeerError.
        """
        run = self.run
        self.step.close()
        if self._recorder:
            self._recorder.stop_logging()  # while the statistics are still those of the training
        try:
            self._wait_reached(Status("end", failure), END_WAIT_S)
        finally:
            self._switch.close()
            run.lockstep.close()
            if run.monitor.account.iterations:
                run.monitor.say(run.monitor.describe_time())
            if run.monitor.totals.steps:
                run.monitor.say(run.monitor.describe_run())
            if self._recorder:
                failure = run.lockstep.failure or failure
                status = "interrupted" if "Ctrl-C" in failure else "failed"
                self._recorder.write_result(status if failure else "finished", failure)
