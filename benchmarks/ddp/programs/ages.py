"""Prints how old the means are when they are merged, and where that time goes, in steps.

ages.py device|host STEP_SECONDS

With "host", the fragments are copied as for a GPU whose averages are on the host. A sleep pads each
step, and the ranks all-reduce their loss in it, as most trainers do.
"""

import json
import sys
import time
from statistics import fmean

import torch
import torch.distributed as dist
from torch import nn

import lasgd
from lasgd.averaging.interface.status import StalenessStats
from lasgd.averaging.model.replica import Replica

STEPS = 150
SKIPPED_STEPS = 50

step_s = float(sys.argv[2])
if sys.argv[1] == "host":
    Replica._copies_once = True
events = {"copy": {}, "snapshot": {}, "correct": {}}
spans = {"age": [], "copy_to_snapshot": [], "round": [], "mean_to_merge": []}
copy, snapshot, correct, merge = (
    Replica._copy,
    Replica.snapshot_of_copy,
    Replica.correct,
    Replica.merge,
)
add_age = StalenessStats.add


def timed_copy(replica, entries):
    entries = list(entries)
    events["copy"] |= {each.views.fragment.index: time.perf_counter() for each in entries}
    copy(replica, entries)


def timed_snapshot(replica, fragment, *arguments):
    now_s = events["snapshot"][fragment.index] = time.perf_counter()
    if fragment.index in events["copy"]:
        spans["copy_to_snapshot"].append((now_s - events["copy"].pop(fragment.index)) / step_s)
    return snapshot(replica, fragment, *arguments)


def timed_correct(replica, fragment, *arguments, **options):
    correct(replica, fragment, *arguments, **options)
    now_s = events["correct"][fragment.index] = time.perf_counter()
    spans["round"].append((now_s - events["snapshot"][fragment.index]) / step_s)


def timed_merge(replica, **options):
    merge(replica, **options)
    for index in set(events["correct"]) - {each.index for each in replica.store.pending}:
        spans["mean_to_merge"].append((time.perf_counter() - events["correct"].pop(index)) / step_s)


def count_age(stats, steps):
    spans["age"].append(steps)
    add_age(stats, steps)


Replica._copy, Replica.snapshot_of_copy = timed_copy, timed_snapshot
Replica.correct, Replica.merge, StalenessStats.add = timed_correct, timed_merge, count_age

dist.init_process_group("gloo")
torch.manual_seed(0)
module = nn.Sequential(*(nn.Linear(400, 400) for _ in range(4)))
model = nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
torch.manual_seed(1 + dist.get_rank())
for step in range(STEPS):
    if step == SKIPPED_STEPS:
        for values in spans.values():
            values.clear()
    due_s = time.perf_counter() + step_s
    inputs = torch.randn(8, 400)
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    time.sleep(max(0.0, due_s - time.perf_counter()))
    dist.all_reduce(loss.detach())
    optimizer.step()
    optimizer.zero_grad()
record = {name: fmean(values) for name, values in spans.items()}
record["cycle"] = 4 * (STEPS - SKIPPED_STEPS) / len(spans["round"])
record["bits"] = lasgd.stats()["lasgd/wire_bits"]
print(f"\nRESULT {json.dumps(record)}", flush=True)
dist.destroy_process_group()
