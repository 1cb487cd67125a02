"""Runs the workers of `attach` for the wrappers of a DDP program: a fixed group, and no budget."""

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
from lasgd.communication.rendezvous.group import RankGroup
from lasgd.communication.transport.gloo import GlooTransport
from lasgd.communication.transport.peers import Peers
from lasgd.communication.transport.zeromq import ZmqTransport
from lasgd.config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.core.agreement.end_plan import UNLIMITED_SAMPLES
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.core.update_rule.outer_momentum import Rule, rule_of
from lasgd.ddp.link_share import LinkShare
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

MAX_PASSES_PER_STEP = 256
"""More passes than any usual accumulation suggest that the program updates its weights by hand."""
SGD_STEP_RATIO = 1.4
"""With n nodes, SGD's outer momentum is at most 1 - SGD_STEP_RATIO / n. A local step is then that
fraction of DDP's. More momentum would only delay the updates, which harms short runs.
Source: K. Chen, Q. Huo, blockwise model-update filtering (ICASSP 2016), where it is 1 - 1 / n.
Their rounds block. Ours arrive late, and with a ratio of 0.8 a fine-tuning could lose 3 points."""
IDLE_S = 10.0
IDLE_STEPS = 4
"""Rounds pause when there was no step for this long, and for the time of this many steps."""


class Engine:
    """Averages the models of `reductions` in the background, at the steps of `optimizers`.

    The optimizers never raise its failures, because all ranks must react at the same pass.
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
        """Holds the communicator after a round while the program evaluates, or has finished."""
        if kind == "round":
            idle_s = max(IDLE_S, IDLE_STEPS * self._context.counters.step_s)
            with self._stepped:
                self._stepped.wait_for(lambda: end_s - self._stepped_s < idle_s)


def _combine(reductions: Sequence[Reduction]) -> nn.Module:
    """Returns one module for the wrappers."""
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
    # A rank may pause for any time, as under DDP. The watchdog notices one that is lost.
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
    max_momentum = max(0.0, 1 - SGD_STEP_RATIO / len(cluster.nodes))
    if Rule.SGD in map(rule_of, optimizers) and plan.algorithm.outer_momentum > max_momentum:
        settings = {"outer_momentum": max_momentum, "boost": plan.algorithm.boost}
        plan = replace(plan, algorithm=registry.find("lasgd", settings))
    return replace(plan, warn=report, node_sizes={node[0]: len(node) for node in cluster.nodes})
