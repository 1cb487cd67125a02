"""Trains a model that is sharded over the GPUs of each node (fully_shard), with checkpoints.

torchrun --nnodes 2 --nproc-per-node 8 ... sharded.py
    two nodes; set LASGD_SECRET on both
torchrun --nproc-per-node 4 sharded.py --per-node 2
    emulates two nodes on one machine
torchrun --nproc-per-node 4 sharded.py --per-node 2 --out runs/sharded
    saves checkpoints; repeat it to resume, or with more --epochs to train longer
"""

import argparse
import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset, random_split

import lasgd

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument(
    "--per-node",
    type=int,
    default=int(os.environ["LOCAL_WORLD_SIZE"]),
    help="number of ranks per node",
)
parser.add_argument("--out", metavar="FOLDER", help="where to save and resume checkpoints")
args = parser.parse_args()

device_type = "cuda" if torch.cuda.is_available() else "cpu"
device = (
    torch.device(device_type, int(os.environ["LOCAL_RANK"]))
    if device_type == "cuda"
    else torch.device(device_type)
)
nodes = int(os.environ["WORLD_SIZE"]) // args.per_node
mesh = init_device_mesh(device_type, (nodes, args.per_node), mesh_dim_names=("node", "rank"))
node_mesh = mesh["rank"]

digits = load_digits()
data = TensorDataset(
    torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
)
train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))
loader = DataLoader(
    train_data, batch_size=16, sampler=lasgd.ElasticSampler(train_data), drop_last=True
)

model = nn.Sequential(
    nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)
).to(device)
for layer in model:
    if isinstance(layer, nn.Linear):
        fully_shard(layer, mesh=node_mesh)
fully_shard(model, mesh=node_mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

samples = args.epochs * len(train_data)
averaging = lasgd.attach(model, optimizer, samples=samples, batch_size=16, run=args.out)

for epoch in averaging.epochs(args.epochs):
    for x, y in averaging.batches(loader):
        loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    if averaging.is_leader:
        print(f"epoch {epoch + 1} is done")

x, y = test_data[:]
with torch.no_grad():
    top1 = (model(x.to(device)).argmax(1) == y.to(device)).double().mean().item()
if averaging.is_leader:
    print(f"at the end: {top1:.1%} test accuracy")
dist.destroy_process_group()
