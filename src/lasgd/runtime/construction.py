"""The one constructor of the runtime, which `attach`, DDP programs and sharded programs call."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from dataclasses import replace

from lasgd.averaging.optimizer.override import has_low_precision
from lasgd.averaging.optimizer.step_hooks import optimizer_parameters
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.loop.plan import RunArguments, RunPlan
from lasgd.elastic.loop.role import Role
from lasgd.network.messaging.protocol import decode, decode_all, encode
from lasgd.network.rendezvous.group import RankGroup
from lasgd.runtime.workers import RankWorkers


def equal_batch_sizes(plan: RunPlan) -> Mapping[int, int]:
    """Returns the samples per step of each member, if all have as many as this rank."""
    return dict.fromkeys(plan.group.members, plan.batch_size)


def wait_workers(
    arguments: RunArguments,
    role: Role,
    group: RankGroup,
    wait_initial: Callable[[RunPlan], Mapping[int, int]] = equal_batch_sizes,
) -> RankWorkers:
    """Plans the run of this rank, and creates its workers, but starts no thread. Collective.

    Args:
        arguments: What is trained, and how.
        role: Whether this rank is alone, or part of a multi-GPU node. It holds the model.
        group: The members of the run. The workers take ownership of it and of `role`.
        wait_initial: Gives all ranks the same weights, and returns the samples per step of each
            member. By default, the caller has done that.

    Raises:
        ConfigurationError: The model or the optimizers are not supported.
        PeerError: Other ranks do not respond.
    """
    plan = _wait_plan(arguments, role, group)
    return RankWorkers(plan, wait_initial(plan))


def _wait_plan(arguments: RunArguments, role: Role, group: RankGroup) -> RunPlan:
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
    )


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
