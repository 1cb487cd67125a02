"""Runs two workers on a local Ray cluster and kills one of them twice. Writes what Ray has received to result.json."""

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
from ray.train.collective import barrier
from ray.train.torch import TorchTrainer

import lasgd
from lasgd.integrations.ray import LasgdConfig

FOLDER = Path(sys.argv[1])


class ReportLog(ray.train.UserCallback):
    def after_report(self, run_context, metrics, checkpoint):
        content = checkpoint and Path(checkpoint.path, "pid").read_text()
        with open(FOLDER / "reports.jsonl", "a") as file:
            print(json.dumps(metrics[0] | {"checkpoint": content}), file=file)


def report(saves, **metrics):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "pid").write_text(str(os.getpid()))
        checkpoint = ray.train.Checkpoint.from_directory(folder) if saves else None
        ray.train.report({"pid": os.getpid(), **metrics}, checkpoint, f"step{metrics['step']}")


def train():
    """Worker 0 dies early. Its replacement joins, finishes and dies too, so that the next one comes after the end."""
    worker = ray.train.get_context().get_world_rank()
    try:
        barrier()
    except lasgd.ConfigurationError as error:
        (FOLDER / "barrier.txt").write_text(str(error))
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with lasgd.attach(model, optimizer, samples=10**9, batch_size=1) as averaging:
        step = 0
        while not averaging.finished:
            optimizer.zero_grad()
            (model(torch.randn(4)) - 1).square().sum().backward()
            optimizer.step()
            time.sleep(0.05 if worker == 0 else 0.02)
            step += 1
            report(step % 10 == 0, step=step, members=averaging.world_size)
            if averaging.has_joined and step == 10:
                averaging.stop(final_average=True)
            elif averaging.rank == 0 and step >= 10 and averaging.stats().rounds >= 3:
                os.kill(os.getpid(), signal.SIGKILL)
    (FOLDER / f"weights{worker}.json").write_text(json.dumps(model.weight.tolist()))
    if worker == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    report(True, step=step + 1, members=0)


if __name__ == "__main__":
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=80 * 2**20)
    result = TorchTrainer(
        train,
        torch_config=LasgdConfig(),
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(
            storage_path=str(FOLDER), failure_config=ray.train.FailureConfig(max_failures=2), callbacks=[ReportLog()]
        ),
    ).fit()
    saved = [metrics | {"checkpoint": Path(each.path, "pid").read_text()} for each, metrics in result.best_checkpoints]
    (FOLDER / "result.json").write_text(json.dumps(saved))
    ray.shutdown()
