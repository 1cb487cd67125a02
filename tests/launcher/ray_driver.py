"""Runs a training function on two workers of a local Ray cluster: python ray_driver.py FUNCTION
FOLDER.
"""

import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import ray
import ray.train
import torch
from ray.train.torch import TorchTrainer
from torch.utils.data import DataLoader

import lasgd
from lasgd.launcher.ray import LasgdTrainer

FOLDER = Path(sys.argv[2])


def create_model():
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def step(model, optimizer):
    """Takes a step, which is slower on worker 0."""
    optimizer.zero_grad()
    (model(torch.randn(4)) - 1).square().sum().backward()
    optimizer.step()
    time.sleep(0.05 if ray.train.get_context().get_world_rank() == 0 else 0.02)


def killed_twice():
    """Worker 0 dies early.

    Its replacement joins, finishes and dies too, so that the next one comes after the end.
    """
    worker = ray.train.get_context().get_world_rank()
    with open(FOLDER / "starts.txt", "a") as file:
        print(worker, file=file)
    model, optimizer = create_model()
    members = []
    with lasgd.attach(
        model, optimizer, samples=10**9, batch_size=1, run=FOLDER / "run"
    ) as averaging:
        while not averaging.finished:
            step(model, optimizer)
            members.append(averaging.world_size)
            if averaging.has_joined and len(members) == 10:
                averaging.stop(final_average=True)
            elif averaging.rank == 0 and len(members) >= 10 and averaging.stats().rounds >= 3:
                os.kill(os.getpid(), signal.SIGKILL)
    (FOLDER / f"worker{worker}.json").write_text(
        json.dumps({"weight": model.weight.tolist(), "members": members})
    )
    if worker == 0:
        os.kill(os.getpid(), signal.SIGKILL)


def reports():
    model, optimizer = create_model()
    with lasgd.attach(model, optimizer, samples=10**9, batch_size=1) as averaging:
        while not averaging.finished:
            step(model, optimizer)
            if ray.train.get_context().get_world_rank() == 1:
                ray.train.report({})


def fails_after_the_end():
    model, optimizer = create_model()
    with lasgd.attach(model, optimizer, samples=20, batch_size=1) as averaging:
        while not averaging.finished:
            step(model, optimizer)
    if averaging.is_leader:
        raise OSError("the model could not be saved")


def reports_each_epoch():
    """A static run under Ray's own TorchTrainer."""
    model, optimizer = create_model()
    loader = DataLoader(range(30), sampler=lasgd.ElasticSampler(range(30)))
    with lasgd.attach(model, optimizer, samples=90, batch_size=1) as averaging:
        for epoch in averaging.epochs(3):
            for _ in averaging.batches(loader):
                step(model, optimizer)
            weights = averaging.mean_weights()
            with tempfile.TemporaryDirectory() as folder:
                checkpoint = None
                if averaging.is_leader:
                    torch.save(weights, Path(folder, "model.pt"))
                    checkpoint = ray.train.Checkpoint.from_directory(folder)
                ray.train.report({"epoch": epoch}, checkpoint)
    torch.save(model.state_dict(), FOLDER / f"worker{averaging.rank}.pt")


if __name__ == "__main__":
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=80 * 2**20)
    function = globals()[sys.argv[1]]
    trainer_class = TorchTrainer if function is reports_each_epoch else LasgdTrainer
    failure_config = ray.train.FailureConfig(max_failures=2 if function is killed_twice else 1)
    result = trainer_class(
        function,
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(storage_path=str(FOLDER), failure_config=failure_config),
    ).fit()
    assert "RAY_TRAIN_COLLECTIVE_TIMEOUT_S" not in os.environ
    checkpoints = [
        [metrics["epoch"], checkpoint.path] for checkpoint, metrics in result.best_checkpoints or []
    ]
    (FOLDER / "checkpoints.json").write_text(json.dumps(checkpoints))
    ray.shutdown()
