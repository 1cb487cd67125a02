"""Records the batches that one iterator of a `DataLoader` draws and delivers."""

from __future__ import annotations

import contextlib
import itertools
import operator
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sized
from functools import cached_property
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset


class Draw(NamedTuple):
    """A batch whose indices have been passed to the loader."""

    indices: list[int]
    """What this process loads. It is empty if the sampler yields anything but integers."""
    batch_size: int
    """The size of the whole batch."""
    is_assigned: bool = False
    """Whether lasgd has chosen a helper's indices, in place of its sampler."""


class Pass:
    """One pass over a `DataLoader`, which is usually an epoch.

    It refers to neither the iterator nor the loader, so that their workers end as they would.
    """

    def __init__(self, loader: DataLoader[Any]):
        self.dataset: Any = loader.dataset
        self.source = id(loader.dataset), loader.batch_size
        """Equal for all passes over the same data, even if the program rebuilds its loader."""
        is_stream = isinstance(loader.dataset, IterableDataset)
        self.is_indexed = not is_stream and getattr(loader, "in_order", True)
        """Whether every delivered batch is known by the indices of its samples."""
        self.is_batched = loader.batch_sampler is not None
        self.max_in_flight = loader.num_workers * (loader.prefetch_factor or 0)
        self.in_flight: deque[Draw] = deque()
        """The batches that have been drawn and not delivered, because workers load ahead."""
        self.number = 0
        """Its number among the passes that the program has trained on; 0 before its first step."""
        self.batch_size = 0
        """The size of the largest batch so far."""
        self.first_batch: list[list[float]] | None = None
        """The summary of its first batch, if that has preceded the program's first step."""
        self.loader_options: dict[str, Any] = {
            "collate_fn": loader.collate_fn,
            "worker_init_fn": loader.worker_init_fn,
            "multiprocessing_context": loader.multiprocessing_context,
            "num_workers": min(1, loader.num_workers),
        }
        """The arguments of another loader that gives the same batches."""
        self._loader = weakref.ref(loader)
        self._sampler: Any = loader._index_sampler
        self._drawn = 0
        self._upcoming: deque[Any] = deque()
        self._from_far_end: Iterator[Any] = iter(())

    def draw(self, next_index: Callable[[], Any]) -> Any:
        """Returns what the sampler yields next, and records it as a whole batch."""
        index = self._upcoming.popleft() if self._upcoming else next_index()
        indices = self._as_integers(index)
        self._drawn += 1
        self.is_indexed = self.is_indexed and bool(indices)
        self.batch_size = max(self.batch_size, len(indices))
        self.in_flight.append(Draw(indices, len(indices)))
        return index

    def keep_first(self, count: int) -> list[int]:
        """Reduces the latest draw to its first `count` indices, and returns those."""
        draw = self.in_flight.pop()
        self.in_flight.append(draw._replace(indices=draw.indices[:count]))
        return draw.indices[:count]

    def assign(self, draw: Draw) -> Any:
        """Records a helper's batch, and returns it in the form that the sampler would yield."""
        self.in_flight.append(draw)
        return draw.indices if self.is_batched else draw.indices[0]

    def deliver(self, next_batch: Callable[[], Any]) -> tuple[Any, Draw]:
        """Returns the next batch of the loader, and its draw."""
        draw = Draw([], 0)
        try:
            batch = next_batch()
        finally:  # a program may skip a batch that fails to load
            if self.in_flight:
                draw = self.in_flight.popleft()
        return batch, draw

    def read_ahead(self, next_index: Callable[[], Any]) -> None:
        """Takes the rest of the epoch from the sampler, unless that has been done."""
        if not self._upcoming:
            remaining = self.length - self._drawn % self.length
            with contextlib.suppress(StopIteration):
                for _ in range(remaining):
                    self._upcoming.append(next_index())
            self._from_far_end = itertools.cycle(list(reversed(self._upcoming)))

    def take_from_far_end(self) -> list[int]:
        """Returns the batches of `read_ahead` from the last one backwards. They stay upcoming."""
        return self._as_integers(next(self._from_far_end, []))

    def sample_anew(self) -> list[int]:
        """Returns the first batch of another pass over the sampler, which may disturb this one."""
        return self._as_integers(next(iter(self._sampler), []))

    @cached_property
    def length(self) -> int:
        """The batches of an epoch, or 0 if that is unknown. An endless sampler has many epochs."""
        loader = self._loader()
        try:
            return len(self._sampler if loader is None else loader)
        except (TypeError, NotImplementedError):
            return 0

    @property
    def is_exhausted(self) -> bool:
        """Whether the last batch has been drawn. Some trainers never ask for another one."""
        return isinstance(self._sampler, Sized) and self._drawn == self.length

    @property
    def is_endless(self) -> bool:
        """Whether the loader has a length, but its sampler goes on, as that of Ultralytics does."""
        return not isinstance(self._sampler, Sized) and self.length > 0

    def _as_integers(self, index: Any) -> list[int]:
        items = index if self.is_batched else [index]
        try:
            # Anything without a length may be usable only once.
            return list(map(operator.index, items)) if len(items) else []
        except TypeError:
            return []
