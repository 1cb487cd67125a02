"""Trains a digit classifier with Ray Train. If a worker is killed, the others keep training while Ray replaces it.

python ray_digits.py --workers 2      uses the cluster in RAY_ADDRESS, or starts one on this machine
"""

import argparse
import tempfile
from pathlib import Path

import ray.train
import torch
from ray.train.torch import TorchTrainer, get_device
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import lasgd
from lasgd.integrations.ray import LasgdConfig


def train(config):
    digits, device = load_digits(), get_device()
    data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
    train_data, test_data = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))
    loader = DataLoader(train_data, batch_size=32, sampler=lasgd.ElasticSampler(train_data))
    test_x, test_y = (tensor.to(device) for tensor in test_data[:])
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

    with lasgd.attach(model, optimizer, samples=config["epochs"] * len(train_data), batch_size=32) as averaging:
        for step, (x, y) in enumerate(averaging.batches(loader)):
            loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if step % 100 == 0:
                ray.train.report({"loss": loss.item()})  # waits for no other worker

    # All workers have the same model now. Each reports it, so that the result does not depend on any one of them.
    with tempfile.TemporaryDirectory() as folder:
        torch.save(model.state_dict(), Path(folder, "model.pt"))
        accuracy = (model(test_x).argmax(1) == test_y).float().mean().item()
        ray.train.report({"accuracy": accuracy}, ray.train.Checkpoint.from_directory(folder))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--gpu", action="store_true", help="give each worker a GPU")
    parser.add_argument("--storage", default=Path("runs").resolve(), help="a path or URI that all nodes can write to")
    args = parser.parse_args()
    result = TorchTrainer(
        train,
        train_loop_config={"epochs": args.epochs},
        torch_config=LasgdConfig(),
        scaling_config=ray.train.ScalingConfig(num_workers=args.workers, use_gpu=args.gpu),
        run_config=ray.train.RunConfig(
            storage_path=str(args.storage),
            failure_config=ray.train.FailureConfig(max_failures=10),
            checkpoint_config=ray.train.CheckpointConfig(num_to_keep=1),
        ),
    ).fit()
    print(f"{result.metrics['accuracy']:.1%} test accuracy; the model is in {result.checkpoint.path}")
