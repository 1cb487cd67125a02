"""Derives the plan of a run from the arguments of `attach`, and checks that all ranks share it."""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Literal

from lasgd.library.algorithms import registry
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.arguments import AttachArguments
from lasgd.library.common.protocol import PROTOCOL_VERSION, Amount, decode, decode_all, encode
from lasgd.library.common.torch_distributed import gloo_build
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.config.checks import check_budget
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.optimizer_rules import groups_with_rules
from lasgd.library.core.outer_momentum import (
    MIN_FRAGMENTS,
    check_momentum,
    default_outer_settings,
    has_low_precision,
    with_precisions,
)
from lasgd.library.core.rank_counters import SHARED_STATISTICS
from lasgd.library.runtime.membership.initial_sync import wait_initial_sync
from lasgd.library.runtime.nodes.role import Role
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters
from lasgd.library.runtime.run_plan import RunPlan


def wait_plan(arguments: AttachArguments, role: Role, group: RankGroup) -> RunPlan:
    """Decides which tensors are averaged, and with which outer momentum. Collective."""
    batch_size = role.wait_batch_size(arguments.batch_size)
    layout = _create_layout(arguments, role)
    low_precision = _wait_low_precision(arguments, role, group)
    world_size = group.planned_world_size
    can_adapt = arguments.algorithm.supports_outer_momentum and world_size > 1
    adapts_steps = arguments.adapt_steps and can_adapt

    if adapts_steps:
        max_fragments = len(layout.cut(MIN_FRAGMENTS)) if role.is_member else MIN_FRAGMENTS
        algorithm = _derive_momentum(arguments, world_size, max_fragments, low_precision)
        algorithm = _wait_agreed_momentum(algorithm, arguments, role, group)
    else:
        algorithm = arguments.algorithm
        momenta = [param_group.get("momentum", 0.0) for param_group in _param_groups(arguments)]
        algorithm.check_momentum(max(momenta, default=0))
        group.rendezvous.share_startup_value("outer", b"{}")

    files = arguments.files
    return RunPlan(
        role=role,
        group=group,
        optimizers=arguments.optimizers,
        layout=layout,
        algorithm=algorithm,
        config=arguments.config,
        samples=arguments.samples,
        seconds=arguments.seconds,
        batch_size=batch_size,
        timeout_s=arguments.timeout_s,
        weighting=arguments.weighting,
        can_weight=arguments.can_weight,
        adapts_steps=adapts_steps,
        warn=files.warn,
        has_other_saver=files.is_recorded,
        low_precision=low_precision,
    )


def shared_settings(plan: RunPlan, adapt_steps: bool) -> dict[str, Any]:
    """Returns the settings that must be equal on all ranks."""
    config = plan.config
    algorithm_settings = {}
    if plan.algorithm.settings is not None:
        algorithm_settings = asdict(plan.algorithm.settings)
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
        "adapt_steps": adapt_steps,
        **(config.must_match or {}),
        "weighting": plan.weighting,
    }


def wait_synchronized(plan: RunPlan, arguments: AttachArguments) -> Mapping[int, int]:
    """Compares the settings and models of all ranks, and gives them the same weights. Collective.

    If a rank has a checkpoint, all get that instead. Returns the samples per step of each initial
    member. Raises ConfigurationError if the ranks differ, and PeerError.
    """
    role = plan.role
    group = plan.group
    if not role.is_member:  # it gets the weights from its leader
        batch_sizes = dict.fromkeys(group.members, plan.batch_size)
        role.wait_members(group)
        return batch_sizes

    settings = shared_settings(plan, arguments.adapt_steps)
    settings["run"] = arguments.files.kind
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
        has_checkpoint=arguments.files.has_checkpoint(),
        wait_checkpoint=lambda: arguments.files.wait_checkpoint(plan),
    )
    role.wait_members(group)  # a lost rank may have changed the members
    if plan.samples is not None:
        smallest_batch = min(batch_sizes.values())
        check_budget(f"samples: {plan.samples:,}", plan.samples, group.world_size, smallest_batch)
    return batch_sizes


def _create_layout(arguments: AttachArguments, role: Role) -> FlatLayout:
    # Only lasgd on a lone rank can add parameters later. Otherwise the layout has all parameters
    # that might be trained.
    optimized = None
    if arguments.algorithm.supports_fragments and role.is_alone:
        optimized = optimizer_parameters(arguments.optimizers)
    return FlatLayout(role.averaged, optimized)


def _param_groups(arguments: AttachArguments) -> list[dict[str, Any]]:
    return [group for optimizer in arguments.optimizers for group in optimizer.param_groups]


def _wait_low_precision(arguments: AttachArguments, role: Role, group: RankGroup) -> list[bool]:
    """Returns for each parameter group whether it has 16 bits on any initial rank. Collective."""
    own = encode([has_low_precision(param_group) for param_group in _param_groups(arguments)])
    timeout_s = arguments.config.start_timeout_s

    def exchange() -> list[bool]:
        if group.is_joining:
            stored = group.rendezvous.share_startup_value("run precisions", own) or own
            return decode(stored, "the lighthouse", "the precisions", schema=list[bool])
        payloads = group.wait_exchange("precisions", own, timeout_s)
        rows = decode_all(payloads, group.members, "its precisions", schema=list[bool])
        agreed = [any(column) for column in itertools.zip_longest(*rows)]
        group.rendezvous.share_startup_value("run precisions", encode(agreed))
        return agreed

    agreed = group.wait_retrying(exchange, timeout_s) if role.is_member else None
    return role.wait_first("precisions", agreed)


def _derive_momentum(
    arguments: AttachArguments, world_size: int, max_fragments: int, low_precision: Sequence[bool]
) -> Algorithm:
    """Returns the algorithm with the outer momentum and the boost that suit the optimizers.

    Raises ConfigurationError if the combination of local and outer momentum is unstable.
    """
    param_groups = with_precisions(groups_with_rules(arguments.optimizers), low_precision)
    given = arguments.config.algorithm_settings
    fragments = arguments.config.fragments
    if max_fragments != MIN_FRAGMENTS:  # a very small model has fewer than outer momentum needs
        fragments = max_fragments
    settings = default_outer_settings(param_groups, world_size, fragments, given)
    algorithm = registry.find(arguments.algorithm.name, settings)
    if "outer_momentum" in (given or {}):  # otherwise each parameter group limits its own
        check_momentum(param_groups, algorithm.outer_momentum)
    return algorithm


def _wait_agreed_momentum(
    algorithm: Algorithm, arguments: AttachArguments, role: Role, group: RankGroup
) -> Algorithm:
    """Returns the algorithm with the settings that the run has started with."""
    # A joining rank would derive other values, from another world size or from a later point of a
    # schedule.
    derived = json.dumps(asdict(algorithm.settings)).encode()
    if initial := group.rendezvous.share_startup_value("outer", derived):
        agreed = decode(
            initial,
            "the lighthouse",
            "the outer momentum",
            schema=dict[str, Amount | Literal["auto"]],
        )
        given = arguments.config.algorithm_settings or {}
        algorithm = registry.find(algorithm.name, {**agreed, **given})
    return registry.find(algorithm.name, role.wait_first("momentum", asdict(algorithm.settings)))
