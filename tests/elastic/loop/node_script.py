"""One rank of a machine in an elastic run: node_script.py KIND SAMPLES.

It appends what it does to PID.jsonl.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import lasgd

kind, samples = sys.argv[1], int(sys.argv[2])
SIZE = 1001


def note(**values) -> None:
    with open(f"{os.getpid()}.jsonl", "a") as file:
        file.write(json.dumps(values) + "\n")


def whole(tensor: torch.Tensor) -> torch.Tensor:
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach()


def digest(tensors) -> str:
    return hashlib.sha256(
        b"".join(whole(t).numpy().tobytes() for t in tensors if t.is_floating_point())
    ).hexdigest()


dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(SIZE, 6)
data = TensorDataset(inputs, inputs.sum(1, keepdim=True), torch.arange(SIZE))
loader = DataLoader(data, batch_size=8, sampler=lasgd.ElasticSampler(data))
model = module = nn.Sequential(nn.Linear(6, 31), nn.BatchNorm1d(31), nn.ReLU(), nn.Linear(31, 1))
module[1].weight.requires_grad_(False)
if kind == "ddp":
    model = DistributedDataParallel(module)
optimizer = torch.optim.AdamW([p for p in module.parameters() if p.requires_grad], lr=0.01)
config = lasgd.AveragingConfig(checkpoint_every_s=1.0)
averaging = lasgd.attach(model, optimizer, samples=samples, batch_size=8, run="run", config=config)
if dist.get_rank() == 0 and averaging.runtime.run_state.world_size > 1:  # else it has none
    assert (
        averaging.runtime.replica.outer.momentum_of(
            averaging.runtime.replica.layout.slots[0].tensor()
        )
        > 0
    ), "also for a copy"
signal.signal(signal.SIGTERM, lambda *_: averaging.leave())
moments = [state["exp_avg_sq"] for state in optimizer.state.values()]
note(
    rank=averaging.rank,
    has_joined=averaging.has_joined,
    progress=averaging.progress,
    moments=digest(moments),
)
note(weights=digest(module.parameters()))

for step, (x, y, indices) in enumerate(averaging.batches(loader)):
    if step == 0:  # random numbers differ between the ranks only inside the loop
        note(random=torch.rand(()).item())
    loss = (model(x) - y).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    note(indices=indices.tolist(), members=averaging.world_size, after=digest(module.parameters()))
    if Path("finish").exists():
        averaging.stop(final_average=True)
    if (
        averaging.runtime.counters.local_steps == 20
        and dist.get_rank() == 1
        and Path("preempt").exists()
    ):
        signal.raise_signal(signal.SIGTERM)
    time.sleep(0.005)

moments = [state["exp_avg_sq"] for state in optimizer.state.values()]
note(
    end=digest(module.state_dict().values()),
    last_moments=digest(moments),
    last=digest(module.parameters()),
)
note(
    mean=digest(averaging.mean_weights().values())
    if averaging.runtime.run_state.has_final_average
    else None
)
note(samples=averaging.runtime.run_state.samples)
averaging.finish()
note(is_leader=averaging.is_leader)
dist.destroy_process_group()
