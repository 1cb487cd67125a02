"""Trains a digit classifier with Ray Train.

If a worker is killed, the others keep training while Ray replaces it.

python ray_digits.py --workers 2      uses the cluster in RAY_ADDRESS, or starts one on this machine
"""

import argparse
import time
from pathlib import Path

import ray.train
import torch
from ray.train.torch import get_device
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import lasgd
from lasgd.launcher.ray import LasgdTrainer


def load_data():
    digits = load_digits()
    data = TensorDataset(
        torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
    )
    return random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))


def create_model():
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def train(config):
    train_data, _ = load_data()
    loader = DataLoader(train_data, batch_size=32, sampler=lasgd.ElasticSampler(train_data))
    device = get_device()
    model = create_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

    # The run folder takes the place of ray.train.report. It receives the metrics, the checkpoints
    # and the final model.
    samples = config["epochs"] * len(train_data)
    with lasgd.attach(
        model, optimizer, samples=samples, batch_size=32, run=config["folder"]
    ) as averaging:
        for x, y in averaging.batches(loader):
            loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            averaging.log(loss=loss)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--gpu", action="store_true", help="give each worker a GPU")
    parser.add_argument(
        "--storage", type=Path, default="runs", help="a folder that all nodes share"
    )
    args = parser.parse_args()
    storage = args.storage.resolve()
    folder = storage / time.strftime("digits-%Y%m%d-%H%M%S")
    LasgdTrainer(
        train,
        train_loop_config={"epochs": args.epochs, "folder": str(folder)},
        scaling_config=ray.train.ScalingConfig(num_workers=args.workers, use_gpu=args.gpu),
        run_config=ray.train.RunConfig(
            storage_path=str(storage), failure_config=ray.train.FailureConfig(max_failures=10)
        ),
    ).fit()

    model = create_model()
    model.load_state_dict(load_file(folder / "model.safetensors"))
    _, test_data = load_data()
    images, labels = test_data[:]
    accuracy = (model(images).argmax(1) == labels).float().mean().item()
    print(f"{accuracy:.1%} test accuracy; the model is in {folder}")
