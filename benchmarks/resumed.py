"""Does a run learn as much if it goes on with another number of ranks?

Four ranks train a small network on the digits. Halfway, one, two, four and eight ranks go on from their checkpoint, by
`averaging.part_of`. All ranks are threads of this process, over a network that delivers at once.

    python benchmarks/resumed.py              three seeds, a minute
"""

from __future__ import annotations

import copy
import math
import statistics
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

import lasgd
from lasgd.recipe.data.augment import stacked
from lasgd.recipe.data.batches import open_data, validation_batches
from lasgd.transport.scripted import ScriptedNetwork
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store

RANKS, OTHERS = 4, (1, 2, 4, 8)
BATCH, EPOCHS, LR, SEEDS = 32, 30, 0.05, 3
LIMIT_S = 600.0

Components = dict[str, Any]
Data = tuple[Tensor, Tensor]


def load_digits() -> tuple[Data, Data]:
    """Images (N, 1, 8, 8) and labels (N,) for training and for validation."""
    data = open_data("digits")
    pixels, labels = zip(*(data.train[index] for index in range(len(data.train))), strict=True)
    held_out = list(validation_batches(data, 1000, workers=0))
    val = torch.cat([x for x, _ in held_out]), torch.cat([y for _, y in held_out])
    return (data.scale(stacked(pixels)), torch.tensor(labels)), val


def make_model(seed: int) -> nn.Module:
    """A small convolutional network."""
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(256, 32), nn.ReLU(),
        nn.Linear(32, 10),
    )  # fmt: skip


def train(ranks: int, seed: int, data: Data, saved: list[Components] | None) -> tuple[nn.Module, list[Components]]:
    """Trains to the end, from the start or from `saved`. Returns the last average and what was saved halfway."""
    network, models = ScriptedNetwork(ranks, deliver_at_once=True), [make_model(seed) for _ in range(ranks)]
    halfway: list[Components] = [{} for _ in range(ranks)]
    images, labels = data

    def rank(r: int) -> None:
        model = models[r]
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9, weight_decay=5e-4)
        averaging = lasgd.attach(
            model, optimizer, samples=EPOCHS * len(labels), batch_size=BATCH, group=network.group(r), timeout_s=LIMIT_S
        )
        parts = {"model": model, "optimizer": optimizer, "averaging": averaging}
        if saved is not None:
            for name, state in averaging.part_of(saved).items():
                parts[name].load_state_dict(state)
        draw = torch.Generator().manual_seed(1000 * seed + 10 * r + (saved is not None))
        with averaging:
            while not averaging.finished:
                chosen = torch.randint(len(labels), (BATCH,), generator=draw)
                optimizer.param_groups[0]["lr"] = LR * (1 + math.cos(math.pi * averaging.progress)) / 2
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(images[chosen]), labels[chosen]).backward()
                optimizer.step()
                if averaging.progress >= 0.5 and not halfway[r]:
                    halfway[r] = copy.deepcopy({name: part.state_dict() for name, part in parts.items()})

    run_in_threads([lambda r=r: rank(r) for r in range(ranks)])
    return models[0], halfway


def run_in_threads(targets: list[Callable[[], None]]) -> None:
    """Runs all at once. Raises the first error."""
    errors: list[BaseException] = []

    def guarded(target: Callable[[], None]) -> None:
        try:
            target()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=guarded, args=(target,), daemon=True) for target in targets]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT_S)
    if errors or any(thread.is_alive() for thread in threads):
        raise errors[0] if errors else TimeoutError(f"not done after {LIMIT_S:g} s")


@torch.no_grad()
def judged(model: nn.Module, val: Data) -> tuple[float, float]:
    """Accuracy, 0 to 1, and loss."""
    logits = model.eval()(val[0])
    return (logits.argmax(1) == val[1]).float().mean().item(), nn.functional.cross_entropy(logits, val[1]).item()


def main() -> int:
    """Measures and stores; returns the exit code."""
    arguments = arguments_for("resumed", __doc__).parse_args()
    torch.set_num_threads(1)
    seeds = [arguments.seed + more for more in range(1 if arguments.quick else SEEDS)]
    settings = {"ranks": RANKS, "others": OTHERS, "batch_size": BATCH, "epochs": EPOCHS, "lr": LR}
    report = Report("resumed", run_card(settings, seeds))
    data, val = load_digits()
    found: dict[str, list[tuple[float, float]]] = {}
    for seed in seeds:
        model, halfway = train(RANKS, seed, data, None)
        found.setdefault("uninterrupted", []).append(judged(model, val))
        for ranks in OTHERS:
            found.setdefault(f"on {ranks}", []).append(judged(train(ranks, seed, data, halfway)[0], val))
        print({name: [f"{top1:.1%}, loss {loss:.3f}" for top1, loss in each] for name, each in found.items()})
    report.figures = {
        name: {"top1": [t for t, _ in each], "loss": [v for _, v in each]} for name, each in found.items()
    }
    calm = statistics.mean(top1 for top1, _ in found["uninterrupted"])
    for ranks in OTHERS:
        lost = calm - statistics.mean(top1 for top1, _ in found[f"on {ranks}"])
        report.add(Bar(f"top-1 lost by going on with {ranks} ranks instead of {RANKS}", 100 * lost, at_most=1.0))
    return report.finish(where_to_store("resumed", arguments))


if __name__ == "__main__":
    sys.exit(main())
