"""Checks at startup that all ranks have the same settings and model, and equalizes the weights."""

from __future__ import annotations

import itertools
import json
import logging
import math
import zlib
from collections.abc import Callable, Container, Hashable, Mapping, Sequence
from typing import Annotated, Any, NamedTuple

from msgspec import Meta
from torch import Tensor, nn

from lasgd.averaging.tensors.flat_layout import (
    FlatLayout,
    Section,
    TensorSlot,
    check_not_expanded,
    describe_tensor,
    memory_key,
)
from lasgd.elastic.membership.frozen_weights import wait_frozen_weights
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count, Label, PositiveCount, decode, decompress
from lasgd.network.rendezvous.broadcast import wait_broadcast
from lasgd.network.rendezvous.group import RankGroup

# name, shape and dtype
_Tensors = list[tuple[str, Annotated[tuple[Count, ...], Meta(max_length=64)], Label]]
# `_Details` travels as a plain list, which is validated against this schema.
_DetailsRow = tuple[PositiveCount, dict[str, Any], _Tensors, _Tensors]


class _Details(NamedTuple):
    """The full description of a rank. All fields but the batch size must be equal on all ranks."""

    batch_size: int
    settings: dict[str, Any]
    averaged: _Tensors
    not_averaged: _Tensors


def wait_initial_sync(
    group: RankGroup,
    settings: Mapping[str, Any],
    batch_size: int,
    model: nn.Module,
    layout: FlatLayout,
    timeout_s: float,
    has_checkpoint: bool,
    wait_checkpoint: Callable[[], None],
    repeat_previous: Callable[[], object],
) -> dict[int, int]:
    """Compares settings and models, and gives every rank the lowest rank's tensors.

    A joining rank gets only the tensors that are not averaged.

    If any rank `has_checkpoint`, all ranks call `wait_checkpoint` instead of receiving tensors.
    `repeat_previous` repeats the collective that precedes this function. If a rank is lost, that
    collective may have failed on only some members, which then retry it.

    Returns each rank's `batch_size`. Raises the same ConfigurationError on all ranks if they
    disagree, and PeerError if a rank is missing.
    """
    others = _state_without(model, layout, layout.slots)
    not_averaged = [describe_tensor(name, tensor) for name, tensor in others.items()]
    details = zlib.compress(_encode([batch_size, settings, layout.describe(), not_averaged]))
    tensors = unique_state(model, layout.local).values()
    sources = []  # of all attempts to send the weights
    is_retry = False

    def synchronize() -> dict[int, int]:
        nonlocal has_checkpoint, is_retry
        if is_retry and not group.is_joining:
            repeat_previous()
        is_retry = True
        batch_sizes = compare_details(group, group.wait_exchange("settings", details, timeout_s))
        # Each attempt checks this, because the members may have begun training since the last try.
        if group.is_joining:
            wait_frozen_weights(group, sent_to_joining_ranks(model, layout), timeout_s)
            return batch_sizes
        # The flag outlives the attempt, so that the run does not start anew if the rank with the
        # checkpoint is lost.
        has_checkpoint = any(group.wait_gather("start", has_checkpoint, timeout_s, schema=bool))
        if has_checkpoint:
            wait_checkpoint()
            return batch_sizes
        sources.append(group.members[0])
        wait_broadcast(group, tensors, timeout_s, what="the initial weights")
        if len(set(sources)) > 1:
            logging.getLogger("lasgd").warning(
                f"rank {group.rank}: rank {sources[0]} was lost while it sent the initial weights. "
                f"The run starts from the part that rank {sources[-1]} has received, and its own "
                "values for the rest. Start it again if only the lost rank had loaded weights"
            )
        return batch_sizes

    return group.wait_retrying(synchronize, timeout_s)


def compare_details(group: RankGroup, payloads: Sequence[bytes]) -> dict[int, int]:
    """Returns each member's batch size.

    Raises ConfigurationError if the settings or models in `payloads` differ.
    """
    rows = []
    for rank, payload in zip(group.members, payloads, strict=True):
        content = decompress(payload, f"rank {rank}", "its settings")
        row = decode(content, f"rank {rank}", "its settings", schema=_DetailsRow)
        rows.append(_Details(*row))
    by_rank = dict(zip(group.members, rows, strict=True))
    for rank, details in by_rank.items():
        _check_equal_settings(group.members[0], rows[0].settings, rank, details.settings)
    for rank, details in by_rank.items():
        _check_equal_models(group.members[0], rows[0], rank, details)
    return {rank: details.batch_size for rank, details in by_rank.items()}


def sent_to_joining_ranks(model: nn.Module, layout: FlatLayout) -> list[Tensor]:
    """Returns the frozen parameters and all buffers, which a rank receives before it joins."""
    # Averaged buffers are included, because the mean lacks those that have been resized.
    slots = [slot for slot in layout.slots if slot.section is not Section.BUFFER]
    return list(_state_without(model, layout, slots).values())


def _state_without(
    model: nn.Module, layout: FlatLayout, slots: Sequence[TensorSlot]
) -> dict[str, Tensor]:
    """Returns the model's tensors by name, except the local ones and those of `slots`."""
    excluded = {memory_key(slot.tensor()) for slot in slots}
    state = unique_state(model, layout.local)
    return {name: tensor for name, tensor in state.items() if memory_key(tensor) not in excluded}


def check_writable(model: nn.Module) -> None:
    """Raises ConfigurationError if a model tensor has overlapping memory, as after `expand`."""
    for name, tensor in unique_state(model).items():
        check_not_expanded(name, tensor)


def unique_state(model: nn.Module, local: Container[str] = ()) -> dict[str, Tensor]:
    """Returns the parameters and persistent buffers that are not `local`, without duplicates."""
    state: dict[Hashable, tuple[str, Tensor]] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and name not in local:
            state.setdefault(memory_key(tensor), (name, tensor))
    return dict(state.values())


def _check_equal_settings(
    first_rank: int, expected: Mapping[str, Any], rank: int, actual: Mapping[str, Any]
) -> None:
    for key in sorted(expected.keys() | actual.keys()):
        if actual.get(key) == expected.get(key):
            continue
        remedy = "Start all ranks with the same settings"
        if key == "run":
            remedy += ", and pass `run` to `attach` on all of them or on none"
        raise ConfigurationError(
            f"ranks disagree on {key}: rank {first_rank} has {expected.get(key)!r}, rank {rank} "
            f"has {actual.get(key)!r}. {remedy}"
        )


def _check_equal_models(first_rank: int, first: _Details, rank: int, other: _Details) -> None:
    if first.averaged == other.averaged and first.not_averaged == other.not_averaged:
        return

    averaged_on_first = set(first.averaged) & set(other.not_averaged)
    averaged_on_other = set(other.averaged) & set(first.not_averaged)
    if averaged_on_first or averaged_on_other:
        name, _, _ = min(averaged_on_first | averaged_on_other)
        raise ConfigurationError(
            f"{name!r} is averaged on one of the ranks {first_rank} and {rank}, but not on the "
            "other, where it is frozen or holds infinity. All replicas need the same model"
        )

    first_tensors = first.averaged + first.not_averaged
    other_tensors = other.averaged + other.not_averaged
    pairs = itertools.zip_longest(first_tensors, other_tensors)
    expected, actual = next(pair for pair in pairs if pair[0] != pair[1])
    raise ConfigurationError(
        f"ranks disagree on the model: rank {first_rank} has {_elements(first_tensors):,} "
        f"elements, rank {rank} has {_elements(other_tensors):,}. First difference: "
        f"{_format_tensor(expected)} on rank {first_rank}, {_format_tensor(actual)} on rank "
        f"{rank}. All replicas need the same model"
    )


def _elements(tensors: _Tensors) -> int:
    return sum(math.prod(shape) for _, shape, _ in tensors)


def _encode(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, default=str).encode()


def _format_tensor(described: Sequence[Any] | None) -> str:
    if described is None:
        return "nothing more"
    name, shape, dtype = described
    return f"{name!r} {dtype} {tuple(shape)}"
