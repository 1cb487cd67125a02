"""Trains a transformer or a ResNet with DDP or with Streaming DiLoCo, and prints time and loss.

side_by_side.py transformer|resnet DATA SETTINGS

DATA is a file of peers.py, and SETTINGS a JSON object. The program must also run on the Python of
torchft, so it imports nothing of lasgd.
"""

import contextlib
import json
import math
import os
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from shared.char_lm import CONTEXT, WIDTH, CharTransformer

UNTIMED_STEPS = 10
"""Exact first steps would weigh far more in this short run than in a real one."""
LIGHTHOUSE_PORT = 29700
STORE_PORT = 29701
TIMEOUT = timedelta(minutes=10)


class Residual(nn.Module):
    def __init__(self, channels):
        super().__init__()
        self.layers = nn.Sequential(*convolution(channels, channels), nn.ReLU())
        self.layers.extend(convolution(channels, channels))

    def forward(self, inputs):
        return (inputs + self.layers(inputs)).relu()


def convolution(inputs, outputs, stride=1):
    return [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)]


def resnet():
    model = nn.Sequential(*convolution(3, 16), nn.ReLU(), Residual(16))
    for channels in (32, 64):
        model.extend([*convolution(channels // 2, channels, 2), nn.ReLU(), Residual(channels)])
    return model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)])


def loss_of(model, split, count, generator):
    if task == "transformer":
        windows = split.unfold(0, CONTEXT + 1, 1)
        rows = windows[torch.randint(len(windows), (count,), generator=generator)]
        return functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
    pixels, labels = split
    rows = torch.randint(len(labels), (count,), generator=generator)
    return functional.cross_entropy(model(pixels[rows] / 64 - 2), labels[rows])


def cut_in_halves(model):
    """Returns two fragments of about equal size."""
    halves = [[], []]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(halves, key=lambda half: sum(map(torch.numel, half))).append(parameter)
    return list(map(nn.ParameterList, halves))


@contextlib.contextmanager
def diloco(model, optimizer):
    import torchft
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    first_host = os.environ["MASTER_ADDR"]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((first_host, LIGHTHOUSE_PORT))
        address = probe.getsockname()[0]
    servers = [dist.TCPStore(address, STORE_PORT, is_master=True, wait_for_workers=False)]
    if rank == 0:
        servers.append(LighthouseServer(f"{address}:{LIGHTHOUSE_PORT}", min_replicas=ranks))
    dist.barrier()
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(TIMEOUT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=ranks,
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=STORE_PORT,
        lighthouse_addr=f"http://{first_host}:{LIGHTHOUSE_PORT}",
        replica_id=str(rank),
        hostname=address,
        heartbeat_interval=timedelta(seconds=1),
        init_sync=False,
    )
    fragments = cut_in_halves(model)
    outer = {"lr": settings["outer_lr"], "momentum": settings["outer_momentum"], "nesterov": True}
    fragment_steps = settings["period"] // len(fragments)
    with DiLoCo(
        manager,
        fragments,
        optimizer,
        [torch.optim.SGD(each.parameters(), **outer) for each in fragments],
        sync_every=fragment_steps * len(fragments),
        use_bucketization=True,
        fragment_sync_delay=int(settings["overlap"] * (fragment_steps - 1)),
        fragment_update_alpha=settings["alpha"],
    ):
        yield
    dist.barrier()
    manager.shutdown(wait=False)


task = sys.argv[1]
training_split, held_out = torch.load(sys.argv[2])[task]
settings = json.loads(sys.argv[3])
dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()

torch.manual_seed(settings["seed"])
if task == "transformer":
    module = CharTransformer(int(max(training_split.max(), held_out.max())) + 1, WIDTH)
    optimizer = torch.optim.AdamW(module.parameters(), settings["lr"], (0.9, 0.95), fused=True)
else:
    module = resnet()
    optimizer = torch.optim.SGD(
        module.parameters(), settings["lr"], 0.9, weight_decay=5e-4, nesterov=True, fused=True
    )
is_diloco = "outer_lr" in settings
model = module
if not is_diloco:
    model = nn.parallel.DistributedDataParallel(module, broadcast_buffers=False)

generator = torch.Generator().manual_seed(100 * settings["seed"] + rank)
steps = settings["steps"]
with diloco(module, optimizer) if is_diloco else contextlib.nullcontext():
    for step in range(steps):
        if step == UNTIMED_STEPS:
            begin_s = time.perf_counter()
        factor = min(1, 0.02 + 20 * step / steps) * (1 + math.cos(math.pi * step / steps)) / 2
        optimizer.param_groups[0]["lr"] = settings["lr"] * factor
        optimizer.zero_grad()
        loss_of(model, training_split, settings["batch_size"], generator).backward()
        if task == "transformer":
            nn.utils.clip_grad_norm_(module.parameters(), 1.0, foreach=True)
        optimizer.step()
    step_s = (time.perf_counter() - begin_s) / (steps - UNTIMED_STEPS)

with torch.no_grad():
    if "period" in settings:  # these methods get a last average, and no time is counted for it
        weights = nn.utils.parameters_to_vector(module.parameters()) / ranks
        dist.all_reduce(weights)
        nn.utils.vector_to_parameters(weights, module.parameters())
    # BatchNorm uses the statistics of the batch, so that those of one replica cost no method.
    generator.manual_seed(rank)
    losses = [loss_of(module, held_out, 500, generator).item() for _ in range(3)]
parameters = sum(map(torch.numel, module.parameters()))
record = {"step_s": step_s, "loss": sum(losses) / len(losses), "parameters": parameters}
print(f"\nRESULT {json.dumps(record)}", flush=True)
dist.destroy_process_group()
