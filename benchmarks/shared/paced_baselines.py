"""The training loops that lasgd is compared with on slow links, as functions of a `PacedRank`.

Every loop takes `steps` optimizer steps, to which its learning rate schedule is fitted. All ranks
begin with the same weights from a seed, so none of the loops broadcasts the model.
"""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_wrapper
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import lasgd
from rank_processes import TIMEOUT_S
from shared.paced_runs import PacedRank


def _optimizer(rank: PacedRank) -> torch.optim.Optimizer:
    optimizer = rank.plan.task.optimizer(
        rank.model, rank.plan.settings["lr"], rank.plan.settings.get("beta1", 0.9)
    )
    optimizer.register_step_post_hook(rank.wait_padded)  # before any hook that communicates
    return optimizer


def _take_steps(rank: PacedRank, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    settings = rank.plan.settings
    for step in range(settings["steps"]):
        rank.step(model, optimizer, step / settings["steps"], settings.get("batches", 1))


def train_alone(rank: PacedRank) -> None:
    """Trains without communication."""
    optimizer = _optimizer(rank)
    with rank.timed():
        _take_steps(rank, rank.model, optimizer)


def train_powersgd(rank: PacedRank) -> None:
    """Trains with DDP and PyTorch's PowerSGD hook.

    A step accumulates `batches` batches and sends `bits` per value.

    The hook demands two uncompressed steps, in which DDP settles its buckets. They would take 2 D
    steps, so two backward passes without communication replace them, before the clock starts. If
    the settings have `transfer_steps`, the padding is that much longer and includes the hook, whose
    computation then costs no time.
    """
    task, settings, optimizer = rank.plan.task, rank.plan.settings, _optimizer(rank)
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    # There is one bucket, because the hook's callbacks could otherwise start all-reduces in
    # different orders.
    model = DistributedDataParallel(
        rank.model, bucket_cap_mb=4096, init_sync=False, forward_sync_buffers=False
    )
    state = PowerSGDState(
        None, settings["matrix_rank"], start_powerSGD_iter=2, orthogonalization_epsilon=1e-12
    )
    compress = bf16_compress_wrapper(powerSGD_hook) if settings["bits"] == 16 else powerSGD_hook

    def hook(state, bucket):  # DDP compares annotations with classes; here they would be strings
        if state.iter < state.start_powerSGD_iter:
            state.iter += 1
            unchanged: Any = torch.futures.Future()
            unchanged.set_result(bucket.buffer())
            return unchanged
        if "transfer_steps" not in settings:
            rank.wait_padded()
        bucket.buffer().mul_(rank.batch_size / task.batch_size)  # so that all samples count equally
        return compress(state, bucket)

    model.register_comm_hook(state, hook)
    for _ in range(state.start_powerSGD_iter):
        task.loss(model, torch.Generator(), 1).backward()
        optimizer.zero_grad()
    with rank.timed():
        _take_steps(rank, model, optimizer)
    dist.barrier()


def train_sparseloco(rank: PacedRank) -> None:
    """Trains with this package's SparseLoCo. `steps` must be a multiple of `sync_every`."""
    plan, settings, optimizer = rank.plan, rank.plan.settings, _optimizer(rank)
    own = {name: settings[name] for name in ("outer_lr", "error_decay", "top_k")}
    config = lasgd.AveragingConfig(steps_per_round=settings["sync_every"], algorithm_settings=own)
    # counts steps
    options: Any = {
        "samples": settings["steps"] * plan.ranks,
        "batch_size": 1,
        "weighting": "samples",
    }
    with (
        rank.timed(),
        lasgd.attach(rank.model, optimizer, algorithm="sparseloco", config=config, **options),
    ):
        _take_steps(rank, rank.model, optimizer)


def train_diloco(rank: PacedRank) -> None:
    """Trains with torchft's Streaming DiLoCo, which synchronizes the next fragment every `period`
    steps.
    """
    from lasgd.communication.rendezvous.torchrun import wait_transport
    from peers.torchft_diloco import split_model
    from peers.torchft_manager import start_manager

    settings, optimizer, group = rank.plan.settings, _optimizer(rank), wait_transport(TIMEOUT_S)
    peer: Any = SimpleNamespace(
        rank=rank.index,
        world_size=rank.plan.ranks,
        group=group,
        address=psutil.net_if_addrs()[os.environ["GLOO_SOCKET_IFNAME"]][0].address,
        settings=SimpleNamespace(timeout_s=TIMEOUT_S),
        wait_broadcast=lambda source, topic, text: group.wait_exchange(topic, text.encode(), 60)[
            source
        ].decode(),
    )
    fragments = split_model(rank.model, settings["fragments"])
    outer = [outer_optimizer(list(fragment.parameters()), settings) for fragment in fragments]
    with start_manager(peer, rank.model, {"inner": optimizer}) as manager:
        from torchft.local_sgd import DiLoCo

        sync_every = settings["period"] * len(fragments)
        merging = {"fragment_update_alpha": settings["alpha"]}
        diloco = DiLoCo(
            manager,
            fragments,
            optimizer,
            outer,
            sync_every,
            fragment_sync_delay=settings["delay"],
            **merging,
        )
        with rank.timed(), diloco:
            _take_steps(rank, rank.model, optimizer)
        if manager.current_step() != settings["steps"] // settings["period"]:
            raise RuntimeError(f"torchft committed only {manager.current_step()} synchronizations")
    group.leave()


def outer_optimizer(parameters: list[Any], settings: Any) -> torch.optim.Optimizer:
    """Returns the outer optimizer of DiLoCo."""
    momentum = settings["outer_momentum"]
    return torch.optim.SGD(parameters, settings["outer_lr"], momentum, nesterov=momentum > 0)
