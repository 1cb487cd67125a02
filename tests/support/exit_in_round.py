"""A DDP program that ends while a round computes, and then saves its model on rank 0.

exit_in_round.py ROUND_SECONDS FILE
"""

import sys
import threading
import time

import torch
import torch.distributed as dist

import lasgd
from lasgd.averaging.model.replica import Replica

SAVE_S = 3.0
snapshot = Replica.snapshot_of_copy
has_begun = threading.Event()


def slow_snapshot(*arguments):
    end_s = time.perf_counter() + float(sys.argv[1])
    tile = torch.ones(2**18)
    has_begun.set()
    while time.perf_counter() < end_s:
        tile.mul_(1.0)
    return snapshot(*arguments)


Replica.snapshot_of_copy = slow_snapshot
dist.init_process_group("gloo")
torch.manual_seed(0)
model = lasgd.DistributedDataParallel(torch.nn.Linear(256, 256), mode="averaging")
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(3):
    model(torch.randn(8, 256)).square().mean().backward()
    optimizer.step()
has_begun.wait()
if dist.get_rank() == 0:
    time.sleep(SAVE_S)  # a launcher would end this rank if the other one aborted meanwhile
    torch.save(model.module.state_dict(), sys.argv[2])
dist.destroy_process_group()
