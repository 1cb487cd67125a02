"""A program that does not know of lasgd. Its argument is the number of epochs."""

import sys

import torch
from task import BATCH_SIZE, data, make_model, save_result, step
from torch.utils.data import DataLoader

model = make_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
loader = DataLoader(data, BATCH_SIZE, shuffle=True)
samples = 0
epochs = int(sys.argv[1])
for _ in range(epochs):
    for x, y in loader:
        step(model, optimizer, x, y)
        samples += len(x)
    scheduler.step()
save_result(model, share=samples / (epochs * len(data)))
