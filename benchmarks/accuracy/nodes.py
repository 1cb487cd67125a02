"""Measures the accuracy of multi-rank nodes, and the throughput of a node when another node is
slow.

Two nodes of two ranks train a small convolutional network on digits. Ranks within a node
synchronize through DistributedDataParallel or fully_shard, and lasgd averages between nodes, so a
node should train like one rank with twice the batch size. In the throughput measurement, one node
is three times slower than the other.

    python benchmarks/accuracy/nodes.py            three repetitions, about 5 minutes
    python benchmarks/accuracy/nodes.py --quick    smoke test
"""

from __future__ import annotations

import hashlib
import os
import statistics
import sys
import time
import warnings
from collections.abc import Iterator
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from traceback import print_exception
from typing import Any

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import lasgd
from lasgd.system.tcp import reserve_port

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread

BATCH_SIZE = 8
LEARNING_STEP_S = 0.025
"""Steps are padded to this duration so that nodes and single ranks have the same staleness."""
STEP_S = 0.05
RANK_TIMEOUT_S = 300.0
SINGLE, DDP, SHARDED = "two ranks, batches of 16", "DistributedDataParallel", "fully_shard"

processes = get_context("spawn")


def digits() -> tuple[Tensor, Tensor]:
    """Returns the shuffled images (n, 1, 8, 8) and labels (n,) of the digits dataset."""
    dataset: Any = load_digits()
    order = torch.randperm(len(dataset.target), generator=torch.Generator().manual_seed(0))
    images = torch.tensor(dataset.images, dtype=torch.float32).unsqueeze(1) / 16
    return images[order], torch.tensor(dataset.target)[order]


def batches(
    images: Tensor, labels: Tensor, size: int, seed: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields random batches indefinitely."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        indices = torch.randint(len(images), (size,), generator=generator)
        yield images[indices], labels[indices]


def make_model(kind: str, seed: int) -> nn.Module:
    """Returns the model of one rank, wrapped in DDP or sharded within its node, as `kind` says."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(512, 10),
    )
    if kind == SINGLE:
        return model
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "rank"))["rank"]
    if kind == DDP:
        return DistributedDataParallel(model, device_mesh=mesh)
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=mesh)
    return model


def init_rank(rank: int, ranks: int, port: int) -> None:
    """Sets the torchrun environment variables and initializes the default process group."""
    os.environ.update(
        RANK=str(rank), WORLD_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )
    torch.set_num_threads(1)
    dist.init_process_group("gloo")


def measure_accuracy(
    rank: int, ranks: int, port: int, kind: str, epochs: int, seed: int
) -> dict[str, Any]:
    """Trains one rank.

    Returns the mean model's top-1 in percent after each epoch, and the final model's digest.
    """
    init_rank(rank, ranks, port)
    images, labels = digits()
    (images, test_images), (labels, test_labels) = images.split(1400), labels.split(1400)
    model = make_model(kind, seed)
    size = BATCH_SIZE * 4 // ranks
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    averaging = lasgd.attach(model, optimizer, samples=epochs * len(images), batch_size=size)
    eval_model, curve = make_model(kind if kind == SHARDED else SINGLE, seed), []
    for _ in averaging.epochs(epochs):
        begun_s = time.monotonic()
        for x, y in averaging.batches(
            batches(images, labels, size, seed=100 * seed + rank + len(curve) * 10_000)
        ):
            nn.functional.cross_entropy(model(x), y).backward()
            time.sleep(max(0.0, begun_s + LEARNING_STEP_S - time.monotonic()))
            begun_s = time.monotonic()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            eval_model.load_state_dict(averaging.mean_weights(), strict=True)
            correct = eval_model(test_images).argmax(1) == test_labels
        curve.append(100 * correct.double().mean().item())
    averaging.finish()
    digest = wait_digest(model)
    dist.destroy_process_group()
    return {"curve": curve, "digest": digest}


def wait_digest(model: nn.Module) -> str:
    """Returns the SHA-256 of a model's state. Collective if the model is sharded."""
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        whole = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
        digest.update(whole.numpy().tobytes())
    return digest.hexdigest()


def measure_throughput(rank: int, ranks: int, port: int, averages: bool, steps: int) -> float:
    """Returns the steps per second of this rank while the second node is three times slower than
    the first.
    """
    warnings.simplefilter("ignore")  # the run deliberately stops before its budget
    init_rank(rank, ranks, port)
    images, labels = digits()
    model = make_model(DDP, 0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    averaging = (
        lasgd.attach(model, optimizer, samples=10**9, batch_size=BATCH_SIZE) if averages else None
    )
    min_step_s = STEP_S * (1 if rank < 2 else 3)
    loader = batches(images, labels, BATCH_SIZE, rank)
    timestamps = [time.monotonic()]
    for _ in range(steps if rank < 2 else steps // 3):
        x, y = next(loader)
        nn.functional.cross_entropy(model(x), y).backward()
        time.sleep(max(0.0, timestamps[-1] + min_step_s - time.monotonic()))
        optimizer.step()
        optimizer.zero_grad()
        timestamps.append(time.monotonic())
    if averaging is not None:
        averaging.runtime.wait_end()
        averaging.finish()
    dist.destroy_process_group()
    return 1 / statistics.median(after - before for before, after in pairwise(timestamps[5:]))


def run_ranks(target: Any, ranks: int, *arguments: Any) -> list[Any]:
    """Runs `target` in one process per rank and returns the results in rank order."""
    with reserve_port() as port, processes.Pool(ranks) as pool:
        # A rank's error is printed at once, because the other ranks may wait for that rank.
        results = [
            pool.apply_async(
                target, (rank, ranks, port, *arguments), error_callback=print_exception
            )
            for rank in range(ranks)
        ]
        return [result.get(RANK_TIMEOUT_S) for result in results]


def main() -> int:
    arguments = make_parser("nodes", __doc__).parse_args()
    epochs, steps, repeats = (2, 30, 1) if arguments.quick else (8, 150, 3)
    curves: dict[str, list[list[float]]] = {SINGLE: [], DDP: [], SHARDED: []}
    are_equal = True
    for seed in range(arguments.seed, arguments.seed + repeats):
        for kind, seed_curves in curves.items():
            results = run_ranks(measure_accuracy, 2 if kind == SINGLE else 4, kind, epochs, seed)
            seed_curves.append(results[0]["curve"])
            are_equal &= len({rank["digest"] for rank in results}) == 1
            print(
                f"    {kind}, seed {seed}: {', '.join(f'{top1:.1f}' for top1 in seed_curves[-1])} "
                "%",
                flush=True,
            )
    retentions = []
    for _ in range(repeats):
        baseline, averaging = (
            run_ranks(measure_throughput, 4, averages, steps)[0] for averages in (False, True)
        )
        retentions.append(averaging / baseline)
        print(
            f"    steps per second of the fast node: {baseline:.2f} alone, {averaging:.2f} with "
            "lasgd",
            flush=True,
        )

    card = {"ranks": "2 x 2", "batch_size": BATCH_SIZE, "epochs": epochs, "repeats": repeats}
    report = Report("nodes", run_card(card, [arguments.seed + number for number in range(repeats)]))
    report.figures = {
        f"top-1 after each epoch, {kind}": [
            statistics.mean(epoch_values) for epoch_values in zip(*seed_curves, strict=True)
        ]
        for kind, seed_curves in curves.items()
    } | {"retention of the fast node": spread(retentions)}
    final_top1 = {
        kind: statistics.mean(curve[-1] for curve in seed_curves)
        for kind, seed_curves in curves.items()
    }
    for kind in (DDP, SHARDED):
        report.add(
            Bar(
                f"{kind}: top-1 lost against {SINGLE}",
                final_top1[SINGLE] - final_top1[kind],
                at_most=1.0,
                unit=" points",
            )
        )
    report.add(
        Bar("throughput retention of the fast node", statistics.median(retentions), at_least=0.97)
    )
    report.add(Bar("nodes end with the same model", are_equal))
    return report.finish(result_path("nodes", arguments))


if __name__ == "__main__":
    sys.exit(main())
