"""Counts the files of lasgd that run, on any thread, in 50 averaged steps of a DDP program.

    torchrun --standalone --nproc-per-node 2 benchmarks/overhead/step_files.py

The rounds are compressed and encrypted, as on a slow link.
"""

import os
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import lasgd

WARM_UP_STEPS = 30
STEPS = 50
MAX_FILES = 50


def main() -> int:
    os.environ.update(LASGD_WIRE="int8", LASGD_TRANSPORT="zeromq")
    called: set[str] = set()

    def record(frame, event, _):
        if event == "call":
            called.add(frame.f_code.co_filename)

    threading.setprofile(record)
    sys.setprofile(record)
    dist.init_process_group("gloo")
    module = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10))
    model = lasgd.DistributedDataParallel(module, mode="averaging")
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(WARM_UP_STEPS + STEPS):
        if step == WARM_UP_STEPS:
            called.clear()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)

    root = Path(lasgd.__file__).parent
    paths = sorted(Path(each) for each in called.copy() if Path(each).is_relative_to(root))
    if dist.get_rank() == 0:
        print(*(path.relative_to(root) for path in paths), f"{len(paths)} files", sep="\n")
    return len(paths) > MAX_FILES


if __name__ == "__main__":
    sys.exit(main())
