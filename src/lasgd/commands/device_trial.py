"""One of the two ranks with which `lasgd doctor` tries a device.

    python -m lasgd.commands.device_trial DEVICE RESULT_FILE

Both ranks train a small convolutional network to memorize the same batch. They save their losses
before and after training, and a digest of their final weights.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

from lasgd.api.attach import attach
from lasgd.common import devices
from lasgd.config import AveragingConfig

BATCH_SIZE = 32
MIN_STEPS_AND_ROUNDS = 30
PAUSE_S = 0.005
"""The pause after a step, without which so small a model would starve the background threads."""


def main(device_name: str, result_file: str) -> None:
    """Trains until rank 0 has seen enough steps and rounds, however fast its device is."""
    device = torch.device(device_name)
    if devices.has_streams(device):
        torch.accelerator.set_device_index(device)
    torch.set_num_threads(1)  # the two ranks and their background threads share the cores
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(2, 8, 3), nn.Tanh(), nn.Flatten(), nn.Linear(8 * 6 * 6, 10))
    model.to(device)
    inputs = torch.randn(BATCH_SIZE, 2, 8, 8).to(device)
    labels = torch.randint(10, (BATCH_SIZE,)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    def loss() -> torch.Tensor:
        return nn.functional.cross_entropy(model(inputs), labels)

    first_loss = loss().item()
    config = AveragingConfig(transport="zeromq")
    averaging = attach(model, optimizer, samples=10**12, batch_size=BATCH_SIZE, config=config)
    for steps in averaging.batches(range(10**9)):
        loss().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(PAUSE_S)
        if averaging.rank == 0 and min(steps, averaging.stats().rounds) >= MIN_STEPS_AND_ROUNDS:
            averaging.stop(final_average=True)

    weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    result = {"losses": [first_loss, loss().item()], "digest": digest}
    Path(result_file).write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
