"""Averages one matrix as a single fragment, with `attach`: one_fragment.py ROWS WIRE

Rank r moves every element by r + 1 in each step, so a wrong index would set some elements apart.
"""

import os
import sys
import time

import torch
from outcome import checksum, print_result

import lasgd

COLUMNS = 1024
ROUNDS = 4
PARTS = 8
MAX_STEPS = 1_000_000

rows, wire = int(sys.argv[1]), sys.argv[2]
rank = int(os.environ["RANK"])
model = torch.nn.ParameterList([torch.zeros(rows, COLUMNS, device=lasgd.select_device())])
model[0].grad = torch.full_like(model[0], -(rank + 1.0))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
config = lasgd.AveragingConfig(wire=wire, fragments=1, averages_on="device")
averaging = lasgd.attach(
    model, optimizer, samples=MAX_STEPS, batch_size=1, adapt_steps=False, config=config
)
latest_parts = []
last_round = None
for _ in averaging.batches(range(MAX_STEPS)):
    optimizer.step()
    time.sleep(0.1)
    # Rounds go on during a slow first step, and those have nothing to average.
    last_round = last_round or averaging.stats().rounds + ROUNDS
    if not latest_parts and averaging.stats().rounds >= last_round:
        (latest,) = averaging.mean_weights().values()
        latest_parts = [part.mean().item() for part in latest.chunk(PARTS)]
        averaging.stop(final_average=True)

print_result(
    rank=rank,
    latest_parts=latest_parts,
    extremes=[each.item() for each in model[0].aminmax()],
    checksum=checksum(model),
)
