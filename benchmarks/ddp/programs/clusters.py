"""The data and the model of the programs that try the wrappers of other libraries."""

import os
import time

import torch
from torch import nn

SEED = int(os.environ.get("SEED", 0))
_fixed = torch.Generator().manual_seed(0)
_own = torch.Generator().manual_seed(1 + 100 * SEED + int(os.environ["RANK"]))
_centers = torch.randn(200, 32, generator=_fixed)


def draw(count, generator=_own):
    """Returns samples of ten classes, each of which consists of twenty clusters."""
    cluster = torch.randint(200, (count,), generator=generator)
    return _centers[cluster] + torch.randn(count, 32, generator=generator), cluster % 10


HELD_OUT = draw(8000, _fixed)


def mlp(outputs=10):
    layers = [nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(256, outputs))


def pad_step():
    time.sleep(float(os.environ.get("STEP_MS", 30)) / 1000)
