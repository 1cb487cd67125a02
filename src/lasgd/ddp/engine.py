"""Averages the wrappers of a DDP program with the runtime of `attach`.

Unlike a run of `attach`, the group of ranks is fixed, and there is no training budget.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lasgd.algorithms import registry
from lasgd.api.planning import wait_plan
from lasgd.common.errors import ConfigurationError
from lasgd.common.torch_distributed import count_default_collectives
from lasgd.communication.network.sockets import parse_address
from lasgd.communication.rendezvous.group import RankGroup
from lasgd.communication.transport.gloo import GlooTransport
from lasgd.communication.transport.peers import Peers
from lasgd.communication.transport.zeromq import ZmqTransport
from lasgd.config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.core.agreement.end_plan import UNLIMITED_SAMPLES
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.ddp.machines import Cluster
from lasgd.ddp.notices import report
from lasgd.ddp.reduction import Reduction
from lasgd.ddp.unlike_data import GradientComparison, GradientSampler
from lasgd.runtime.lifecycle.phase import LifecyclePhase
from lasgd.runtime.nodes.role import Role
from lasgd.runtime.nodes.role_selection import wait_node_role
from lasgd.runtime.optimizer.step_hooks import OptimizerHooks, check_optimizers
from lasgd.runtime.run_plan import RunArguments, RunPlan
from lasgd.runtime.workers import RankWorkers
from lasgd.storage.run_files import RunFiles
from lasgd.system.tcp import limit_sending_rate

MAX_PASSES_PER_STEP = 256
"""With more passes per optimizer step, the program probably updates its weights by hand."""
IDLE_S = 10.0
IDLE_STEPS = 4
"""Rounds pause when there was no step for IDLE_S, and for the duration of this many steps."""

MAX_DELAY = 0.04
MIN_SHARE = 0.2
MAX_SHARE = 0.85
COLLECTIVE_BYTES = 500
"""The bytes that a small collective sends per other rank, including the headers of its packets."""


class Engine:
    """Averages the models of `reductions` in the background, at the steps of `optimizers`.

    `optimizer.step` never raises a failure of the averaging, because all ranks must react at the
    same pass. `check_pass` reports it instead.
    """

    def __init__(
        self, cluster: Cluster, reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]
    ):
        """Connects, and gives all ranks the weights of rank 0. Collective."""
        model = _combine(reductions)
        slots = FlatLayout(model).slots
        cluster.wait_broadcast([slot.tensor() for slot in slots], "the weights")
        peers = cluster.wait_new_peers()
        plan = _wait_plan(cluster, peers, model, optimizers)
        self._link_share = LinkShare(cluster, peers)

        self.sampler = GradientSampler([each for each in model.parameters() if each.requires_grad])
        self.comparison = GradientComparison(cluster.leaders)
        batch_sizes = dict.fromkeys(cluster.leaders, plan.batch_size)
        self._workers = workers = RankWorkers(plan, batch_sizes, lambda: self._hooks.is_in_use)
        self._hooks = OptimizerHooks(
            optimizers,
            self._before_step,
            self._after_step,
            averages_gradients=False,
            writes=workers.write_monitor,
            expects_backward=lambda: any(each.expects_pass for each in reductions),
        )
        self._context = workers.context
        self._passes_since_step = 0
        self._stepped = threading.Condition()
        self._stepped_s = time.perf_counter()
        self._context.interval_callbacks.append(self._wait_while_idle)
        workers.sync.wait_synchronized()

    def check_pass(self) -> str:
        """Counts a pass. Returns why the replicas are no longer being averaged, or ""."""
        self._passes_since_step += 1
        if self._passes_since_step > MAX_PASSES_PER_STEP:
            return f"no optimizer has stepped in {MAX_PASSES_PER_STEP} backward passes"
        if self._context.lifecycle.failure or self._context.run_state.end:
            return f"averaging has stopped ({self._context.lifecycle.failure or 'on request'})"
        return ""

    def close(self) -> None:
        """Removes the hooks and stops the rounds. The model keeps this rank's weights."""
        self._hooks.remove()
        self._resume_rounds(float("inf"))
        self._workers.close()
        # A GPU may still be merging from the buffers that are about to be freed.
        self._context.replica.fences.wait_training_access()

    def _before_step(self) -> None:
        if self._context.lifecycle.phase is LifecyclePhase.READY:
            # If averaging began in the closure of a step, that step has run without hooks.
            self._workers.write_monitor.accept()
            self._workers.start()
            self._context.counters.skip_step_duration()
        self._workers.before_step()

    def _after_step(self, skipped: int) -> None:
        self._workers.after_step(skipped)
        self.sampler.add()
        if self._context.counters.local_steps.bit_count() == 1:  # after 1, 2, 4, ... steps
            self._link_share.update()
        self._passes_since_step = 0
        self._resume_rounds(time.perf_counter())

    def _resume_rounds(self, now_s: float) -> None:
        with self._stepped:
            self._stepped_s = now_s
            self._stepped.notify()

    def _wait_while_idle(self, kind: str, begin_s: float, end_s: float) -> None:
        """Blocks the communicator after a round while the program evaluates, or has finished."""
        if kind == "round":
            idle_s = max(IDLE_S, IDLE_STEPS * self._context.counters.step_s)
            with self._stepped:
                self._stepped.wait_for(lambda: end_s - self._stepped_s < idle_s)


def _combine(reductions: Sequence[Reduction]) -> nn.Module:
    """Returns one module that contains the models of all the wrappers."""
    model: Any = nn.ModuleList(reduction.module for reduction in reductions)
    local = []
    for index, reduction in enumerate(reductions):
        for prefix, module in reduction.module.named_modules(prefix=str(index)):
            # Running statistics must fit the replica that a rank evaluates and saves.
            if hasattr(module, "track_running_stats") or not reduction.shares_buffers:
                local += [name for name, _ in module.named_buffers(prefix, recurse=False)]
    model._ddp_params_and_buffers_to_ignore = local
    return model


def find_unsupported(reductions: Sequence[Reduction], optimizers: Sequence[Optimizer]) -> str:
    """Returns why an engine would refuse these arguments, or ""."""
    try:
        check_optimizers(optimizers)
        FlatLayout(_combine(reductions))
    except ConfigurationError as error:
        return str(error)
    return ""


def _wait_plan(
    cluster: Cluster, peers: Peers, model: nn.Module, optimizers: Sequence[Optimizer]
) -> RunPlan:
    has_one_build = len({contact.gloo_build for contact in peers.contacts}) == 1
    allows_gloo = AveragingConfig().transport != "zeromq"  # which LASGD_TRANSPORT may demand
    vote = cluster.is_fast and has_one_build and allows_gloo
    uses_gloo = all(cluster.wait_gathered("the transport", vote, bool))
    connect = GlooTransport if uses_gloo else lambda peers, _: ZmqTransport(peers)
    # A rank may pause for any time, as under DDP. The watchdog detects a lost rank.
    config = AveragingConfig(transport=connect, lighthouse=None, start_timeout_s=MAX_TIMEOUT_S)
    role = Role(model)
    if len(cluster.nodes) < peers.world_size:
        role = wait_node_role(model, model, cluster.node_group, peers, config)
    group = role.wait_group(config, lambda: RankGroup.from_transport(connect(peers, MAX_TIMEOUT_S)))
    arguments = RunArguments(
        optimizers=optimizers,
        samples=UNLIMITED_SAMPLES,
        seconds=None,
        batch_size=1,
        algorithm=registry.find("lasgd"),
        adapt_steps=True,
        weighting=None,
        timeout_s=MAX_TIMEOUT_S,
        config=config,
    )
    plan = wait_plan(arguments, role, group, RunFiles(()))
    node_sizes = {node[0]: len(node) for node in cluster.nodes}
    return replace(plan, warn=report, inform=report, node_sizes=node_sizes)


class LinkShare:
    """Limits the rate of the rounds, so that the program's own collectives do not wait behind them.

    Let those collectives take the fraction p of the time on an idle link. If the rounds use the
    fraction s of the bandwidth, the collectives take about p / (1 - s). They are therefore delayed
    by MAX_DELAY of the total time at s = MAX_DELAY / (MAX_DELAY + p).
    """

    def __init__(self, cluster: Cluster, peers: Peers):
        self._cluster = cluster
        self._peers = peers
        self._begin_s = time.perf_counter()
        self._earlier = count_default_collectives()

    def update(self) -> None:
        """Adapts the limit to the program's collectives so far. It takes a few milliseconds."""
        if self._cluster.is_fast:
            return
        # In lasgd's backend, only the leaders use the network.
        ranks = len(self._cluster.nodes) if self._cluster.relay else self._peers.world_size
        # A ring all-reduce sends every byte almost twice.
        bytes_per_s = self._cluster.cost.bytes_per_s * 2 * (1 - 1 / ranks)
        n_bytes = (count_default_collectives() - self._earlier) * COLLECTIVE_BYTES * (ranks - 1)
        program_share = max(0, n_bytes) / bytes_per_s / (time.perf_counter() - self._begin_s)
        share = min(MAX_SHARE, max(MIN_SHARE, MAX_DELAY / (MAX_DELAY + program_share)))
        addresses = [parse_address(contact.address) for contact in self._peers.contacts]
        limit = share * bytes_per_s / (len(self._cluster.nodes) - 1)
        limit_sending_rate(addresses, limit)
        self._peers.messenger.max_relayed_bytes_per_s = limit
