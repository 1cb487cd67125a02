"""The steps of `attach`, which connect the ranks, compare their plans and equalize the weights."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from torch import nn

from lasgd.averaging.interface.status import SHARED_STATISTICS
from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.averaging.round_options import wait_precisions
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.families import VARIABLE, family_of
from lasgd.elastic.arguments import check_model
from lasgd.elastic.handle import Averaging
from lasgd.elastic.launcher_link import LauncherLink
from lasgd.elastic.lighthouse.client import LighthouseRendezvous
from lasgd.elastic.loop.node_roles import wait_role
from lasgd.elastic.loop.role import Role
from lasgd.elastic.loop.run_plan import AttachArguments, RunPlan
from lasgd.elastic.loop.training_run import TrainingRun, close_previous_runs
from lasgd.elastic.membership.initial_sync import check_writable, wait_initial_sync
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.elastic.progress.end_plan import check_budget
from lasgd.elastic.run_files import RunFiles
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, encode
from lasgd.network.messaging.secret import Secret
from lasgd.network.rendezvous.group import RankGroup, StaticRendezvous
from lasgd.network.rendezvous.torchrun import wait_peers
from lasgd.network.transport.base import Transport
from lasgd.system import devices
from lasgd.system.host import raise_open_file_limit
from lasgd.system.launcher_protocol import STATE_FILE
from lasgd.system.torch_distributed import gloo_build
from lasgd.system.user_input import read_variable


def wait_attached(
    kind: type[TrainingRun],
    model: nn.Module,
    arguments: AttachArguments,
    files: RunFiles,
    given: RankGroup | Transport | None,
) -> Averaging:
    """Runs the steps of `attach`. Collective. If a step fails, the other ranks are told why."""
    config = arguments.config

    def wait_group() -> RankGroup:
        if given is None:
            return wait_connected(config, files.saves_checkpoints)
        return given if isinstance(given, RankGroup) else RankGroup.from_transport(given)

    close_previous_runs(arguments.optimizers)
    with _explaining_out_of_memory(), ExitStack() as cleanup:
        # 1. Is this rank alone, or part of a multi-GPU node?
        role = wait_role(model, config)
        _on_error(cleanup, role.close)
        may_unfreeze = kind.may_unfreeze(role)
        role.check(has_group=given is not None)
        check_model(role.module, arguments.optimizers)
        check_writable(role.module)

        # 2. Connect to the other members.
        group = role.wait_group(config, wait_group)
        _on_error(cleanup, group.leave)

        # 3. Agree on the settings, and on the initial weights or a checkpoint.
        plan = _wait_plan(replace(arguments, warn=files.warn), role, group, may_unfreeze)
        files.open(plan, shared_settings(plan))
        _on_error(cleanup, files.release)
        batch_sizes = wait_synchronized(plan, files)
        files.wait_restored(plan)

        # 4. Create the averager, and hook into the optimizers.
        runtime = kind(plan, batch_sizes)
        _on_error(cleanup, runtime.close)
        files.bind(runtime)

        # 5. Continue from the model of a run in progress, or with the progress of the checkpoint.
        runtime.wait_attached()
        state = files.wait_resumed(runtime)

        state_file = os.environ.get(STATE_FILE)
        if state_file and group.is_elastic:  # under `lasgd run`
            runtime.add_component(LauncherLink(runtime, Path(state_file), files.is_recorded))
        return Averaging(runtime, state)


def wait_connected(config: AveragingConfig, resumes: bool) -> RankGroup:
    """Implements `lasgd.connect`."""
    raise_open_file_limit()
    if config.lighthouse:
        rank = int(read_variable("LASGD_RANK") or -1)
        rendezvous = LighthouseRendezvous(
            config.lighthouse, Secret.from_environment(), config.transport_factory, rank, resumes
        )
    else:
        peers = wait_peers(config.start_timeout_s)
        rendezvous = StaticRendezvous(config.transport_factory(peers, config.start_timeout_s))
    return RankGroup(rendezvous, config.start_timeout_s)


def _wait_plan(
    arguments: AttachArguments, role: Role, group: RankGroup, may_unfreeze: bool
) -> RunPlan:
    """Decides which tensors are averaged, and in which precision. Collective."""
    batch_size = role.wait_batch_size(arguments.batch_size)
    # A layout that cannot grow has all parameters that might be trained.
    optimized = optimizer_parameters(arguments.optimizers) if may_unfreeze else None
    layout = FlatLayout(role.averaged, optimized)
    if not (arguments.adapt_steps and group.planned_world_size > 1):
        momenta = [param_group.get("momentum", 0.0) for param_group in arguments.param_groups]
        arguments.algorithm.check_momentum(max(momenta, default=0))
    low_precision = None
    if role.is_member:
        timeout_s = arguments.config.start_timeout_s
        low_precision = wait_precisions(arguments.optimizers, group, timeout_s)
    return RunPlan(
        **vars(replace(arguments, batch_size=batch_size)),
        role=role,
        group=group,
        layout=layout,
        may_unfreeze=may_unfreeze,
        low_precision=role.wait_first("precisions", low_precision),
    )


def shared_settings(plan: RunPlan) -> dict[str, Any]:
    """Returns the settings that must be equal on all ranks."""
    config = plan.config
    algorithm_settings = {}
    if plan.algorithm.settings is not None:
        algorithm_settings = asdict(plan.algorithm.settings)
    families = []
    if plan.adapt_steps:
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


@contextmanager
def _explaining_out_of_memory() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if isinstance(error, LasgdError) or not devices.is_out_of_memory(error):
            raise
        raise ConfigurationError(
            "the GPU has run out of memory while lasgd attached to the model. Set the environment "
            "variable LASGD_AVERAGES_ON=host to keep averaging off the GPU. If that is not enough, "
            "end other programs that use the GPU, or train fewer parameters"
        ) from error


def _on_error(stack: ExitStack, release: Callable[[str], None]) -> None:
    """Makes `stack` call `release` with a description of any exception that its block raises."""

    def on_exit(kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if kind is not None:
            release(f"{kind.__name__}: {error}")

    stack.push(on_exit)
