"""Repeats a loader whose data belongs to one rank, and resumes it from a checkpoint."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Generator, Iterable, Iterator, Sequence, Sized
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lasgd.library.common.errors import ConfigurationError, DataError
from lasgd.library.runtime.data.random_state import get_random_state, use_random_state

_StartedPass = tuple[list[Any], Iterator[Any]]
"""A list of the next batch, which is empty if there is none, and the iterator over the rest."""


class LocalLoaderCycle:
    """An endless sequence of passes over one rank's loader, whose position can be saved.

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
        # Whether the script has switched to a dataset of another size. A resumed run may then start
        # with another one than the checkpoint's, so the size is not checked.
        self._has_stages = False
        self._loader: Any = None
        self._iterator: Generator[Any, None, None] | None = None

    def iterator(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Returns the endless iterator over `loader`.

        The previous one is reused if possible, so that no prefetched batch is lost.
        """
        if self._iterator is not None:
            is_closed = inspect.getgeneratorstate(self._iterator) == inspect.GEN_CLOSED
            if self._loader is loader and not is_closed:
                return self._iterator
            self.close()
            self._passes += 1
            self._has_stages |= _dataset_size(loader) != _dataset_size(self._loader)
        self._loader = loader
        self._iterator = self._cycle(loader)
        return self._iterator

    def close(self) -> None:
        """Ends the current pass, which stops the loader's worker processes."""
        if self._iterator is not None:
            self._iterator.close()

    def state(self) -> dict[str, Any]:
        """Returns the position after the latest batch."""
        if self._saved is not None:
            return self._saved  # no batch has been requested since the run was resumed
        size = None if self._has_stages else _dataset_size(self._loader)
        state = {"passes": self._passes, "batches": self._batches, "size": size}
        if hasattr(self._loader, "state_dict") and hasattr(self._loader, "load_state_dict"):
            return state | {"loader": copy.deepcopy(self._loader.state_dict())}
        return state | {"random": self._random}

    def _cycle(self, loader: Iterable[Any]) -> Generator[Any, None, None]:
        while True:
            if self._saved is None:
                upcoming, batches = self._begin_pass(loader)
            else:
                upcoming, batches = self._resume(loader, self._saved)
                self._saved = None
            while upcoming:
                self._batches += 1
                yield upcoming.pop()
                upcoming = list(islice(batches, 1))
            self._passes += 1

    def _begin_pass(self, loader: Iterable[Any]) -> _StartedPass:
        self._batches = 0
        if isinstance(loader, Sequence | Tensor):  # their order is fixed
            self._random = None
        else:
            self._random = _random_state(loader)
        set_epoch(loader, self._passes)
        upcoming, batches = _start(loader)
        if not upcoming:  # otherwise the cycle would restart it forever
            raise empty_loader_error(loader)
        return upcoming, batches

    def _resume(self, loader: Any, saved: dict[str, Any]) -> _StartedPass:
        """Restarts the interrupted pass after the batches that were done."""
        _check_size(saved.get("size"), _dataset_size(loader))
        self._passes = saved["passes"]
        self._batches = saved["batches"]
        self._random = saved.get("random")  # an estimated position has none
        set_epoch(loader, self._passes)

        if "loader" in saved and hasattr(loader, "load_state_dict"):
            loader.load_state_dict(saved["loader"])
            return _start(loader)
        if hasattr(loader, "resume_at_batch"):  # a SharedLoader, whose module imports this one
            loader.resume_at_batch(self._batches)
            return _start(loader)
        if not self._random:
            return self._skip_done_batches(loader)

        generator_states = self._random.get("generators", ())
        for generator, state in zip(_generators(loader), generator_states, strict=False):
            generator.set_state(state)
        # The state is copied, because a later checkpoint of this pass needs it unchanged.
        with use_random_state(dict(self._random)):
            return self._skip_done_batches(loader)

    def _skip_done_batches(self, loader: Any) -> _StartedPass:
        if type(loader) is not DataLoader or isinstance(loader.dataset, IterableDataset):
            return _start(loader, skip=self._batches)  # this loads the batches and discards them

        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        replaced: dict[str, Any] = {name: _Skipping(getattr(loader, name), self._batches)}
        if loader.persistent_workers and self._passes:
            # Persistent workers draw a seed only in their first pass. The new workers must not take
            # theirs from the restored state, because the sampler would then yield another order.
            seed = torch.initial_seed() + self._passes
            replaced["generator"] = torch.Generator().manual_seed(seed)
        return _start(replace_in_loader(loader, **replaced))


def _check_size(saved_size: int | None, size: int | None) -> None:
    if saved_size is None or size is None or saved_size == size:
        return
    raise DataError(
        f"the checkpoint was saved with a dataset of {saved_size:,} samples, and this one has "
        f"{size:,}. Resume with the original data, or start a new run in another folder"
    )


def estimate_states(
    saved: Sequence[Sequence[dict[str, Any]]], ratio: float
) -> list[dict[str, Any]]:
    """Returns loader positions for a rank that has no saved ones.

    `saved` has the positions of other ranks, and `ratio` is the old world size divided by the new
    one. The result is exact for equally fast ranks that take every n-th sample of the same order.
    """
    estimates = []
    for states in zip(*saved, strict=False):  # of one loader on all ranks
        passes = max(state["passes"] for state in states)
        total_batches = sum(state["batches"] for state in states)
        estimates.append({"passes": passes, "batches": round(ratio * total_batches / len(states))})
    return estimates


class _Skipping:
    """A sampler without its first `n` items, which are then not loaded."""

    def __init__(self, sampler: Iterable[Any], n: int):
        self._sampler = sampler
        self._n = n

    def __iter__(self) -> Iterator[Any]:
        return islice(self._sampler, self._n, None)


def _start(loader: Iterable[Any], skip: int = 0) -> _StartedPass:
    """Starts a pass, and loads its first batch after `skip` batches."""
    # The first batch is loaded here because samplers shuffle lazily. That must happen while a
    # restored random state is still in effect.
    batches = iter(loader)
    return list(islice(batches, skip, skip + 1)), batches


def replace_in_loader(loader: DataLoader[Any], **attributes: Any) -> Any:
    """Returns a shallow copy of `loader` with other `attributes`.

    Unlike a new DataLoader, it keeps the subclass.
    """
    result = copy.copy(loader)
    # DataLoader forbids assigning its samplers. The copy must not share persistent workers either.
    vars(result).update(attributes, _iterator=None)
    return result


def _components(loader: Any) -> list[Any]:
    """Returns the loader, its samplers and its dataset, each once."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    components = (
        loader,
        getattr(loader, "sampler", None),
        batch_sampler,
        getattr(batch_sampler, "sampler", None),
        getattr(loader, "dataset", None),
    )
    unique = {id(component): component for component in components}
    return list(unique.values())


def _generators(loader: Any) -> list[torch.Generator]:
    generators = [getattr(component, "generator", None) for component in _components(loader)]
    return [generator for generator in generators if isinstance(generator, torch.Generator)]


def _random_state(loader: Any) -> dict[str, Any]:
    """Returns the state of the global generators and of the loader's own."""
    state = get_random_state()
    state["generators"] = [generator.get_state() for generator in _generators(loader)]
    return state


def _dataset_size(loader: Any) -> int | None:
    dataset = getattr(loader, "dataset", loader)
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        return None
    return len(dataset)


def set_epoch(loader: Any, number: int) -> None:
    """Calls `set_epoch` on the loader, its samplers and its dataset, to reshuffle each pass."""
    for component in _components(loader):
        method = getattr(component, "set_epoch", None)
        if callable(method):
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
