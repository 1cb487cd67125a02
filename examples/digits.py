"""Trains a digit classifier, with evaluation after every epoch.

torchrun --nproc-per-node 2 digits.py                      takes a few seconds
torchrun --nproc-per-node 2 digits.py --out runs/digits    saves checkpoints; repeat it to resume
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import lasgd

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=20)
parser.add_argument("--out", metavar="FOLDER", help="where to save and resume checkpoints")
args = parser.parse_args()

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
data = TensorDataset(images, torch.tensor(digits.target))
train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))
train_loader = DataLoader(
    train_data, batch_size=32, sampler=lasgd.ElasticSampler(train_data), drop_last=True
)
test_loader = DataLoader(test_data, batch_size=256)

model = nn.Sequential(
    nn.Conv2d(1, 32, 3, padding=1),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Conv2d(32, 64, 3, padding=1),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(64 * 4 * 4, 10),
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)
averaging = lasgd.attach(
    model, optimizer, samples=args.epochs * len(train_data), batch_size=32, run=args.out
)
averaging.register_state(scheduler=scheduler)


@torch.no_grad()
def accuracy(model):
    model.eval()
    correct = sum((model(x).argmax(1) == y).sum().item() for x, y in test_loader)
    return correct / len(test_data)


for epoch in averaging.epochs(args.epochs):
    model.train()
    for x, y in averaging.batches(train_loader):
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    scheduler.step()
    print(f"epoch {epoch + 1}: {accuracy(averaging.mean_model()):.1%} test accuracy")
