"""Prints the memory and the CPU time that averaging adds to one rank of an FSDP2 program.

The memory is the growth of the resident set, apart from the optimizer's state. The time is that of
all threads but the training thread, and of the hooks around the optimizer's step, per cycle.
"""

import json
import time

import psutil
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import lasgd

STEPS = 40
IDLE_S = 0.25
"""A sleep in each step, in which the rounds have the cores to themselves."""

torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(2048, 2048, bias=False) for _ in range(4)))
fully_shard(model)
# Plain SGD has no state, and the frozen first pass keeps FSDP's own allocations out of the result.
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
inputs = torch.randn(1, 2048)
with torch.no_grad():
    model(inputs)
model.reshard()
process = psutil.Process()
before_bytes = process.memory_info().rss

cpu_s = 0.0
for _ in range(STEPS):
    model(inputs + torch.randn_like(inputs)).square().mean().backward()
    # Gloo's threads are idle from here to the next forward pass, except for the rounds.
    begin_s = time.process_time()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(IDLE_S)
    cpu_s += time.process_time() - begin_s

stats = lasgd.stats()
shard_elements = sum(each.to_local().numel() for each in model.parameters())
cycles = stats["lasgd/sent_bytes"] / (shard_elements * stats["lasgd/wire_bits"] / 8)
if dist.get_rank() == 0:
    extra_bytes = process.memory_info().rss - before_bytes
    print(f"\nRESULT {json.dumps({'extra_bytes': extra_bytes, 'cycle_cpu_s': cpu_s / cycles})}")
dist.barrier()
