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
    parser.add_argument("--step-s", type=float, default=0.02, help="the sleep of a whole batch")
    options = parser.parse_args()
    torch.manual_seed(options.seed)
    return options


def pad(options, samples):
    """Sleeps as if an accelerator were computing. Any overhead adds to that time."""
    time.sleep(options.step_s * samples / options.batch_size)


def classification_data(samples):
    """Returns a training and a validation set, which a random network has labeled."""
    generator = torch.Generator().manual_seed(1234)
    features = torch.randn(samples + 2000, 16, generator=generator)
    hidden = (features @ torch.randn(16, 12, generator=generator) / 3).tanh()
    labels = (hidden @ torch.randn(12, 6, generator=generator)).argmax(1)
    training = TensorDataset(features[:samples], labels[:samples])
    return training, TensorDataset(features[samples:], labels[samples:])


def classifier():
    return nn.Sequential(nn.Linear(16, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 6))


@torch.no_grad()
def validation_loss(model, loader):
    model.eval()
    loss = sum(nn.functional.cross_entropy(model(x), y).item() for x, y in loader) / len(loader)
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
