"""Loads batches with given seeds, so that machines with the same data also augment it equally."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from lasgd.launcher.instrumentation.fingerprint import summarize_batch
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.launcher.instrumentation.protocol import Summary

WORKER_TIMEOUT_S = 120.0


def summarize_seeded(
    pass_: Pass, batches: Sequence[list[int]], seeds: Sequence[int]
) -> list[Summary]:
    """Loads each batch with its seed, as the program's loader would, and returns their summaries.

    The program's random generators keep their states.
    """
    options = dict(pass_.loader_options)
    seeder = _Seeder(list(seeds), options["collate_fn"], options["worker_init_fn"])
    options |= {"collate_fn": seeder.collate, "worker_init_fn": seeder.start_worker}
    if options["num_workers"]:
        options["timeout"] = WORKER_TIMEOUT_S
    if pass_.is_batched:
        loader = DataLoader(pass_.dataset, batch_sampler=batches, **options)
    else:
        loader = DataLoader(pass_.dataset, None, sampler=[index for [index] in batches], **options)
    with _keeping_random_state():
        iterator = iter(loader)
        seeder.seed_next()  # a worker has a copy of its own by now
        return list(map(summarize_batch, iterator))


@dataclass
class _Seeder:
    """Seeds the process that loads, before the first batch and after each one."""

    seeds: list[int]
    collate_fn: Callable[[Any], Any]
    worker_init_fn: Callable[[int], None] | None

    def start_worker(self, worker: int) -> None:
        if self.worker_init_fn is not None:
            self.worker_init_fn(worker)
        self.seed_next()

    def collate(self, samples: Any) -> Any:
        batch = self.collate_fn(samples)
        self.seed_next()
        return batch

    def seed_next(self) -> None:
        if self.seeds:
            seed = self.seeds.pop(0)
            torch.default_generator.manual_seed(seed)
            np.random.seed(seed)
            random.seed(seed)


@contextlib.contextmanager
def _keeping_random_state() -> Iterator[None]:
    states = torch.get_rng_state(), np.random.get_state(), random.getstate()
    try:
        yield
    finally:
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])
