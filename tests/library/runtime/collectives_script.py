"""Two ranks call torch.distributed collectives during several runs, and print what happened as JSON
lines.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
import warnings

import torch
import torch.distributed as dist
import torchmetrics
from torch.distributed import all_reduce

import lasgd

dist.init_process_group("gloo")
rank, methods = dist.get_rank(), dict(vars(dist.ProcessGroup))
warnings.simplefilter("ignore")


def other_operation(averaging, step):
    for _ in averaging.epochs(2):
        for i, _ in enumerate(averaging.batches([0])):
            step()
            if rank == 0 and i == 3:
                all_reduce(torch.ones(1000))  # other_operation
        dist.barrier()


def same_operation_after_the_epoch(averaging, step):
    for _ in averaging.epochs(2):
        for _ in averaging.batches([0]):
            step()
            if rank == 0:
                ones = torch.ones(1)
                dist.all_reduce(ones, async_op=True).wait()  # same_operation_after_the_epoch
        dist.all_reduce(torch.ones(1))


def other_rank_finishes(averaging, step):
    for _ in averaging.batches([0]):
        step()
        if rank == 1:
            dist.all_gather_object([None, None], "a")  # noqa: TID251 # other_rank_finishes


def other_rank_trains_on(averaging, step):
    metric = torchmetrics.MeanMetric()
    for _ in averaging.batches([0]):
        step()
        metric.update(1.0)
        if rank == 0:
            metric.compute()  # other_rank_trains_on


def own_loop(averaging, step):
    while not averaging.finished:
        step()
        if rank == 0:
            dist.broadcast(torch.ones(1), 0)  # own_loop
    averaging.finish()


def right(averaging, step):
    total = torch.zeros(1)
    dist.barrier()
    for epoch in averaging.epochs(3):
        for _ in averaging.batches([0]):
            step()
        if rank == 0:
            time.sleep(TIMEOUT_S if epoch == 0 else 0)  # an evaluation
            dist.all_reduce(value := torch.ones(1))
        else:
            dist.all_reduce(value := torch.ones(1))
        total += value
    assert total == 6


TIMEOUT_S = 3.0
SCENARIOS = (
    (other_operation, {}),
    (same_operation_after_the_epoch, {"run": "stopped"}),
    (other_rank_finishes, {"run": "finished", "samples": 20}),
    (other_rank_trains_on, {"samples": 10**9}),
    (own_loop, {"samples": 20}),
    (right, {}),
)
for scenario, options in SCENARIOS:
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    averaging = lasgd.attach(
        model, optimizer, batch_size=1, timeout_s=TIMEOUT_S, **{"samples": 200, **options}
    )
    initial, message = model.bias.tolist(), ""

    def step(model=model, optimizer=optimizer):
        model(torch.randn(8)).square().mean().backward()
        optimizer.step()
        time.sleep(0.005)

    try:
        scenario(averaging, step)
    except lasgd.ConfigurationError as error:
        message = str(error)
    is_restored = dict(vars(dist.ProcessGroup)) == methods
    averaging.close()
    result = {
        "error": message,
        "bias": model.bias.tolist(),
        "initial": initial,
        "is_restored": is_restored,
    }
    os.write(1, (json.dumps([scenario.__name__, rank, result]) + "\n").encode())
    # two runs may end within the second that names the file
    if rank == 0 and message and "run" not in options:
        os.rename(message.split(" and in ")[-1].split(" on rank")[0], f"{scenario.__name__}.pt")
    dist.barrier()

# A sweep catches the error of a run that has diverged, and leaves that run open.
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=float("inf"))
averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1)
with contextlib.suppress(lasgd.DivergenceError):
    for _ in averaging.batches([0]):
        model(torch.ones(8)).sum().backward()
        optimizer.step()
dist.barrier()
assert dict(vars(dist.ProcessGroup)) == methods, "the failed run still checks collectives"
dist.destroy_process_group()
