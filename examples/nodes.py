"""Trains a digit classifier on multi-GPU nodes, with DistributedDataParallel in each node.

torchrun --nnodes 2 --nproc-per-node 8 ... nodes.py   two nodes; set LASGD_SECRET on both
torchrun --nproc-per-node 4 nodes.py --per-node 2     emulates two nodes on one machine
lasgd run --within-node sync nodes.py                 an elastic run, which other machines can join
"""

import argparse
import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset, random_split

import lasgd

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=20)
parser.add_argument(
    "--per-node",
    type=int,
    default=int(os.environ["LOCAL_WORLD_SIZE"]),
    help="number of ranks per node",
)
args = parser.parse_args()

device_type = "cuda" if torch.cuda.is_available() else "cpu"
device = (
    torch.device(device_type, int(os.environ["LOCAL_RANK"]))
    if device_type == "cuda"
    else torch.device(device_type)
)
mesh = init_device_mesh(
    device_type,
    (int(os.environ["WORLD_SIZE"]) // args.per_node, args.per_node),
    mesh_dim_names=("node", "rank"),
)

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
data = TensorDataset(images, torch.tensor(digits.target))
train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))
train_loader = DataLoader(
    train_data, batch_size=16, sampler=lasgd.ElasticSampler(train_data), drop_last=True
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
).to(device)
model = DistributedDataParallel(model, device_mesh=mesh["rank"])
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
averaging = lasgd.attach(model, optimizer, samples=args.epochs * len(train_data), batch_size=16)


@torch.no_grad()
def accuracy(model):
    correct = sum(
        (model(x.to(device)).argmax(1) == y.to(device)).sum().item() for x, y in test_loader
    )
    return correct / len(test_data)


for epoch in averaging.epochs(args.epochs):
    for x, y in averaging.batches(train_loader):
        loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    # collective within a node, whose first rank holds the mean
    top1 = accuracy(averaging.mean_model())
    if averaging.is_leader:
        print(f"epoch {epoch + 1}: {top1:.1%} test accuracy")
dist.destroy_process_group()
