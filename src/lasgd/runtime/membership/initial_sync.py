"""Checks at startup that all ranks have the same settings and model structure, and broadcasts the initial weights."""

from __future__ import annotations

import itertools
import json
from collections.abc import Container, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.core.flat_layout import FlatLayout, check_not_expanded, describe_tensor, local_tensor, memory_key
from lasgd.errors import ConfigurationError
from lasgd.rendezvous.group import RankGroup
from lasgd.runtime.membership.broadcast import wait_broadcast

ModelSignature = list[tuple[str, list[int], str]]
"""Name, shape and dtype of each tensor of a model."""


def wait_initial_sync(
    group: RankGroup,
    settings: Mapping[str, Any],
    batch_size: int,
    model: nn.Module,
    layout: FlatLayout,
    timeout_s: float,
) -> dict[int, int]:
    """Compares settings and models, gives every rank rank 0's tensors, and returns each rank's `batch_size`.

    Raises the same ConfigurationError on all ranks if they disagree, and PeerError if one is missing.
    """
    state = _unique_state(model, layout.local)
    others = [describe_tensor(name, tensor) for name, tensor in _named_not_averaged(model, layout).items()]

    def synchronize() -> dict[int, int]:
        payloads = group.wait_exchange("settings", _encode([settings, batch_size]), timeout_s)
        all_settings, batch_sizes = zip(*map(json.loads, payloads), strict=True)
        _check_equal_settings(group, all_settings)
        _wait_equal_models(group, layout.describe(), others, timeout_s)
        wait_broadcast(group, state.values(), timeout_s)
        return dict(zip(group.members, batch_sizes, strict=True))

    return group.wait_retrying(synchronize, timeout_s)


def not_averaged(model: nn.Module, layout: FlatLayout) -> list[Tensor]:
    """Returns the model tensors that are not averaged: frozen parameters, and integer or infinite buffers."""
    return list(_named_not_averaged(model, layout).values())


def _named_not_averaged(model: nn.Module, layout: FlatLayout) -> dict[str, Tensor]:
    averaged = {memory_key(slot.tensor()) for slot in layout.slots}
    return {
        name: tensor
        for name, tensor in _unique_state(model, layout.local).items()
        if memory_key(tensor) not in averaged
    }


def check_writable(model: nn.Module) -> None:
    """Raises ConfigurationError if a model tensor has overlapping memory, as after `expand`."""
    for name, tensor in _unique_state(model).items():
        check_not_expanded(name, tensor)


def _unique_state(model: nn.Module, local: Container[str] = ()) -> dict[str, Tensor]:
    """Returns the model's parameters and persistent buffers by name, tied ones once, and without the `local` ones."""
    state: dict[Hashable, tuple[str, Tensor]] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and name not in local:
            state.setdefault(memory_key(tensor), (name, local_tensor(tensor)))
    return dict(state.values())


def _check_equal_settings(group: RankGroup, all_settings: Sequence[Mapping[str, Any]]) -> None:
    for rank, actual in zip(group.members, all_settings, strict=True):
        # Compare algorithm_settings last, because they may be derived from another setting that differs.
        for key in sorted(all_settings[0].keys() | actual.keys(), key=lambda key: (key == "algorithm_settings", key)):
            first = all_settings[0].get(key)
            if actual.get(key) != first:
                raise ConfigurationError(
                    f"ranks disagree on {key}: rank {group.members[0]} has {first!r}, rank {rank} has "
                    f"{actual.get(key)!r}. Start all ranks with the same settings"
                )


def _wait_equal_models(group: RankGroup, averaged: ModelSignature, others: ModelSignature, timeout_s: float) -> None:
    models = [json.loads(payload) for payload in group.wait_exchange("model", _encode([averaged, others]), timeout_s)]
    first, (first_averaged, first_others) = group.members[0], models[0]
    for rank, (averaged, others) in zip(group.members, models, strict=True):
        if (averaged, others) == (first_averaged, first_others):
            continue
        if mismatched := [t for t in first_averaged if t in others] + [t for t in averaged if t in first_others]:
            raise ConfigurationError(
                f"{mismatched[0][0]!r} is averaged on one of the ranks {first} and {rank}, but not on the other, where "
                "it is frozen or holds infinity. All replicas need the same model"
            )
        reference, model = first_averaged + first_others, averaged + others
        counts = [sum(torch.Size(shape).numel() for _, shape, _ in tensors) for tensors in (reference, model)]
        expected, actual = next(pair for pair in itertools.zip_longest(reference, model) if pair[0] != pair[1])
        raise ConfigurationError(
            f"ranks disagree on the model: rank {first} has {counts[0]:,} elements, rank {rank} has "
            f"{counts[1]:,}. First difference: {_format_tensor(expected)} on rank {first}, {_format_tensor(actual)} on "
            f"rank {rank}. All replicas need the same model"
        )


def _encode(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, default=str).encode()


def _format_tensor(described: Sequence[Any] | None) -> str:
    if described is None:
        return "nothing more"
    name, shape, dtype = described
    return f"{name!r} {dtype} {tuple(shape)}"
