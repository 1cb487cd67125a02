"""A loop that calls `attach`. Its arguments are the wire format, the epochs and the precision."""

import sys

import torch
from task import BATCH_SIZE, SAMPLES, data, describe, make_model, save_result, step
from torch.utils.data import DataLoader

import lasgd

wire, epochs, precision = sys.argv[1:]
model = make_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
loader = DataLoader(data, BATCH_SIZE, sampler=lasgd.ElasticSampler(data))
averaging = lasgd.attach(
    model,
    optimizer,
    samples=int(epochs) * SAMPLES,
    batch_size=BATCH_SIZE,
    run="run",
    config=lasgd.AveragingConfig(wire=wire),
)
averaging.register_state(scheduler=scheduler)
initial = describe(model)
steps = 0
for _ in averaging.epochs(int(epochs)):
    for x, y in averaging.batches(loader):
        step(model, optimizer, x, y, autocast=precision == "autocast")
        steps += 1
    scheduler.step()
save_result(model, initial=initial, steps=steps)
