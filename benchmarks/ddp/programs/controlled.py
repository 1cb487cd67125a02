"""A DDP program that trains until a rank finds the file "stop", and fails if it finds "raise".

It passes a recognizable text through its weights, its collectives and its store. After a restart,
it ends by itself.
"""

import itertools
import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist

MARKER = b"AMARKERB"
SETTLED_STEPS = 30

timeout_s = float(os.environ.get("GROUP_TIMEOUT_S", 1800))
dist.init_process_group("gloo", timeout=timedelta(seconds=timeout_s))
rank = dist.get_rank()
marked = torch.frombuffer(bytearray(64 * MARKER), dtype=torch.float32)
module = torch.nn.Linear(128, 128)
module.bias.data.copy_(marked * (rank == 0))
model = torch.nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(model.parameters())
dist.distributed_c10d._get_default_store().set("marker", MARKER)
dist.broadcast(marked, 0)
has_restarted = os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"

for step in itertools.count():
    optimizer.zero_grad()
    model(torch.randn(8, 128)).square().mean().backward()
    optimizer.step()
    if step in (0, SETTLED_STEPS):
        print(f"STEP {step} of rank {rank} in process {os.getpid()}")
    time.sleep(0.1)
    if os.path.exists("raise") and not has_restarted:
        raise ValueError("a planned failure")
    if step % int(os.environ.get("CHECK_EVERY", 1)) == 0:
        stops = torch.tensor(os.path.exists("stop") or (has_restarted and step > 5))
        dist.all_reduce(stops, dist.ReduceOp.MAX)
        if stops:
            break
print("FINISHED")
dist.destroy_process_group()
