"""A loop with Accelerate and gradient accumulation."""

import math

import tasks
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

ACCUMULATION = 2

options = tasks.parse_options()
accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION)
train_set, validation_set = tasks.classification_data(options.samples)
loader = DataLoader(train_set, options.batch_size // ACCUMULATION, shuffle=True)
model = tasks.classifier()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(
    optimizer, 1, 0, options.epochs * math.ceil(len(loader) / ACCUMULATION)
)
model, optimizer, scheduler, loader, validation_loader = accelerator.prepare(
    model, optimizer, scheduler, loader, DataLoader(validation_set, 500)
)

for _ in range(options.epochs):
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        tasks.pad(options, len(x))
    loss = tasks.validation_loss(model, validation_loader)
accelerator.save_model(model, ".")
tasks.write_result(loss=loss)
