"""The options and the data of the programs in this folder, none of which knows of lasgd."""

import argparse
import json
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

VOCABULARY, CONTEXT = 32, 16


def parse_options():
    parser = argparse.ArgumentParser()
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--batch-size", type=int, default=16)
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--samples", type=int, default=3200)
    parser.add_argument(
        "--step-s", type=float, default=0.02, help="lengthens every step by this many seconds"
    )
    parser.add_argument(
        "--norm", choices=NORMALIZATIONS, default="batch", help="the classifier's normalization"
    )
    parser.add_argument("--resume", help="a checkpoint")
    options = parser.parse_args()
    torch.manual_seed(options.seed)
    return options


class StepPadding:
    """Sleeps in every step, as if an accelerator were computing. Any overhead adds to that time."""

    def __init__(self, step_s, batch_size=None):
        self.step_s = step_s
        self.batch_size = batch_size
        self.first_step_at = None
        self.batches = []  # the time, the epoch and the indices of each

    def __call__(self, scale=1):
        self.first_step_at = self.first_step_at or time.time()
        time.sleep(scale * self.step_s)

    def record(self, epoch, indices):
        """Records a batch, and sleeps in proportion to its size."""
        self.batches.append((time.time(), epoch, indices.tolist()))
        self(len(indices) / self.batch_size)

    def results(self):
        """Returns the batches, and the times of the first step and of this call."""
        return {
            "batches": self.batches,
            "first_step_at": self.first_step_at,
            "ended_at": time.time(),
        }


def classification_data(samples):
    """Returns a training and a validation set of (features, label, index), labeled by a random
    network.
    """
    generator = torch.Generator().manual_seed(1234)
    features = torch.randn(samples + 2000, 16, generator=generator)
    hidden = (features @ torch.randn(16, 12, generator=generator) / 3).tanh()
    labels = (hidden @ torch.randn(12, 6, generator=generator)).argmax(1)
    columns = features, labels, torch.arange(len(labels))
    return TensorDataset(*(each[:samples] for each in columns)), TensorDataset(
        *(each[samples:] for each in columns)
    )


class HalfBatchNorm(nn.BatchNorm1d):
    """Normalizes each half of a batch separately, as DDP does on two ranks."""

    def forward(self, x):
        normalize = super().forward
        return torch.cat([normalize(half) for half in x.chunk(2)])


NORMALIZATIONS = {"batch": nn.BatchNorm1d, "half-batch": HalfBatchNorm, "layer": nn.LayerNorm}


def classifier(norm):
    normalization = NORMALIZATIONS[norm](128)
    return nn.Sequential(nn.Linear(16, 128), normalization, nn.ReLU(), nn.Linear(128, 6))


@torch.no_grad()
def validation_loss(model, loader):
    model.eval()
    loss = sum(nn.functional.cross_entropy(model(x), y).item() for x, y, _ in loader) / len(loader)
    model.train()
    return loss


def markov_tokens(rows):
    """Returns (rows, CONTEXT) tokens of a random Markov chain."""
    generator = torch.Generator().manual_seed(1234)
    transitions = (3 * torch.randn(VOCABULARY, VOCABULARY, generator=generator)).softmax(1)
    columns = [torch.randint(VOCABULARY, (rows, 1), generator=generator)]
    for _ in range(CONTEXT - 1):
        columns.append(torch.multinomial(transitions[columns[-1][:, 0]], 1, generator=generator))
    return torch.cat(columns, 1)


def write_result(**values):
    with open("result.json", "w") as file:
        json.dump(values, file)
