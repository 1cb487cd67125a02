"""The parts that last for a whole run, and that its steps, states and pauses all use."""

from __future__ import annotations

from lasgd.ddp.choice.iteration_timer import IterationTimer
from lasgd.ddp.interception.program_calls import CollectiveHooks
from lasgd.ddp.program.optimizer_watch import OptimizerWatch
from lasgd.ddp.program.wrapped_models import WrappedModels
from lasgd.ddp.ranks.call_log import CallLog
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.lockstep import Lockstep
from lasgd.ddp.reporting.monitor import Monitor
from lasgd.system.devices import CPU
from lasgd.system.threads import TrainingThread


class RunContext:
    """Creates the parts. None of them changes the state of the run."""

    def __init__(self, cluster: Cluster, timeout_s: float | None):
        """A rank that does not respond ends the run after `timeout_s`, or the group's timeout."""
        self.cluster = cluster
        self.thread = TrainingThread()
        self.collectives = CollectiveHooks()
        self.calls = CallLog(cluster.own_node, self.thread)
        self.lockstep = Lockstep(cluster.peers, cluster.leaders, timeout_s, self.calls)
        self.timer = IterationTimer(CPU)
        self.monitor = Monitor(cluster.nodes, cluster.is_first_on_machine)
        self.models = WrappedModels()
        self.optimizers = OptimizerWatch(self.models, self.calls)
