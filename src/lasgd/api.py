"""The entry points `lasgd.attach` and `lasgd.connect`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from torch import nn
from torch.optim import Optimizer

from lasgd.algorithms import registry
from lasgd.algorithms.runs import run_class_of
from lasgd.elastic.arguments import check_arguments, combine_models, unwrap_optimizers
from lasgd.elastic.handle import Averaging
from lasgd.elastic.loop.run_plan import AttachArguments
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.elastic.run_files import create_run_files
from lasgd.elastic.startup import wait_attached, wait_connected
from lasgd.errors import ConfigurationError
from lasgd.network.backend.rank_environment import LAUNCH_VARIABLE
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.base import Transport
from lasgd.records.trackers import Tracker
from lasgd.system.launcher_protocol import announce_attach
from lasgd.system.timeouts import ROUND_TIMEOUT_S

if TYPE_CHECKING:
    from lasgd.elastic.recording.recorder import Recorder


def attach(
    model: nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    samples: int | None = None,
    seconds: float | None = None,
    batch_size: int,
    algorithm: str = "lasgd",
    adapt_steps: bool = True,
    weighting: Literal["samples", "shard"] | None = None,
    timeout_s: float = ROUND_TIMEOUT_S,
    run: str | os.PathLike[str] | Recorder | None = None,
    trackers: Sequence[str | Tracker] = (),
    config: AveragingConfig | None = None,
    group: RankGroup | Transport | None = None,
) -> Averaging:
    """Averages `model` with the other ranks' models, in the background of a training loop.

    Call it on every rank. As with DistributedDataParallel (DDP), all ranks start from the weights
    of rank 0:

        averaging = lasgd.attach(model, optimizer, samples=1_000_000, batch_size=32)
        for x, y in averaging.batches(loader):
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        if averaging.is_leader:  # here all replicas have identical weights
            torch.save(model.state_dict(), "model.pt")

    Persistent floating-point buffers are averaged, and so is every parameter once it is trained. A
    parameter may be unfrozen or added to an optimizer at any step. Other buffers are copied from
    one rank at the end of the run. Optimizer state, frozen parameters and tensors named in
    `_ddp_params_and_buffers_to_ignore` stay local. Between two steps, the script may swap, load,
    mask or clamp the weights. Within `batches` and `epochs`, and only there, the global generators
    of torch, `random` and NumPy are seeded differently on each rank.

    Args:
        model: The model, or a list or dict of models, updated in place between optimizer steps. On
            multi-GPU nodes, wrap it with DDP over the ranks of one node (docs/how-to/multi-gpu.md).
        optimizer: One optimizer or several. Any torch optimizer except LBFGS is supported.
        samples: The number of samples to train on, summed over all ranks. Pass either `samples` or
            `seconds`.
        seconds: The duration of the run.
        batch_size: The number of samples per training iteration on this rank, including gradient
            accumulation. It may differ between ranks.
        algorithm: "lasgd", or another algorithm in docs/reference/baselines.md.
        adapt_steps: If True, use the hyperparameters that you would use with DDP. The local
            learning rate, momentum and weight decay, and the outer momentum, are derived from them
            (docs/how-to/optimizers.md). If False, ranks use your values unchanged.
        weighting: How much each rank's data counts if ranks have their own data. With "samples", a
            faster rank's data counts more. With "shard", all ranks count equally, as with DDP. The
            default begins with "samples", and changes to "shard" if the data may be unlike
            (docs/how-to/data-loading.md).
        timeout_s: The timeout of one averaging round.
        run: The folder for the checkpoints and the records of the run. If any rank's folder has a
            checkpoint, all ranks resume from the newest checkpoint. A larger budget extends a
            finished run. Hosts need not share the folder. `Averaging.register_state` adds further
            objects to the checkpoints. A `Recorder` instead of a path records the run without
            checkpoints.
        trackers: Where to log metrics: "tensorboard", "wandb", or objects with `log(numbers,
            samples)` and `close()`.
        config: The advanced options.
        group: The result of `connect`, or a connected transport. The averaging takes ownership of
            it.

    Raises:
        ConfigurationError: If an argument is invalid, or if the ranks have different settings or
            models.
        PeerError: If other ranks do not respond.
    """
    _check_launcher()
    announce_attach()
    config = AveragingConfig() if config is None else config
    if not isinstance(config, AveragingConfig):
        raise ConfigurationError(
            f"config should be a lasgd.AveragingConfig, got {type(config).__name__}"
        )
    resolved = registry.find(algorithm, config.algorithm_settings)
    arguments = AttachArguments(
        optimizers=unwrap_optimizers(optimizer),
        samples=samples,
        seconds=seconds,
        batch_size=batch_size,
        algorithm=resolved,
        adapt_steps=adapt_steps and resolved.adapts_steps,
        weighting=weighting,
        timeout_s=timeout_s,
        config=replace(config, wire=resolved.wire(config.wire)),
    )
    is_elastic = group.is_elastic if isinstance(group, RankGroup) else bool(config.lighthouse)
    check_arguments(arguments)
    resolved.check(arguments, is_elastic)
    files = create_run_files(run, trackers)
    return wait_attached(run_class_of(resolved), combine_models(model), arguments, files, group)


def connect(config: AveragingConfig | None = None, *, resumes: bool = False) -> RankGroup:
    """Connects to the other ranks.

    `attach` calls this function itself. If you need the group earlier, call it yourself and pass
    the result to `attach` as `group`.

    Args:
        config: With `config.lighthouse` the run is elastic. Otherwise torchrun's environment
            defines the ranks.
        resumes: Whether the script resumes from checkpoints, and so may restart an elastic run that
            has lost all ranks.

    Raises:
        ConfigurationError: If environment variables are missing or inconsistent.
        PeerError: If other ranks do not respond within `config.start_timeout_s`.
    """
    _check_launcher()
    announce_attach()
    return wait_connected(config or AveragingConfig(), resumes)


def _check_launcher() -> None:
    if LAUNCH_VARIABLE in os.environ:
        raise ConfigurationError("a script that calls lasgd.attach needs `lasgd run --elastic`")
