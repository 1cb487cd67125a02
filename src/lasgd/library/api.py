"""The entry points `lasgd.attach` and `lasgd.connect`."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Literal, cast

from torch import nn
from torch.optim import Optimizer

import lasgd
from lasgd.library.algorithms import registry
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.argument_validation import (
    check_algorithm,
    check_arguments,
    check_model,
    check_weighting,
    combine_models,
    unwrap_optimizers,
)
from lasgd.library.checkpoint.checkpointer import AutomaticCheckpoints, Checkpointer
from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import PROTOCOL_VERSION, Amount, decode
from lasgd.library.common.rank_state_file import STATE_FILE
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.rendezvous.base import StaticRendezvous
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.lighthouse_client import LighthouseRendezvous
from lasgd.library.communication.rendezvous.torchrun import wait_transport
from lasgd.library.communication.transport.base import Transport
from lasgd.library.config.averaging_config import AveragingConfig, check_budget
from lasgd.library.core.communication_controller import fewest_fragments
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.outer_momentum import MIN_FRAGMENTS, check_momentum, default_outer_settings
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.recording.trackers import Tracker, TrackerSink, check_trackers
from lasgd.library.run_folder.file_utils import find_paths
from lasgd.library.runtime.averaging import Averaging, close_previous_runs
from lasgd.library.runtime.data.shared_data import SharedData
from lasgd.library.runtime.engine.ddp import GradientSyncedReplica
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.fallback_model import FallbackSaver
from lasgd.library.runtime.launcher_link import LauncherLink
from lasgd.library.runtime.membership.initial_sync import check_writable, wait_initial_sync
from lasgd.library.runtime.nodes.intra_node_sync import IntraNodeSync
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters
from lasgd.library.runtime.rank_runtime import RankRuntime

DEFAULT_CHECKPOINTS = 10
DEFAULT_CHECKPOINT_EVERY_S = 300.0
"""The checkpoint schedule of `attach(run=...)`, unless the config has one."""

_SCHEDULE = ("wire", "steps_per_round", "evaluations", "checkpoints", "checkpoint_every_s")
"""The fields of the config that the run state takes over."""


def attach(
    model: nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    samples: int | None = None,
    seconds: float | None = None,
    batch_size: int,
    algorithm: str = "lasgd",
    adapt_steps: bool = True,
    weighting: Literal["auto", "samples", "shard"] = "auto",
    timeout_s: float = 60.0,
    run: str | os.PathLike[str] | lasgd.Recorder | None = None,
    trackers: Sequence[str | Tracker] = (),
    config: AveragingConfig | None = None,
    group: RankGroup | Transport | None = None,
) -> Averaging:
    """Averages `model` with the models of all other ranks, in the background of an ordinary training loop.

    Call it on every rank. As with DistributedDataParallel (DDP), all ranks start from the weights
    of rank 0:

        averaging = lasgd.attach(model, optimizer, samples=1_000_000, batch_size=32)
        for x, y in averaging.batches(loader):
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        if averaging.is_leader:  # here all replicas have identical weights
            torch.save(model.state_dict(), "model.pt")

    Persistent floating-point buffers are averaged, and so is every parameter from the time when it
    is trained: it may be unfrozen or added to an optimizer at any step. Other buffers are copied
    from one rank at the end of the run. Optimizer state, frozen parameters and tensors named in
    `_ddp_params_and_buffers_to_ignore` stay local. Between two steps, the script may swap, load,
    mask or clamp the weights. Until the run ends, the global generators of torch, `random` and
    NumPy are seeded differently on each rank.

    Args:
        model: The model, or a list or dict of models, updated in place between optimizer steps. On
            multi-GPU nodes, wrap it with DDP or `fully_shard` over the ranks of one node
            (docs/how-to/multi-gpu.md).
        optimizer: One optimizer or several. Any torch optimizer except LBFGS is supported.
        samples: The number of samples to train on, summed over all ranks. Pass either this or
            `seconds`.
        seconds: The duration of the run.
        batch_size: The number of samples per training iteration on this rank, including gradient
            accumulation. It may differ between ranks.
        algorithm: "lasgd", or another algorithm in docs/reference/baselines.md.
        adapt_steps: If True, use the hyperparameters that you would use with DDP. The local
            learning rate and momentum, the outer momentum and the boost are derived from them. If
            False, ranks use your values unchanged.
        weighting: How much each rank's data counts if ranks have their own data. With "samples", a
            faster rank's data counts more. With "shard", all count equally, as with DDP. "auto"
            switches to "shard" if the ranks' first batches show that their data differs
            (docs/how-to/different-data.md).
        timeout_s: The timeout of one averaging round.
        run: The folder for the checkpoints and the records of the run. If any rank's folder has a
            checkpoint, all ranks resume from the newest. A larger budget extends a finished run.
            Hosts need not share the folder. `Averaging.register_state` adds further objects to the
            checkpoints. A `Recorder` instead of a path records the run without checkpoints.
        trackers: Where to log metrics: "tensorboard", "wandb", or objects with `log(numbers,
            samples)` and `close()`.
        config: All other options.
        group: The result of `connect`, or a connected transport. The averaging takes ownership of
            it.

    Raises:
        ConfigurationError: If an argument is invalid, or if the ranks have different settings or
            models.
        PeerError: If other ranks do not respond.
    """
    optimizers = unwrap_optimizers(optimizer)
    config = AveragingConfig() if config is None else config
    close_previous_runs(optimizers)
    check_arguments(samples, seconds, batch_size, timeout_s, config)
    spec = registry.find(algorithm, config.algorithm_settings)
    config = replace(config, wire=spec.wire(config.wire))
    wrapped = model = cast(nn.Module, combine_models(model))
    node = MultiGpuNode.wait_detected(wrapped, config)
    check_algorithm(spec, config, group, node)
    is_follower = node is not None and node.is_follower
    if node is not None:
        model = node.module
        batch_size = sum(node.wait_gathered("batch_size", batch_size))
    averaged = model if node is None else node.averaged
    check_model(model, optimizers)
    check_trackers(trackers)
    can_weight = check_weighting(weighting, spec, adapt_steps, optimizers)
    recorder = run if run is None or isinstance(run, lasgd.Recorder) else lasgd.Recorder(run)
    check_writable(model)
    saves = recorder is not run
    if saves and not (config.checkpoints or config.checkpoint_every_s):
        config = replace(
            config, checkpoints=DEFAULT_CHECKPOINTS, checkpoint_every_s=DEFAULT_CHECKPOINT_EVERY_S
        )

    with ExitStack() as cleanup:
        if node is not None:
            _on_error(cleanup, node.transport.leave)
        if group is None and not is_follower:
            group = (
                node.wait_static_group(config)
                if node and not config.lighthouse
                else connect(config, resumes=saves)
            )
        if group is not None:
            group = group if isinstance(group, RankGroup) else RankGroup.from_transport(group)
            _on_error(cleanup, group.leave)
        if node is not None and node.weights is not None:
            group = node.wait_introduced(group, config)
        assert group is not None
        world_size = group.policy.planned_world_size(group.world_size)
        adapts = adapt_steps and spec.supports_outer_momentum and world_size > 1
        # Only lasgd can add parameters later. The other algorithms average all that might be
        # trained.
        optimized = (
            optimizer_parameters(optimizers) if spec.supports_fragments and node is None else None
        )
        layout = FlatLayout(averaged, optimized, config.broadcast_buffers)
        # A very small model cannot be split into the number of fragments that outer momentum needs.
        possible = MIN_FRAGMENTS if node and node.local_rank else len(layout.cut(MIN_FRAGMENTS))
        spec = _resolve_momentum(spec, config, optimizers, possible, world_size, adapts)
        # A joining rank would derive other values, from another world size or from a later point of
        # a schedule.
        derived = json.dumps(asdict(spec.settings) if adapts else {}).encode()
        if (initial := group.rendezvous.share_startup_value("outer", derived)) and adapts:
            agreed = decode(
                initial,
                "the lighthouse",
                "the outer momentum",
                schema=dict[str, Amount | Literal["auto"]],
            )
            spec = registry.find(spec.name, {**agreed, **(config.algorithm_settings or {})})
        if node is not None and adapts:
            spec = registry.find(
                spec.name, node.wait_gathered("momentum", asdict(spec.settings))[0]
            )
        fragments = spec.fragments(config.fragments)
        replica = (GradientSyncedReplica if config.ddp else Replica)(
            layout,
            RankCounters(batch_size, group.rank),
            fewest_fragments(spec.min_fragments, layout.size) if fragments == "auto" else fragments,
            keeps_mean=spec.supports_fragments or group.policy.survives_lost_rank,
            averages_on_host=config.averages_on == "host",
        )
        schedule = {"samples": samples, "seconds": seconds} | {
            name: getattr(config, name) for name in _SCHEDULE
        }
        settings = schedule | _shared_settings(spec, config, adapt_steps) | {"weighting": weighting}
        run_settings = _training_settings(model, optimizers, batch_size) | settings
        if recorder is not None:
            if saves:
                recorder.extend(samples, seconds)
            recorder.open(
                group, node.rank if node else group.rank, config.lighthouse or "", run_settings
            )
            _on_error(cleanup, lambda _: recorder.release())
        settings["run"] = "checkpoints" if saves else run is not None
        batch_sizes = dict.fromkeys(group.members, batch_size)
        must_resume = False
        if not is_follower:
            uses_shards = saves and (not node or node.weights)
            shards = (
                find_paths(Path(str(run)), "checkpoints/*/rank-*-of-*.pt") if uses_shards else ()
            )
            batch_sizes, must_resume = wait_initial_sync(
                group,
                settings,
                batch_size,
                averaged,
                layout,
                config.start_timeout_s,
                has_checkpoint=any(shards),
            )
        if node is not None:
            node.wait_members(group)  # a lost rank may have changed the members
        if samples is not None and not is_follower:
            check_budget(
                f"samples: {samples:,}", samples, group.world_size, min(batch_sizes.values())
            )
        schedule |= {
            "min_fragments": spec.min_fragments,
            "model_size": (layout.size, layout.dtype.itemsize),
        }
        run_state = SharedRunState(
            group.world_size, fragments=fragments, is_local=group.is_local, **schedule
        )
        run_state.members = group.members
        shared_data = None
        if (
            spec.supports_elastic
            and weighting != "shard"
            and (node is None or node.weights is not None)
        ):
            shared_data = SharedData(
                run_state, replica.counters, batch_sizes, group.policy.survives_lost_rank, node
            )
        context = RankContext(
            spec, config, timeout_s, group, replica, run_state, shared_data, is_follower
        )
        node_sync = None if node is None else IntraNodeSync(node, context)
        runtime = RankRuntime(context, wrapped, optimizers, node_sync, adapts)
        if world_size > 1 and not is_follower:
            runtime.set_weighting(weighting, model, can_weight)
        averaging = Averaging(runtime)
        _on_error(cleanup, averaging.close)
        for callback in group.attach_callbacks:
            callback(averaging)
        whole_model = node.weights.whole if node and node.weights else model
        if recorder is not None:
            recorder.bind(averaging, whole_model)
            runtime.components.append(recorder)
        for tracker in trackers:
            target = (
                (None, run_settings) if recorder is None else (recorder.folder, recorder.settings)
            )
            averaging.metrics_logger.add_sink(TrackerSink(tracker, averaging, *target))
        if group.is_joining:
            averaging.wait_joined(config.start_timeout_s)
        if node_sync is not None:
            node_sync.wait_attached()
        if saves and recorder is not None:
            _wait_resumed(runtime, averaging, recorder, model, must_resume)
        if group.policy.survives_lost_rank and (state_file := os.environ.get(STATE_FILE)):
            saver = FallbackSaver(context, averaging.leadership, whole_model, averaging.close)
            runtime.components += [
                LauncherLink(averaging, runtime.min_ranks, saver, Path(state_file)),
                saver,
            ]
        return averaging


def connect(config: AveragingConfig | None = None, *, resumes: bool = False) -> RankGroup:
    """Connects to the other ranks.

    `attach` calls it, unless you need the group earlier and pass it as `group`.

    Args:
        config: With `config.lighthouse` the run is elastic. Otherwise torchrun's environment
            defines the ranks.
        resumes: Whether the script resumes from checkpoints, and so may restart an elastic run that
            has lost all ranks.

    Raises:
        ConfigurationError: If environment variables are missing or inconsistent.
        PeerError: If other ranks do not respond within `config.start_timeout_s`.
    """
    config = config or AveragingConfig()
    if config.lighthouse:
        rank = int(os.environ.get("LASGD_RANK") or -1)
        rendezvous = LighthouseRendezvous(
            config.lighthouse, Secret.from_environment(), config.transport_factory, rank, resumes
        )
    else:
        rendezvous = StaticRendezvous(
            wait_transport(config.start_timeout_s, config.transport_factory)
        )
    return RankGroup(rendezvous, config.policy, config.start_timeout_s)


def _wait_resumed(
    runtime: RankRuntime,
    averaging: Averaging,
    recorder: lasgd.Recorder,
    model: nn.Module,
    must_resume: bool,
) -> None:
    """Makes the run save checkpoints in its folder, and resumes from the newest one of any rank.

    Collective.
    """
    warn = recorder.warnings.add
    if averaging.node is not None and averaging.node.weights is None:
        warn(
            "in a static run, run= saves no checkpoints of a fully_shard model. See "
            "examples/sharded.py"
        )
        return
    objects = {
        f"optimizer {index}" if index else "optimizer": each
        for index, each in enumerate(runtime.optimizers)
    }
    folder = recorder.folder / "checkpoints"
    objects = {"model": model, **objects}
    checkpointer = averaging.checkpointer = Checkpointer(
        folder, averaging, objects, is_leader=recorder.is_leader, warn=warn
    )
    # It precedes the recorder, so that the checkpoint of a stopped run is complete when run.json
    # says so.
    runtime.components.insert(
        runtime.components.index(recorder), AutomaticCheckpoints(checkpointer, averaging)
    )
    if not (has_resumed := checkpointer.resume()) and must_resume:  # the ranks' weights may differ
        raise PeerError(
            f"{folder}: the only checkpoint was lost while the ranks resumed. Start them again"
        )
    if has_resumed:
        runtime.write_monitor.continue_run()
    if has_resumed and recorder.is_leader():
        logging.getLogger("lasgd").warning(
            f"{recorder.folder}: resuming at {averaging.progress:.1%} of the budget"
        )


def _on_error(stack: ExitStack, release: Callable[[str], None]) -> None:
    """Calls `release` with a description of the exception if the block of `stack` raises one."""
    stack.push(lambda kind, error, _: release(f"{kind.__name__}: {error}") if kind else None)


def _resolve_momentum(
    spec: Algorithm,
    config: AveragingConfig,
    optimizers: Sequence[Optimizer],
    possible_fragments: int,
    world_size: int,
    adapts: bool,
) -> Algorithm:
    """Returns the algorithm, if `adapts` with the mean's momentum and extra step (boost) derived from the optimizers.

    Raises ConfigurationError if the combination of local and outer momentum is unstable.
    """
    param_groups = [
        param_group for optimizer in optimizers for param_group in optimizer.param_groups
    ]
    if not adapts:
        spec.check_momentum(
            max((param_group.get("momentum", 0.0) for param_group in param_groups), default=0)
        )
        return spec
    fragments = config.fragments if possible_fragments == MIN_FRAGMENTS else possible_fragments
    settings = default_outer_settings(
        param_groups, world_size, fragments, config.algorithm_settings
    )
    spec = registry.find(spec.name, settings)
    if "outer_momentum" in (config.algorithm_settings or {}):  # otherwise each group limits its own
        check_momentum(param_groups, spec.outer_momentum)
    return spec


def _shared_settings(spec: Algorithm, config: AveragingConfig, adapt_steps: bool) -> dict[str, Any]:
    """Returns the settings, apart from the schedule, that must be equal on all ranks."""
    return {
        "the version of the lasgd protocol": PROTOCOL_VERSION,
        "algorithm": spec.name,
        "fragments": config.fragments,
        "ddp": config.ddp,
        "transport": config.transport if isinstance(config.transport, str) else "custom",
        "algorithm_settings": {} if spec.settings is None else asdict(spec.settings),
        "adapt_steps": adapt_steps,
        **(config.must_match or {}),
    }


def _training_settings(
    model: nn.Module, optimizers: Sequence[Optimizer], batch_size: int
) -> dict[str, Any]:
    """Returns a description of the model and optimizers for run.json and experiment trackers."""
    lr = optimizers[0].param_groups[0].get("lr")  # may be None, as in Adafactor
    return {
        "model": type(model).__name__,
        "optimizer": ", ".join(type(optimizer).__name__ for optimizer in optimizers),
        "lr": None if lr is None else float(lr),
        "batch_size": batch_size,
    }
