"""An ordinary program that trains a small classifier, and writes `result.json`.

The variable FAULT makes it misbehave as helper_faults.py describes.
"""

import argparse
import json
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import faults

SAMPLES = 9600
BATCH_SIZE = 48
WARM_UP_STEPS = 20

parser = argparse.ArgumentParser()
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--optimizer", choices=["adamw", "sgd"], default="adamw")
parser.add_argument("--fixed-s", type=float, default=0, help="lengthens every step")
parser.add_argument("--warm-up-s", type=float, default=0, help="lengthens the first steps")
parser.add_argument("--evaluation-s", type=float, default=0, help="lengthens every epoch")
options = parser.parse_args()

torch.manual_seed(0)
features = torch.randn(2 * SAMPLES, 24)
logits = (features @ torch.randn(24, 32) / 3).tanh() @ torch.randn(32, 10)
targets = torch.multinomial(logits.softmax(1), 1).view(-1)
loader = DataLoader(TensorDataset(features[:SAMPLES], targets[:SAMPLES]), BATCH_SIZE, shuffle=True)

torch.manual_seed(options.seed)
model = nn.Sequential(nn.Linear(24, 96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 10))
if options.optimizer == "sgd":
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))

step = 0
begin_s = time.perf_counter()
for _ in range(options.epochs):
    for inputs, labels in loader:
        nn.functional.cross_entropy(model(inputs), labels).backward()
        time.sleep(options.fixed_s + options.warm_up_s * (step < WARM_UP_STEPS))
        faults.inject(os.environ.get("FAULT", ""), step, optimizer)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        step += 1
    time.sleep(options.evaluation_s)
seconds = time.perf_counter() - begin_s

with torch.no_grad(), open("result.json", "w", encoding="utf-8") as file:
    loss = nn.functional.cross_entropy(model(features[SAMPLES:]), targets[SAMPLES:]).item()
    json.dump({"loss": loss, "seconds": seconds}, file)
