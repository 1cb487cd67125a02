"""DDP programs for GPUs and NCCL: `device_programs.py NAME OPTIONS` runs the function NAME.

OPTIONS are its arguments as JSON. Each rank prints a line of JSON. `run` starts the ranks on the
simulated device, except that the programs FOR_REAL_GPUS take real GPUs if each rank can have one.
"""

import contextlib
import gc
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

import lasgd
import simulated_device
from lasgd.averaging.model.replica import Replica
from lasgd.ddp.pauses import agreement
from lasgd.ddp.wrappers.registration import current_coordinator
from lasgd.network.rendezvous.broadcast import digest
from lasgd.selftest.checks import observe_rounds
from simulated_device import collectives, memory

TIMEOUT_S = 280
PROGRAM_TIMEOUT = timedelta(hours=3)
FOR_REAL_GPUS = ("trains", "captures")
"""The other programs set or read the simulation."""


class Rank(NamedTuple):
    code: int
    output: str

    @property
    def result(self) -> dict:
        assert self.code == 0, self.output
        return json.loads(re.findall("RESULT (.*)", self.output)[0])


def has_gpus(count: int) -> bool:
    """Returns whether `count` ranks can use NCCL on real GPUs."""
    return dist.is_nccl_available() and torch.cuda.device_count() >= count


def run(
    name: str, machines: Sequence[int] = (0, 1), variables: dict | None = None, **options: Any
) -> list[Rank]:
    """Runs a program with one rank for each entry of `machines`."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
        common = os.environ | {"WORLD_SIZE": str(len(machines)), "INIT": f"file://{folder}/store"}
        common |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", **(variables or {})}
        if name not in FOR_REAL_GPUS or not has_gpus(len(machines)):
            common |= simulated_device.environment("cuda")
        processes = []
        for rank, machine in enumerate(machines):
            own = common | {"RANK": str(rank), "GROUP_RANK": str(machine)}
            log = cleanup.enter_context(open(f"{folder}/{rank}", "wb"))
            command = [sys.executable, __file__, name, json.dumps(options)]
            processes.append(subprocess.Popen(command, env=own, stdout=log, stderr=log))
            cleanup.callback(processes[-1].kill)
        codes = [process.wait(TIMEOUT_S) for process in processes]
        return [Rank(code, Path(folder, str(rank)).read_text()) for rank, code in enumerate(codes)]


class Training:
    """Trains four square matrices with AdamW."""

    def __init__(self, width: int = 128, dtype: str = "float32", mode: str = "averaging"):
        torch.manual_seed(0)
        layers = [nn.Linear(width, width) for _ in range(4)]
        self.module = nn.Sequential(*layers, nn.BatchNorm1d(width)).to(
            "cuda", getattr(torch, dtype)
        )
        self.parameters = sum(each.numel() for each in self.module.parameters())
        self.model = lasgd.DistributedDataParallel(self.module, mode=mode)
        self.optimizer = torch.optim.AdamW(self.module.parameters(), 0.1 / width)
        self.inputs = torch.randn(16, width).to("cuda", getattr(torch, dtype))
        self.rounds = 0
        self.means: dict[int, str] = {}

    @property
    def context(self) -> Any:
        return current_coordinator().step.switch.averaged.averager

    def step(self, count: int = 1, pause_s: float = 0.005) -> None:
        for _ in range(count):
            inputs = self.inputs * (1 + dist.get_rank())
            self.loss = (self.model(inputs) - self.inputs).square().mean()
            self.loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=False)
            time.sleep(pause_s)

    def count_rounds(self, round_s: float = 0.0, records_means: bool = False) -> None:
        """Makes each round take `round_s` longer."""
        context = self.context

        def after_round() -> None:
            self.rounds += 1
            if records_means:
                mean = context.replica.latest_mean.values
                self.means[context.run_state.round] = digest(mean.cpu())
            time.sleep(round_s)

        observe_rounds(after_round)

    def step_for_rounds(self, rounds: int, pause_s: float = 0.005) -> None:
        """Takes the same steps on all ranks, until each leader has had that many more rounds."""
        end = self.rounds + rounds * self.context.is_member
        cluster = current_coordinator().run.cluster
        while any(cluster.wait_gathered("rounds", self.rounds < end, bool)):
            self.step(5, pause_s)

    def result(self, **values: Any) -> dict:
        return {
            "is_on_host": self.context.replica.fences.is_on_host,
            "means": self.means.copy(),
            "hazards": list(map(str, simulated_device.hazards)),
            **values,
        }


def host_bytes() -> int:
    """Returns the memory of all CPU tensors."""
    tensors = [each for each in gc.get_objects() if type(each) is torch.Tensor and each.is_cpu]
    storages = (each.untyped_storage() for each in tensors)
    sizes = {storage.data_ptr(): storage.nbytes() for storage in storages}
    # The device's memory is relabelled host memory.
    return sum(size for address, size in sizes.items() if address not in memory._access_logs)


# Programs for real and simulated GPUs


def trains(dtype: str = "float32") -> dict:
    training = Training(dtype=dtype)
    training.step()
    first_loss = training.loss.item()
    training.count_rounds(records_means=True)
    training.step(40)
    training.step_for_rounds(12)
    return training.result(loss_ratio=training.loss.item() / first_loss)


def captures(mode: str) -> dict:
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        training = Training(mode=mode)
        training.optimizer.param_groups[0]["capturable"] = True
        training.step(11)  # which PyTorch demands before a capture
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        training.step()
    graph.replay()
    return {"weights": digest(training.module[0].weight)}


# Programs that need the simulated device


def shares_memory(width: int, bytes_per_parameter: float, used_share: float) -> dict:
    """The script's peak is `used_share` of a GPU whose size is given relative to the model."""
    training = Training(width, mode="exact")
    training.step(2)
    parameters, script_bytes = training.parameters, memory.usage.peak_bytes
    del training
    gc.collect()
    capacity_bytes = int(bytes_per_parameter * parameters)
    simulated_device.settings.capacity_bytes = capacity_bytes
    ballast_bytes = int(used_share * capacity_bytes) - script_bytes
    ballast = torch.empty(ballast_bytes, dtype=torch.uint8, device="cuda")

    agreement.IDLE_S = TIMEOUT_S
    training = Training(width)
    training.step(3)
    training.count_rounds()
    training.step_for_rounds(8)
    # The optimizer's temporary memory would hide that of the rounds, so it pauses now.
    memory.usage.reset_peak()
    end = training.rounds + 8
    while any(
        current_coordinator().run.cluster.wait_gathered("rounds", training.rounds < end, bool)
    ):
        time.sleep(0.05)
    own_bytes = [ballast.nbytes, 20 * parameters]  # weights, gradients, buckets and two moments
    return training.result(
        device_bytes_per_parameter=(memory.usage.peak_bytes - sum(own_bytes)) / parameters,
        host_bytes_per_parameter=host_bytes() / parameters,
    )


def runs_out(allocations: int, dtype: str = "float32") -> dict:
    """On rank 1, all allocations of the communicator fail after the given number."""
    allocate = memory.allocate

    def allocate_or_fail(tensor: torch.Tensor, site: str) -> torch.Tensor:
        nonlocal allocations
        if threading.current_thread().name == "lasgd-communicator" and tensor.numel():
            allocations -= 1
            if allocations < 0:
                raise memory._out_of_memory_error(tensor.nbytes)
        return allocate(tensor, site)

    if dist.get_rank() == 1:
        memory.allocate = allocate_or_fail
    training = Training(dtype=dtype)
    training.step(3)
    training.count_rounds(records_means=True)
    cluster = current_coordinator().run.cluster
    while not any(cluster.wait_gathered("memory", allocations < 0, bool)):
        training.step(5)
    training.step_for_rounds(12)
    return training.result()


def grows() -> dict:
    """The script needs nearly all memory once, after the averages have moved to the GPU."""
    training = Training()
    training.step(3)
    training.count_rounds(records_means=True)
    training.step_for_rounds(4)
    was_on_host = training.context.replica.fences.is_on_host
    simulated_device.settings.capacity_bytes = 10**8
    torch.empty(92 * 10**6, dtype=torch.uint8, device="cuda")
    training.step_for_rounds(8)
    return training.result(was_on_host=was_on_host)


def copies(step_s: float, round_s: float, rounds: int, width: int = 512) -> dict:
    """Counts what the training thread copies to the host, relative to the fragments of rounds."""
    training = Training(width)
    training.step(3)
    training.count_rounds(round_s)
    training.step_for_rounds(12, step_s)
    snapshot = Replica.snapshot_of_copy
    updates = []

    def record_snapshot(*arguments: Any) -> Any:
        sent = snapshot(*arguments)
        updates.append(sent.has_update * sent.values.nbytes)
        return sent

    Replica.snapshot_of_copy = record_snapshot
    simulated_device.costs_by_line.clear()
    training.step_for_rounds(rounds, step_s)
    costs = simulated_device.costs_by_line.copy()

    def copied_share(file: str) -> float:
        """The stand-in for NCCL copies to the host too, so only these lines count."""
        copied = [
            count
            for (thread, counter, site), count in costs.items()
            if (thread, counter) == ("MainThread", "to_host_bytes") and site.startswith(file)
        ]
        return sum(copied) / max(1, sum(updates))

    return {
        "fragments_share": copied_share("fragment_views.py"),
        "checks_share": copied_share("devices.py"),
        "missed_share": updates.count(0) / max(1, len(updates)),
        "staleness_steps": lasgd.stats()["lasgd/staleness_steps"],
    }


def communicators() -> dict:
    """Returns the size, the timeout and the collectives of each group before and after training."""

    def describe() -> list:
        groups = collectives.groups[1:]  # the first is the program's own
        return [[each.size(), each.timeout_s, each.collectives] for each in groups]

    training = Training()
    before = describe()
    training.step(12)
    return {"before": before, "after": describe()}


def falls_back() -> dict:
    training = Training()
    training.step(3)
    training.count_rounds()
    training.step_for_rounds(4)
    gc.disable()
    averaging_bytes = memory.usage.used_bytes
    with training.model.join():
        training.step()
    return {
        "freed_per_parameter": (averaging_bytes - memory.usage.used_bytes) / training.parameters
    }


def sharded(library: str, steps: int = 20) -> dict:
    """Trains with FSDP2 or a stage of ZeRO, and returns to exact steps for the last five."""
    gc.disable()  # or the program's own hazards would name whichever line has collected
    torch.manual_seed(0)
    module = nn.Sequential(*(nn.Linear(64, 64) for _ in range(2))).to("cuda")
    module[0].bias.requires_grad_(False)
    inputs = torch.randn(steps, 16, 64, generator=torch.manual_seed(dist.get_rank())).to("cuda")
    model, backward_and_step = (_with_fsdp if library == "fsdp" else _with_zero)(module, library)
    losses = []
    for step, batch in enumerate(inputs):
        if step == 4:
            simulated_device.costs_by_line.clear()
        if step == steps - 5:
            costs = simulated_device.costs_by_line.copy()
            if lasgd.stats():
                current_coordinator().step.switch.wait_exact_for_good("the test says so")
        losses.append((model(batch) - batch).square().mean())
        backward_and_step(losses[-1])
        time.sleep(0.005)
    with torch.no_grad():
        outputs = model(torch.ones(1, 64).to("cuda"))
    return {
        "loss_ratio": float(losses[-1].detach() / losses[0].detach()),
        "digest": digest(outputs),
        "averaged": lasgd.stats().get("lasgd/averaged_steps"),
        "hazards": list(map(str, simulated_device.hazards)),
        "synchronizations": [
            site
            for thread, counter, site in costs
            if (thread, counter) == ("MainThread", "synchronizations")
        ],
    }


def _with_fsdp(module: nn.Module, _: str) -> tuple:
    for each in (*module, module):
        lasgd.fully_shard(each)
    optimizer = torch.optim.AdamW(module.parameters(), 0.005)

    def backward_and_step(loss: torch.Tensor) -> None:
        loss.backward()
        nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    return module, backward_and_step


def _with_zero(module: nn.Module, library: str) -> tuple:
    os.environ |= {"DS_ACCELERATOR": "cuda", "LOCAL_RANK": "0"}
    torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = lambda *_: None  # as in a CUDA build
    import deepspeed

    from lasgd.ddp.wrappers import zero

    zero.install(deepspeed)
    settings = {"stage": int(library[-1]), "reduce_bucket_size": 10**5}
    config = {"train_micro_batch_size_per_gpu": 16, "zero_optimization": settings}
    optimizer = torch.optim.AdamW(module.parameters(), 0.005)
    engine = deepspeed.initialize(model=module, optimizer=optimizer, config=config)[0]

    def backward_and_step(loss: torch.Tensor) -> None:
        engine.backward(loss)
        engine.step()

    return engine, backward_and_step


if __name__ == "__main__":
    simulated_device.install_from_environment()
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank % torch.cuda.device_count())
    world_size = int(os.environ["WORLD_SIZE"])
    dist.init_process_group("nccl", os.environ["INIT"], PROGRAM_TIMEOUT, world_size, rank)
    print(f"RESULT {json.dumps(globals()[sys.argv[1]](**json.loads(sys.argv[2])))}", flush=True)
