"""The training script of `lasgd train`, which runs once per rank.

    python -m lasgd.lab.recipe.rank OUT LINK_EMULATION new|resume [TRACKER ...]

The settings are read from OUT/settings.json. `lasgd.attach` connects the ranks, divides the images
among them, saves and resumes checkpoints, and writes the final model and run.json.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

import lasgd
from lasgd.lab.emulation.slow_steps import RankEmulator, with_delays
from lasgd.lab.recipe import evaluation, training
from lasgd.lab.recipe.classifier import save_classifier
from lasgd.lab.recipe.data.batches import Batch, training_loader
from lasgd.lab.recipe.settings import BUDGETS, MAY_DIFFER, TrainSettings
from lasgd.lab.recipe.stored_settings import read_settings, write_settings
from lasgd.launcher.processes.rank_main import SUPERVISOR_PID_VARIABLE
from lasgd.records.folder.run_info import (
    SETTINGS_FILE,
    LinkEmulation,
    is_finished,
    read_run,
    update_run,
)
from lasgd.system import devices
from lasgd.system.interrupts import graceful_stop, signal_handler
from lasgd.system.signals import INTERRUPTED, STOP_SIGNALS, hold_sigint


def run_rank(
    settings: TrainSettings,
    out: Path,
    resumes: bool,
    link_emulation: LinkEmulation,
    trackers: Sequence[str] = (),
) -> int:
    """Trains one rank, and returns 0, or 130 if it was interrupted. Raises LasgdError."""
    data = training.open_dataset(settings)
    model = training.make_model(settings, data).to(lasgd.select_device(settings.device))
    optimizer = training.make_optimizer(settings, model)
    loader = training_loader(data, settings.seed, settings.batch_size, settings.workers)

    # Ranks with other settings or other images would silently train something else.
    identity = settings.model_dump(mode="json", exclude={*MAY_DIFFER, *BUDGETS})
    identity |= data.fingerprint()
    config = training.averaging_config(settings, must_match=identity)
    if link_emulation == "user space":
        config = with_delays(config, settings.condition, settings.world_size)
    averaging = lasgd.attach(
        _wrap_in_node(model, settings),
        optimizer,
        samples=training.budget(settings, data),
        seconds=settings.seconds,
        batch_size=settings.batch_size,
        algorithm=settings.algorithm,
        adapt_steps=settings.adapts_steps,
        weighting="samples",
        timeout_s=settings.timeout_s,
        run=out if settings.checkpoints else lasgd.Recorder(out),
        trackers=trackers,
        config=config,
    )

    # `lasgd train` forwards every stop signal as SIGINT, except to ranks that can leave the run
    # without ending it.
    stop_signals = [signal.SIGINT] if SUPERVISOR_PID_VARIABLE in os.environ else STOP_SIGNALS
    with graceful_stop(averaging.stop, stop_signals), averaging:
        _check_resumed(averaging, identity, resumes)
        if os.environ.get("LOCAL_RANK", "0") == "0":  # hosts need not share the folder
            write_settings(out, settings)
            save_classifier(out, settings, data)
            evaluation.remove_snapshots(out, after_samples=averaging.stats().samples)
        emulator = RankEmulator(averaging, settings.condition, settings.world_size, settings.seed)
        train(settings, averaging, model, optimizer, loader, emulator, out)

    if not averaging.is_leader:
        hold_sigint()  # if Ctrl-C killed this rank now, the launcher would end the leader too
        return 0
    if not is_finished(out):
        record = read_run(out)
        if record.status == "failed":
            raise lasgd.LasgdError(record.error)
        return INTERRUPTED
    update_run(out, padding_overrun=emulator.overrun_fraction)
    wall_s = max(read_run(out).wall_s, averaging.stats().elapsed_s)
    with suppress(KeyboardInterrupt), signal_handler(signal.default_int_handler, stop_signals):
        evaluation.evaluate_run(out, model, data, settings.workers, wall_s=wall_s)
        return 0
    return INTERRUPTED


def train(
    settings: TrainSettings,
    averaging: lasgd.Averaging,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: Iterable[Batch],
    emulator: RankEmulator,
    out: Path,
) -> None:
    """Runs the training loop until the run ends. `model` then holds the final average."""
    device = next(model.parameters()).device
    forward: Any = torch.compile(averaging.model) if settings.compile else averaging.model
    skipped = evaluation.SkippedImages(out)
    start = averaging.stats()
    # A resumed run must not repeat the dropout masks of its beginning.
    torch.manual_seed(training.rank_seed(settings, averaging.rank) + start.samples)
    interval = int(averaging.progress * settings.evaluations)

    for batch in averaging.batches(loader):
        skipped.add(batch.skipped)
        images, labels = batch.on(device)
        with emulator.slowed_down():
            loss = training.compute_gradients(forward, images, labels, settings)
        training.step_optimizer(optimizer, settings, averaging.progress)
        averaging.log(loss=loss)

        # Evaluating here would hold up the algorithms that wait for every rank, so the weights are
        # saved and evaluated after the run.
        current_interval = int(averaging.progress * settings.evaluations)
        if interval < current_interval < settings.evaluations:
            interval = current_interval
            _save_snapshot(settings, averaging, out, interval, model, start.rounds)


def _save_snapshot(
    settings: TrainSettings,
    averaging: lasgd.Averaging,
    out: Path,
    number: int,
    model: nn.Module,
    first_round: int,
) -> None:
    """Saves the weights for one point of the learning curve, without waiting for other nodes."""
    stats = averaging.stats()
    # `mean_weights` would wait until every fragment has been averaged.
    has_mean = settings.algorithm == "lasgd" and stats.rounds - first_round > stats.fragments
    weights = model.state_dict()
    if has_mean or settings.nodes is not None:  # all ranks of a node must make the same call
        weights = averaging.mean_weights()
    # One replica of a baseline, such as gossip, can be much worse than the mean of all.
    needs_all_ranks = settings.algorithm not in ("lasgd", "sync_sgd")
    if needs_all_ranks or averaging.is_leader:
        evaluation.save_snapshot(
            out, weights, number, stats.samples, averaging.rank, wall_s=stats.elapsed_s
        )


def _wrap_in_node(model: nn.Module, settings: TrainSettings) -> nn.Module:
    """Returns `model`, wrapped in DistributedDataParallel over its node if --nodes is set.

    All ranks must call this function.
    """
    if settings.nodes is None:
        return model
    device = next(model.parameters()).device
    # The default group uses Gloo, so that NCCL never connects hosts.
    dist.init_process_group("gloo")
    node, _ = dist.new_subgroups(settings.node_size, backend=devices.distributed_backend(device))
    assert isinstance(node, dist.ProcessGroup)
    return DistributedDataParallel(model, device_mesh=DeviceMesh.from_group(node, device.type))


def _check_resumed(averaging: lasgd.Averaging, identity: dict[str, Any], resumes: bool) -> None:
    """Raises ConfigurationError if --resume found no checkpoint, or a checkpoint of another run."""
    if resumes and not averaging.progress:
        raise lasgd.ConfigurationError("--resume: no host has a checkpoint. Start a new run")
    saved = dict(identity)
    averaging.register_state(identity=saved)  # a loaded checkpoint overwrites `saved`
    for name, value in identity.items():
        if saved.get(name) != value:
            raise lasgd.ConfigurationError(
                f"the checkpoint was saved with {name}={saved.get(name)!r}, but this run has "
                f"{value!r}. Resume with the original settings and images, or start a new run"
            )


def main(argv: list[Any]) -> int:
    """Trains the rank with the arguments that launch.py has given it, and returns the exit code."""
    out, link_emulation, start, *trackers = argv
    settings = TrainSettings.model_validate(read_settings(Path(out, SETTINGS_FILE)))
    return run_rank(settings, Path(out), start == "resume", link_emulation, trackers)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
