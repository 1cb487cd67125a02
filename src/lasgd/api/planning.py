"""Derives the plan of a run from the arguments of `attach`, and checks that all ranks share it."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from lasgd.common.protocol import PROTOCOL_VERSION, decode, decode_all, encode
from lasgd.common.rank_state_file import detail_level
from lasgd.common.torch_distributed import gloo_build
from lasgd.communication.rendezvous.group import RankGroup
from lasgd.config import check_budget
from lasgd.core.status.rank_counters import SHARED_STATISTICS
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.core.update_rule.families import VARIABLE, family_of
from lasgd.runtime.membership.initial_sync import wait_initial_sync
from lasgd.runtime.nodes.role import Role
from lasgd.runtime.optimizer.override import has_low_precision
from lasgd.runtime.optimizer.step_hooks import optimizer_parameters
from lasgd.runtime.run_plan import RunArguments, RunPlan
from lasgd.storage.run_files import RunFiles


def wait_plan(arguments: RunArguments, role: Role, group: RankGroup, files: RunFiles) -> RunPlan:
    """Decides which tensors are averaged, and whether steps are adapted. Collective."""
    batch_size = role.wait_batch_size(arguments.batch_size)
    algorithm = arguments.algorithm
    # Only lasgd without multi-GPU nodes can add parameters later. Otherwise the layout has all
    # parameters that might be trained.
    optimized = None
    if algorithm.supports_fragments and role.is_alone:
        optimized = optimizer_parameters(arguments.optimizers)
    layout = FlatLayout(role.averaged, optimized)

    can_adapt = algorithm.supports_outer_momentum and group.planned_world_size > 1
    adapts_steps = arguments.adapt_steps and can_adapt
    if not adapts_steps:
        momenta = [param_group.get("momentum", 0.0) for param_group in arguments.param_groups]
        algorithm.check_momentum(max(momenta, default=0))
    low_precision = _wait_precisions(arguments, group) if role.is_member else None
    low_precision = role.wait_first("precisions", low_precision)

    return RunPlan(
        **vars(replace(arguments, batch_size=batch_size)),
        role=role,
        group=group,
        layout=layout,
        adapts_steps=adapts_steps,
        low_precision=low_precision,
        warn=files.warn,
        inform=partial(logging.getLogger("lasgd.hyperparameters").log, detail_level()),
        has_other_saver=files.is_recorded,
    )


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
        batch_sizes = dict.fromkeys(group.members, plan.batch_size)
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


def _wait_precisions(arguments: RunArguments, group: RankGroup) -> list[bool]:
    """Returns `RunPlan.low_precision`. Collective."""
    own = [has_low_precision(param_group) for param_group in arguments.param_groups]
    timeout_s = arguments.config.start_timeout_s

    def exchange() -> list[list[bool]]:
        if group.is_joining:
            return [own]
        payloads = group.wait_exchange("precisions", encode(own), timeout_s)
        return decode_all(payloads, group.members, "its precisions", schema=list[bool])

    rows = group.wait_retrying(exchange, timeout_s)
    low_precision = [any(column) for column in itertools.zip_longest(*rows)]
    # A joining rank takes the values of the initial members.
    if initial := group.rendezvous.share_startup_value("precisions", encode(low_precision)):
        return decode(initial, "the lighthouse", "the precisions", schema=list[bool])
    return low_precision
