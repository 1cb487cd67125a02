"""Measures DDP and lasgd on a model with the user's size and step time."""

from __future__ import annotations

import functools
import gc
import os
from collections.abc import Callable

import psutil
import torch
from torch import nn

from lasgd.ddp.wrappers.data_parallel import DistributedDataParallel, TorchDDP
from lasgd.ddp.wrappers.registration import current_coordinator, wait_ended
from lasgd.errors import ConfigurationError, format_bytes
from lasgd.network.messaging.protocol import Seconds
from lasgd.selftest.reporting import Forecast, Measurement
from lasgd.selftest.workload import Busy, Training, time_call
from lasgd.system import devices
from lasgd.system.host import available_memory_bytes

TRAINING_S = 50.0
"""The time for the steps of one method."""
MIN_STEPS = 8
MAX_STEPS = 200
WARM_UP_STEPS = 2
"""DDP arranges its buckets in these steps, and the optimizer creates its state."""
DDP_BYTES = 24
"""The memory per parameter: weights, gradients, buckets, two moments and AdamW's temporary."""
AVERAGING_BYTES = 10


def check_size(device: torch.device, parameters: int) -> None:
    """Raises ConfigurationError if the model does not fit into this rank's memory."""
    host_bytes = available_memory_bytes() // int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    limit = host_bytes // (DDP_BYTES + AVERAGING_BYTES)
    if memory := devices.read_memory(device):
        limit = min(memory.capacity_bytes // DDP_BYTES, available_memory_bytes() // AVERAGING_BYTES)
    if parameters > limit:
        raise ConfigurationError(
            f"a model of {parameters:,} parameters needs {format_bytes(DDP_BYTES * parameters)} "
            f"under DDP, and this rank has room for about {limit / 1e6:,.0f} M parameters. Divide "
            "--parameters and --step-time by the same factor, which keeps the speed-up"
        )


def wait_forecast(
    device: torch.device,
    parameters: int,
    step_s: float,
    on_progress: Callable[[], None],
    on_stage: Callable[[str], None],
) -> Forecast:
    """Trains with both methods for the same steps. Collective."""
    cluster = current_coordinator().run.cluster
    busy = Busy(device)

    def time_steps(training: Training, count: int, is_joint: bool = False) -> float:
        def take_steps() -> None:
            for _ in range(count):
                training.step(is_joint)
                on_progress()

        return time_call(take_steps, device) / count

    def create(wrap: Callable[[nn.Module], nn.Module]) -> Training:
        gc.collect()  # the previous model must not count as this one's memory
        return Training(device, parameters, wrap)

    # Without any communication: the step time, and the memory of DDP.
    on_stage("1 of 4: steps without communication")
    training = create(functools.partial(TorchDDP, init_sync=False))
    with training.model.no_sync():
        time_steps(training, WARM_UP_STEPS)
        padding_s = max(0.0, step_s - time_steps(training, WARM_UP_STEPS))
        training.pad(busy, padding_s)
        compute_s = time_steps(training, min(MIN_STEPS, 1 + int(2 / step_s)))
    ddp_memory = _read_memory(device)
    compute_s = max(cluster.wait_gathered("the step time", compute_s, Seconds))

    # On a slow link, even a few steps of DDP would take too long.
    on_stage("2 of 4: the steps of DDP")
    n_bytes = sum(each.nbytes for each in training.network.parameters())
    ddp_s = compute_s / 3 + max(2 * compute_s / 3, cluster.cost.duration_s(n_bytes))
    timed_steps = min(MAX_STEPS // 5, int(TRAINING_S / ddp_s) - WARM_UP_STEPS)
    if timed_steps > 0:
        time_steps(training, WARM_UP_STEPS)
        ddp_s = time_steps(training, timed_steps)
    del training

    # DDP computes what one rank does with the batches of all ranks.
    on_stage("3 of 4: the loss of DDP")
    steps = min(MAX_STEPS, max(MIN_STEPS, int(TRAINING_S / compute_s)))
    training = create(lambda network: network)
    time_steps(training, steps, is_joint=True)
    ddp = Measurement(ddp_s, *ddp_memory, training.evaluate())
    del training

    on_stage("4 of 4: the steps of lasgd")
    wait_ended()  # the choice must not remember the checks
    training = create(functools.partial(DistributedDataParallel, mode="auto"))
    training.pad(busy, padding_s)
    time_steps(training, steps // 2)  # in which the mode and the wire format settle
    own_s = time_steps(training, steps // 2 + steps % 2)
    coordinator = current_coordinator()
    hops = 2 * (cluster.ring_size - 1)
    return Forecast(
        parameters=n_bytes // 4,
        steps=steps,
        compute_s=compute_s,
        machines=1 if cluster.is_one_machine else len(cluster.nodes),
        # In lasgd's backend, a small all-reduce is one hop.
        latency_s=cluster.cost.latency_s / (1 if cluster.relay else hops),
        bytes_per_s=cluster.cost.bytes_per_s * hops / cluster.ring_size,
        ddp=ddp,
        is_ddp_estimated=timed_steps <= 0,
        lasgd=Measurement(own_s, *_read_memory(device), training.evaluate()),
        is_averaging=coordinator.step.switch.averaged is not None,
        notes=coordinator.run.monitor.notes,
    )


def _read_memory(device: torch.device) -> tuple[int, int]:
    """Returns the peak bytes of a GPU, and the bytes of this process on the host."""
    memory = devices.read_memory(device)
    return memory.peak_bytes if memory else 0, psutil.Process().memory_info().rss
