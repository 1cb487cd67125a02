"""Do nodes learn as much as single ranks do, and does one that is slow hold up the other?

Two nodes of two ranks train a small convolutional network on digits. Within a node the ranks wait for each other, by
DistributedDataParallel or by fully_shard; lasgd averages between nodes. A node is then like one rank with twice the
batch, and should learn like one. In the second part, one node takes three times as long for a step as the other.

    python benchmarks/accuracy/nodes.py            three times each, about 5 minutes
    python benchmarks/accuracy/nodes.py --quick    does it work?
"""

from __future__ import annotations

import os
import socket
import statistics
import sys
import time
import warnings
from collections.abc import Iterator
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import lasgd

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

BATCH_SIZE = 8
LEARNING_STEP_S = 0.025
"""Local steps take as long for nodes as for single ranks, or averages would be late by another number of steps."""
STEP_S = 0.05
SINGLE, DDP, SHARDED = "two ranks, batches of 16", "DistributedDataParallel", "fully_shard"

processes = get_context("spawn")


def digits() -> tuple[Tensor, Tensor]:
    """All images (n, 1, 8, 8) and labels (n,), in an order that mixes the classes."""
    found: Any = load_digits()
    order = torch.randperm(len(found.target), generator=torch.Generator().manual_seed(0))
    images = torch.tensor(found.images, dtype=torch.float32).unsqueeze(1) / 16
    return images[order], torch.tensor(found.target)[order]


def batches(images: Tensor, labels: Tensor, size: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Random batches without end."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        chosen = torch.randint(len(images), (size,), generator=generator)
        yield images[chosen], labels[chosen]


def made(kind: str, seed: int) -> nn.Module:
    """The model of one rank, wrapped over the ranks of its node."""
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


def set_up(rank: int, ranks: int, port: int) -> None:
    """Joins the others, as torchrun has processes do it."""
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    torch.set_num_threads(1)
    dist.init_process_group("gloo")


def learn(rank: int, ranks: int, port: int, kind: str, epochs: int, seed: int) -> dict[str, Any]:
    """One rank: top-1 accuracy of the mean after each epoch, in percent, and a digest of the final model."""
    set_up(rank, ranks, port)
    images, labels = digits()
    (images, test_images), (labels, test_labels) = images.split(1400), labels.split(1400)
    model = made(kind, seed)
    size = BATCH_SIZE * 4 // ranks
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    averaging = lasgd.attach(model, optimizer, samples=epochs * len(images), batch_size=size)
    judge, curve = made(kind if kind == SHARDED else SINGLE, seed), []
    for _ in averaging.epochs(epochs):
        begun_s = time.monotonic()
        for x, y in averaging.batches(batches(images, labels, size, seed=100 * seed + rank + len(curve) * 10_000)):
            nn.functional.cross_entropy(model(x), y).backward()
            time.sleep(max(0.0, begun_s + LEARNING_STEP_S - time.monotonic()))
            begun_s = time.monotonic()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            judge.load_state_dict(averaging.mean_weights(), strict=True)
            right = judge(test_images).argmax(1) == test_labels
        curve.append(100 * right.double().mean().item())
    digest = averaging.replica.layout.content_digest()
    averaging.finish()
    dist.destroy_process_group()
    return {"curve": curve, "digest": digest}


def run_state(rank: int, ranks: int, port: int, averages: bool, steps: int) -> float:
    """One rank: steps per second of the first node, of which the other one is three times as slow."""
    warnings.simplefilter("ignore")  # lasgd says that the run ends early, as it is meant to
    set_up(rank, ranks, port)
    images, labels = digits()
    model = made(DDP, 0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=BATCH_SIZE) if averages else None
    least_s = STEP_S * (1 if rank < 2 else 3)
    given = batches(images, labels, BATCH_SIZE, rank)
    marks = [time.monotonic()]
    for _ in range(steps if rank < 2 else steps // 3):
        x, y = next(given)
        nn.functional.cross_entropy(model(x), y).backward()
        time.sleep(max(0.0, marks[-1] + least_s - time.monotonic()))
        optimizer.step()
        optimizer.zero_grad()
        marks.append(time.monotonic())
    if averaging is not None:
        averaging.wait_end()
        averaging.finish()
    dist.destroy_process_group()
    return 1 / statistics.median(after - before for before, after in pairwise(marks[5:]))


def on_all(target: Any, ranks: int, *arguments: Any) -> list[Any]:
    """What `target` returns on each rank."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with processes.Pool(ranks) as pool:
        return pool.starmap(target, [(rank, ranks, port, *arguments) for rank in range(ranks)], chunksize=1)


def main() -> int:
    arguments = arguments_for("nodes", __doc__).parse_args()
    epochs, steps, repeats = (2, 30, 1) if arguments.quick else (8, 150, 3)
    curves: dict[str, list[list[float]]] = {SINGLE: [], DDP: [], SHARDED: []}
    are_equal = True
    for seed in range(arguments.seed, arguments.seed + repeats):
        for kind, found in curves.items():
            told = on_all(learn, 2 if kind == SINGLE else 4, kind, epochs, seed)
            found.append(told[0]["curve"])
            nodes = [told[:1], told[1:]] if kind == SINGLE else [told[:2], told[2:]]
            are_equal &= [rank["digest"] for rank in nodes[0]] == [rank["digest"] for rank in nodes[1]]
            print(f"    {kind}, seed {seed}: {', '.join(f'{top1:.1f}' for top1 in found[-1])} %", flush=True)
    kept = []
    for _ in range(repeats):
        alone, averaging = (on_all(run_state, 4, averages, steps)[0] for averages in (False, True))
        kept.append(averaging / alone)
        print(f"    steps per second of the fast node: {alone:.2f} alone, {averaging:.2f} with lasgd", flush=True)

    card = {"ranks": "2 x 2", "batch_size": BATCH_SIZE, "epochs": epochs, "repeats": repeats}
    report = Report("nodes", run_card(card, [arguments.seed + number for number in range(repeats)]))
    report.figures = {
        f"top-1 after each epoch, {kind}": [statistics.mean(of_epoch) for of_epoch in zip(*found, strict=True)]
        for kind, found in curves.items()
    } | {"retention of the fast node": spread(kept)}
    ends = {kind: statistics.mean(curve[-1] for curve in found) for kind, found in curves.items()}
    for kind in (DDP, SHARDED):
        report.add(Bar(f"{kind}: top-1 lost against {SINGLE}", ends[SINGLE] - ends[kind], at_most=1.0, unit=" points"))
    report.add(Bar("pace that the fast node keeps beside a slow one", statistics.median(kept), at_least=0.97))
    report.add(Bar("nodes end with the same model", are_equal))
    return report.finish(where_to_store("nodes", arguments))


if __name__ == "__main__":
    sys.exit(main())
