"""Checks that all ranks of `attach` share the plan of the run, and gives them the same weights."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from lasgd.averaging.interface.rank_counters import SHARED_STATISTICS
from lasgd.averaging.update_rule.families import VARIABLE, family_of
from lasgd.elastic.loop.plan import RunPlan
from lasgd.elastic.membership.initial_sync import wait_initial_sync
from lasgd.elastic.run_files import RunFiles
from lasgd.elastic.state.config import check_budget
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, encode
from lasgd.runtime.construction import equal_batch_sizes
from lasgd.system.torch_distributed import gloo_build


def shared_settings(plan: RunPlan) -> dict[str, Any]:
    """Returns the settings that must be equal on all ranks."""
    config = plan.config
    algorithm_settings = {}
    if plan.algorithm.settings is not None:
        algorithm_settings = asdict(plan.algorithm.settings)
    families = []
    if plan.adapt_steps and plan.algorithm.supports_outer_momentum:
        families = [family_of(optimizer).name for optimizer in plan.optimizers]
    return {
        "samples": plan.samples,
        "seconds": plan.seconds,
        "wire": config.wire,
        "steps_per_round": config.steps_per_round,
        "the version of the lasgd protocol": PROTOCOL_VERSION,
        "algorithm": plan.algorithm.name,
        "fragments": config.fragments,
        "ddp": config.ddp,
        "transport": config.transport if isinstance(config.transport, str) else "custom",
        "algorithm_settings": algorithm_settings,
        "adapt_steps": plan.adapt_steps,
        f"the optimizer families ({VARIABLE}, lasgd_family)": families,
        **(config.must_match or {}),
        "weighting": plan.weighting,
    }


def wait_synchronized(plan: RunPlan, files: RunFiles) -> Mapping[int, int]:
    """Compares the settings and models of all ranks, and gives them the same weights. Collective.

    If any rank has a checkpoint, all ranks load that checkpoint instead. Returns the samples per
    step of each initial member. Raises ConfigurationError if the ranks differ, and PeerError.
    """
    role = plan.role
    group = plan.group
    if not role.is_member:  # a follower gets the weights from its leader
        batch_sizes = equal_batch_sizes(plan)
        role.wait_members(group)
        return batch_sizes

    settings = shared_settings(plan)
    settings["run"] = files.kind
    settings["the statistics in lasgd's status header"] = ", ".join(SHARED_STATISTICS)
    if plan.config.transport == "gloo":  # a joining rank must fail before it is admitted
        settings["the system and the release of Gloo"] = gloo_build()
    batch_sizes = wait_initial_sync(
        group,
        settings,
        plan.batch_size,
        role.averaged,
        plan.layout,
        plan.config.start_timeout_s,
        has_checkpoint=files.has_checkpoint(),
        wait_checkpoint=lambda: files.wait_checkpoint(plan),
        repeat_previous=lambda: group.wait_exchange(
            "precisions", encode(plan.low_precision), plan.config.start_timeout_s
        ),
    )
    role.wait_members(group)  # a lost rank may have changed the members
    if plan.samples is not None:
        smallest_batch = min(batch_sizes.values())
        check_budget(f"samples: {plan.samples:,}", plan.samples, group.world_size, smallest_batch)
    return batch_sizes
