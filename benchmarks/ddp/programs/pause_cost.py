"""Times blocks of padded steps with and without looks, and pauses. Prints a line of JSON."""

import json
import statistics
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

import lasgd
from lasgd.ddp.wrappers.registration import current_coordinator

STEP_S = float(sys.argv[1])
BLOCK_STEPS = 16
BLOCKS = 5

dist.init_process_group("gloo")
torch.manual_seed(0)
module = nn.Sequential(*(nn.Sequential(nn.Linear(96, 96), nn.ReLU()) for _ in range(12)))
twin = nn.Sequential(*(nn.Sequential(nn.Linear(96, 96), nn.ReLU()) for _ in range(12)))
model = nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(dist.get_rank())


def time_block(looked_at):
    """Returns the seconds per step. Looks at the twin cost what they cost a plain program."""
    begin_s = time.perf_counter()
    for _ in range(BLOCK_STEPS):
        inputs = torch.randn(8, 96)
        time.sleep(STEP_S)
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        looked_at.eval().state_dict()
        with torch.no_grad():
            looked_at(inputs)
        looked_at.train()
    return (time.perf_counter() - begin_s) / BLOCK_STEPS


ratios = []
for block in range(-2, BLOCKS):
    pair = [time_block(each) for each in (module, module, twin)][1:]
    if block >= 0:
        ratios.append(pair[0] / pair[1])

cycles = []
averager = current_coordinator().step.switch.averaged.averager
for _ in range(BLOCKS):
    first_round, begin_s = averager.run_state.round, time.perf_counter()
    time_block(twin)
    pause_s = time.perf_counter()
    cycle_s = len(averager.replica.fragments) * (pause_s - begin_s)
    cycle_s /= averager.run_state.round - first_round
    module.eval()
    cycles.append((time.perf_counter() - pause_s) / cycle_s)
result = {"looks": statistics.median(ratios), "pause_cycles": statistics.median(cycles)}
result |= {"longest_pause_cycles": max(cycles), "pauses": lasgd.stats()["lasgd/pauses"]}
print(f"FINAL {json.dumps(result)}", flush=True)
