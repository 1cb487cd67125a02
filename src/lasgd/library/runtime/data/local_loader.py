"""Cycles over a loader whose data belongs to one rank, and resumes it where a checkpoint left it."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Generator, Iterable, Iterator, Sequence, Sized
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lasgd.library.common.errors import ConfigurationError, DataError
from lasgd.library.runtime.data.random_state import get_random_state, use_random_state


class LocalLoaderCycle:
    """An endless sequence of passes over one rank's loader, with a position that checkpoints can store.

    A loader with `state_dict` and `load_state_dict`, such as torchdata's StatefulDataLoader, stores
    its own position. Any other loader repeats the interrupted pass with the same random state and
    skips the batches that were done.
    """

    def __init__(self, saved: dict[str, Any] | None = None):
        """`saved` is a result of `state`, which applies to the first loader."""
        self._saved = saved
        self._passes = 0  # completed or abandoned
        self._batches = 0  # yielded in the current pass
        self._random: dict[str, Any] | None = None  # at the start of the current pass
        # the script has changed its dataset, so another size is no mistake
        self._has_stages = False
        self._loader: Any = None
        self._iterator: Generator[Any, None, None] | None = None

    def iterator(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Returns the endless iterator over `loader`, reusing the previous one so that no prefetched batch is lost."""
        if self._iterator is None or self._iterator.gi_frame is None or self._loader is not loader:  # pyright: ignore
            if self._iterator is not None:
                self.close()
                self._passes += 1
                self._has_stages |= _dataset_size(loader) != _dataset_size(self._loader)
            self._loader, self._iterator = loader, self._cycle(loader)
        return self._iterator

    def close(self) -> None:
        """Ends the current pass, which stops the loader's worker processes."""
        if self._iterator is not None:
            self._iterator.close()

    def state(self) -> dict[str, Any]:
        """Returns the position after the latest batch."""
        if self._saved is not None:
            return self._saved
        size = None if self._has_stages else _dataset_size(self._loader)
        state = {"passes": self._passes, "batches": self._batches, "size": size}
        if hasattr(self._loader, "state_dict") and hasattr(self._loader, "load_state_dict"):
            return state | {"loader": copy.deepcopy(self._loader.state_dict())}
        return state | {"random": self._random}

    def _cycle(self, loader: Iterable[Any]) -> Generator[Any, None, None]:
        while True:
            if self._saved is None:
                is_random = not isinstance(loader, Sequence | Tensor)
                self._batches, self._random = 0, _random_state(loader) if is_random else None
                set_epoch(loader, self._passes)
                first, batches = _start(loader)
                if not first:
                    raise empty_loader_error(loader)
            else:
                first, batches = self._resume(loader, self._saved)
                self._saved = None
            while first:
                self._batches += 1
                yield first.pop()
                first = list(islice(batches, 1))
            self._passes += 1

    def _resume(self, loader: Any, saved: dict[str, Any]) -> tuple[list[Any], Iterator[Any]]:
        sizes = saved.get("size"), _dataset_size(loader)
        if None not in sizes and sizes[0] != sizes[1]:
            raise DataError(
                f"the checkpoint was saved with a dataset of {sizes[0]:,} samples, and this one "
                f"has {sizes[1]:,}. Resume with the original data, or start a new run in another "
                "folder"
            )
        self._passes, self._batches, self._random = (
            saved["passes"],
            saved["batches"],
            saved.get("random"),
        )
        set_epoch(loader, self._passes)
        if "loader" in saved and hasattr(loader, "load_state_dict"):
            loader.load_state_dict(saved["loader"])
            return _start(loader)
        if hasattr(loader, "shard_batch"):  # a SharedLoader
            loader.skip = self._batches
            return _start(loader)
        for generator, state in zip(
            _generators(loader), (self._random or {}).get("generators", ()), strict=False
        ):
            generator.set_state(state)
        with use_random_state(dict(self._random)) if self._random else contextlib.nullcontext():
            if type(loader) is not DataLoader or isinstance(loader.dataset, IterableDataset):
                return _start(loader, skip=self._batches)
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            shortened = replace_in_loader(
                loader, **{name: _Skipping(getattr(loader, name), self._batches)}
            )
            # only their first pass draws a seed for the workers
            if loader.persistent_workers and self._passes:
                shortened.generator = torch.Generator().manual_seed(
                    torch.initial_seed() + self._passes
                )
            return _start(shortened)


def estimate_states(
    saved: Sequence[Sequence[dict[str, Any]]], ratio: float
) -> list[dict[str, Any]]:
    """Returns loader positions for a rank without saved ones, given those of other ranks and old / new world size.

    They are exact for equally fast ranks that take every n-th sample of the same order.
    """
    return [
        {
            "passes": max(state["passes"] for state in states),
            "batches": round(ratio * sum(state["batches"] for state in states) / len(states)),
        }
        for states in zip(*saved, strict=False)
    ]


class _Skipping:
    """A sampler without its first `n` items, which are then not loaded."""

    def __init__(self, sampler: Iterable[Any], n: int):
        self._sampler = sampler
        self._n = n

    def __iter__(self) -> Iterator[Any]:
        return islice(self._sampler, self._n, None)


def _start(loader: Iterable[Any], skip: int = 0) -> tuple[list[Any], Iterator[Any]]:
    """Starts a pass.

    Returns a list of its first batch after `skip` batches, if there is one, and the iterator.
    """
    batches = iter(loader)
    return list(islice(batches, skip, skip + 1)), batches


def replace_in_loader(loader: DataLoader[Any], **attributes: Any) -> Any:
    """Returns a shallow copy of `loader` with other `attributes`.

    Unlike a new DataLoader, it keeps the subclass.
    """
    result = copy.copy(loader)
    vars(result).update(attributes, _iterator=None)
    return result


def _components(loader: Any) -> list[Any]:
    """Returns the loader, its samplers and its dataset, each once."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = (
        getattr(loader, "sampler", None),
        batch_sampler,
        getattr(batch_sampler, "sampler", None),
    )
    return list(
        {id(each): each for each in (loader, *samplers, getattr(loader, "dataset", None))}.values()
    )


def _generators(loader: Any) -> list[torch.Generator]:
    generators = (getattr(each, "generator", None) for each in _components(loader))
    return [generator for generator in generators if isinstance(generator, torch.Generator)]


def _random_state(loader: Any) -> dict[str, Any]:
    return get_random_state() | {
        "generators": [generator.get_state() for generator in _generators(loader)]
    }


def _dataset_size(loader: Any) -> int | None:
    dataset = getattr(loader, "dataset", loader)
    return (
        len(dataset)
        if isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)
        else None
    )


def set_epoch(loader: Any, number: int) -> None:
    """Calls `set_epoch` on the loader, its samplers and its dataset, so that each pass over the data is reshuffled."""
    for target in _components(loader):
        if callable(method := getattr(target, "set_epoch", None)):
            method(number)


def empty_loader_error(loader: Iterable[Any]) -> ConfigurationError:
    """Returns the error for a loader that yields no batch."""
    kind = type(loader).__name__
    if isinstance(loader, Iterator):
        return ConfigurationError(
            f"the data has ended, and a {kind} cannot be restarted. Give averaging.batches "
            "something that can be iterated repeatedly, such as a DataLoader or a list"
        )
    return ConfigurationError(
        f"the {kind} holds no batch. With drop_last=True it needs at least as many samples as a "
        "batch, on every rank"
    )
