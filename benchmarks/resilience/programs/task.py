"""The regression task of mixed_versions.py, and the result that each machine leaves behind."""

import hashlib
import json
import platform
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

SAMPLES = 2048
BATCH_SIZE = 16
STEP_S = 0.01

generator = torch.Generator().manual_seed(0)
inputs = torch.randn(SAMPLES, 16, generator=generator)
targets = (inputs @ torch.randn(16, 4, generator=generator) / 4).tanh()
data = TensorDataset(inputs, targets)


def make_model() -> nn.Module:
    return nn.Sequential(
        nn.Linear(16, 192), nn.ReLU(), nn.Linear(192, 192), nn.ReLU(), nn.Linear(192, 4)
    )


def step(model, optimizer, x, y, autocast: bool = False) -> None:
    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        loss = nn.functional.mse_loss(model(x).float(), y)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(STEP_S * len(x) / BATCH_SIZE)


def describe(model: nn.Module) -> dict:
    weights = torch.cat([tensor.flatten() for tensor in model.state_dict().values()])
    with torch.no_grad():
        loss = nn.functional.mse_loss(model(inputs), targets).item()
    return {"digest": hashlib.sha256(weights.numpy().tobytes()).hexdigest(), "loss": loss}


def save_result(model: nn.Module, **fields) -> None:
    versions = f"Python {platform.python_version()} with PyTorch {torch.__version__}"
    result = describe(model.eval()) | fields | {"versions": versions}
    Path("result.json").write_text(json.dumps(result), encoding="utf-8")
