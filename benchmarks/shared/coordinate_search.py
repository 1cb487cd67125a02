"""Tunes settings one at a time, each along a list of values."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Settings = dict[str, Any]

MAX_DOUBLINGS = 10


def search(
    loss_of: Callable[[Settings], float], start: Settings, values: Mapping[str, Sequence[float]]
) -> Settings:
    """Moves each setting in turn along its `values`, for as long as that lowers the loss.

    Returns the best settings. Each of them must start at one of its values.
    """
    best = start
    lowest = loss_of(start)
    for name, candidates in values.items():
        first = best[name]
        index = candidates.index(first)
        higher = candidates[index + 1 :]
        lower = candidates[:index][::-1]
        for direction in (higher, lower):
            for value in direction:
                loss = loss_of(best | {name: value})
                if not loss < lowest:  # NaN is no improvement either
                    break
                best = best | {name: value}
                lowest = loss
            if best[name] != first:
                break
    return best


def search_lr(loss_of: Callable[[float], float], first_lr: float) -> float:
    """Doubles or halves `first_lr` until neither neighbor has a lower loss, and returns it.

    `loss_of` should store its results, because it is called more than once with some values.
    """
    rates = [first_lr * 2.0**exponent for exponent in range(-MAX_DOUBLINGS, MAX_DOUBLINGS + 1)]
    # A rate that diverges is no better than its neighbors that do, so the search would stop there.
    while not math.isfinite(loss_of(first_lr)) and first_lr > rates[0]:
        first_lr /= 2
    best = search(lambda settings: loss_of(settings["lr"]), {"lr": first_lr}, {"lr": rates})
    return best["lr"]
