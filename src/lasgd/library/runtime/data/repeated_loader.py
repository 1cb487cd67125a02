"""Repeats the data of one rank: its own loader, or a fixed shard of an ElasticSampler."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from lasgd.library.runtime.data.sampler import (
    ElasticSampler,
    batch_size_of,
    empty_loader_error,
    find_sampler,
    unreachable_sampler_error,
)

_END = object()


class RepeatedLoader:
    """An endless sequence of passes over a loader. Checkpoints do not record its position."""

    def __init__(self, shard: Callable[[], tuple[int, int]]):
        """`shard` returns the index of this rank among all ranks, and their number."""
        self._shard = shard
        self._loader: Any = None
        self._batches: Iterator[Any] = iter(())  # the rest of the current pass
        self._next_pass = 0
        self._skipped_batches = 0  # of the next pass

    def resume(self, loader: Any, samples: int, epoch: int) -> None:
        """Continues in `epoch` of a run whose ranks have together trained on `samples`."""
        sampler = find_sampler(loader)
        if sampler is None:
            self._next_pass = epoch
            logging.getLogger("lasgd").warning(
                "the run has resumed, but a loader without a lasgd.ElasticSampler begins a new "
                "pass, so some samples of the interrupted pass are repeated and others omitted"
            )
            return
        # This is exact if all ranks have taken equally many steps.
        shard, shards = self._shard()
        batch_size = batch_size_of(loader)
        steps = samples // (shards * batch_size)
        steps_per_pass = len(sampler.fixed_shard(0, shard, shards, batch_size))
        self._next_pass, self._skipped_batches = divmod(steps, steps_per_pass)

    def next_batch(self, loader: Any) -> Any:
        """Returns the next batch of `loader`. Raises ConfigurationError if it has none."""
        if loader is not self._loader:
            self.close()
            self._loader = loader
        batch = next(self._batches, _END)
        if batch is not _END:
            return batch

        plain_passes = ElasticSampler.plain_passes
        self._batches = self._begin_pass(loader)
        batch = next(self._batches, _END)
        # A wrapper or a batch sampler hides an ElasticSampler, which then gives fixed shards.
        if ElasticSampler.plain_passes != plain_passes:
            self.close()
            raise unreachable_sampler_error(loader)
        if batch is _END:
            raise empty_loader_error(loader)
        return batch

    def close(self) -> None:
        """Abandons the current pass, which stops its worker processes."""
        self._batches = iter(())

    def _begin_pass(self, loader: Any) -> Iterator[Any]:
        number = self._next_pass
        self._next_pass += 1
        set_epoch(loader, number)
        sampler = find_sampler(loader)
        if sampler is None:
            return iter(loader)
        size = batch_size_of(loader)
        begins = sampler.fixed_shard(number, *self._shard(), size)[self._skipped_batches :]
        draws = (((begin, begin + size),) for begin in begins)
        self._skipped_batches = 0
        return (batch for batch, _ in sampler.load(loader, draws))


def set_epoch(loader: Any, number: int) -> None:
    """Calls `set_epoch` on the loader, its samplers and its dataset, to reshuffle each pass."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(batch_sampler, "sampler", getattr(loader, "sampler", None))
    for component in (loader, batch_sampler, sampler, getattr(loader, "dataset", None)):
        method = getattr(component, "set_epoch", None)
        if callable(method):
            method(number)
