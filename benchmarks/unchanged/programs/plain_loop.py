"""A plain loop with dropout and 100 modules, which stores its median step time."""

import statistics
import time

import tasks
import torch
from torch import nn
from torch.utils.data import DataLoader

options = tasks.parse_options()
train_set, _ = tasks.classification_data(options.samples)
loader = DataLoader(train_set, options.batch_size, shuffle=True)
# Most modules do nothing. They cost lasgd as much as any, and add no noise to the step time.
model = nn.Sequential(nn.Dropout(0.1), *(nn.Identity() for _ in range(93)), tasks.classifier())
optimizer = torch.optim.AdamW(model.parameters())

durations_s = []
previous_s = time.perf_counter()
for _ in range(options.epochs):
    for x, y in loader:
        nn.functional.cross_entropy(model(x), y).backward()
        tasks.pad(options, len(x))
        optimizer.step()
        optimizer.zero_grad()
        now_s = time.perf_counter()
        durations_s.append(now_s - previous_s)
        previous_s = now_s
torch.save(model.state_dict(), "model.pt")
tasks.write_result(step_s=statistics.median(durations_s))
