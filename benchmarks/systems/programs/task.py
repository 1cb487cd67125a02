"""The classification task of the programs in this folder. It is the same on every system."""

import json
import random
import sys
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

SAMPLES = 3200
BATCH_SIZE = 16
LR = 0.01
STEP_S = 0.04
"""Every step sleeps for this long, as if an accelerator were computing. Rounds are much slower
under Wine, and with shorter steps the loss would measure that."""
LABEL_NOISE = 0.1


def _create_data(rows):
    # Integers keep the data and the labels independent of a system's rounding.
    generator = random.Random(1234)
    features = torch.tensor([[generator.randint(-8, 8) for _ in range(16)] for _ in range(rows)])
    teacher = torch.tensor([[generator.randint(-8, 8) for _ in range(6)] for _ in range(16)])
    labels = (features @ teacher).argmax(1)
    for row in generator.sample(range(rows), int(LABEL_NOISE * rows)):
        labels[row] = generator.randrange(6)
    return features / 4, labels


_FEATURES, _LABELS = _create_data(2 * SAMPLES)
TRAINING_SET = TensorDataset(_FEATURES[:SAMPLES], _LABELS[:SAMPLES])


def add_options(parser):
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--epochs", type=int, required=True)


def create_model():
    return nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 6))


def step(model, optimizer, x, y):
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(STEP_S * len(x) / BATCH_SIZE)


@torch.no_grad()
def validation_loss(model):
    return nn.functional.cross_entropy(model(_FEATURES[SAMPLES:]), _LABELS[SAMPLES:]).item()


def write_result(model, **values):
    torch.save(model.state_dict(), "model.pt")
    with open("result.json", "w", encoding="utf-8") as file:
        json.dump({"system": sys.platform, "loss": validation_loss(model), **values}, file)
