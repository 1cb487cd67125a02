"""Measures what lasgd's wrapper costs within one run, and prints a line of JSON.

probe.py exact         alternates between the steps of PyTorch's wrapper and of lasgd's
probe.py collectives   times a small all-reduce in each step, on the idle link and under averaging
"""

import itertools
import json
import statistics
import sys
import time

import torch
import torch.distributed as dist
from torch.nn import functional

import lasgd
from shared.char_lm import CONTEXT, WIDTH, CharTransformer, help_tokens

STEPS = 150
BATCH_SIZE = 48


def training(wrap):
    """Yields the model after each step."""
    tokens = help_tokens()
    windows = tokens.unfold(0, CONTEXT + 1, 1)
    generator = torch.Generator().manual_seed(dist.get_rank())
    torch.manual_seed(0)
    model = wrap(CharTransformer(int(tokens.max()) + 1, WIDTH))
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    while True:
        yield model
        rows = windows[torch.randint(len(windows), (BATCH_SIZE,), generator=generator)]
        optimizer.zero_grad()
        functional.cross_entropy(model(rows[:, :-1]).mT, rows[:, 1:]).backward()
        optimizer.step()


def duration_s(function, argument):
    begin_s = time.perf_counter()
    function(argument)
    return time.perf_counter() - begin_s


def exact():
    kinds = torch.nn.parallel.DistributedDataParallel, lasgd.DistributedDataParallel
    trainings = list(map(training, kinds))
    models = list(map(next, trainings))
    totals_s = [0.0, 0.0]
    for index in [0, 1, 1, 0] * STEPS:
        totals_s[index] += duration_s(next, trainings[index])
    is_identical = all(
        itertools.starmap(torch.equal, zip(*(model.parameters() for model in models), strict=True))
    )
    return {"ddp_s": totals_s[0], "lasgd_s": totals_s[1], "is_identical": is_identical}


def collectives():
    def mean_s(wrap):
        durations_s = []
        for _ in itertools.islice(training(wrap), STEPS):
            durations_s.append(duration_s(dist.all_reduce, torch.ones(1)))
        return statistics.fmean(durations_s[10:])

    return {"idle_s": mean_s(lambda model: model), "busy_s": mean_s(lasgd.DistributedDataParallel)}


dist.init_process_group("gloo")
print(f"RESULT {json.dumps(globals()[sys.argv[1]]())}")
dist.destroy_process_group()
