"""Checks at startup that all ranks have the same settings and model structure, and gives them the same weights.

If the ranks agree already, this takes a single exchange of digests. Details and weights travel only
after a mismatch.
"""

from __future__ import annotations

import itertools
import json
import logging
import math
import zlib
from collections.abc import Container, Hashable, Mapping, Sequence
from typing import Annotated, Any

from msgspec import Meta
from torch import Tensor, nn

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Count, Label, PositiveCount, decode, decompress
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import (
    FlatLayout,
    TensorCategory,
    check_not_expanded,
    describe_tensor,
    local_tensor,
    memory_key,
)
from lasgd.library.runtime.membership.broadcast import Pieces, digest, wait_copied
from lasgd.library.runtime.membership.frozen_weights import wait_frozen_weights

# name, shape and dtype
_Tensors = list[tuple[str, Annotated[tuple[Count, ...], Meta(max_length=64)], Label]]
# batch size, settings, averaged and other tensors
_Details = tuple[PositiveCount, dict[str, Any], _Tensors, _Tensors]
# the batch size, and digests of the rest
_Summary = tuple[Label, PositiveCount, Label | None, Label | None]


def wait_initial_sync(
    group: RankGroup,
    settings: Mapping[str, Any],
    batch_size: int,
    model: nn.Module,
    layout: FlatLayout,
    timeout_s: float,
    has_checkpoint: bool = False,
) -> tuple[dict[int, int], bool]:
    """Compares settings and models, and gives every rank the lowest rank's tensors, or a joining rank the frozen ones.

    Returns each rank's `batch_size`, and whether any rank `has_checkpoint`. In that case no tensors
    are sent, and the caller must load the checkpoint. Raises the same ConfigurationError on all
    ranks if they disagree, and PeerError if one is missing.
    """
    others = _named_not_averaged(model, layout)
    shared = [
        settings,
        layout.describe(),
        [describe_tensor(name, tensor) for name, tensor in others.items()],
    ]
    details = zlib.compress(_encode([batch_size, *shared]))
    pieces = Pieces(unique_state(model, layout.local).values())
    target = None  # the digest of the weights that an earlier attempt has begun to send

    def wait_compared() -> dict[int, int]:
        return compare_details(group, group.wait_exchange("settings", details, timeout_s))

    def synchronize() -> tuple[dict[int, int], bool]:
        nonlocal target
        if group.is_joining:
            batch_sizes = wait_compared()
            wait_frozen_weights(group, sent_to_joining_ranks(model, layout), timeout_s)
            return batch_sizes, False
        group.rendezvous.share_startup_value("settings", details)
        summary = None if has_checkpoint else pieces.summary if group.world_size > 1 else ""
        own_row = [digest(_encode(shared)).hex(), batch_size, summary, target]
        rows = group.wait_gather("start", own_row, timeout_s, schema=_Summary)
        shared_digests, batch_sizes, summaries, targets = zip(*rows, strict=True)
        if len(set(shared_digests)) > 1:
            wait_compared()
        if None not in summaries:
            source = next((index for index, each in enumerate(summaries) if each in targets), 0)
            if any(targets) and summaries[source] not in targets:
                logging.getLogger("lasgd").warning(
                    f"rank {group.rank}: the only rank with the initial weights was lost while "
                    f"sending them. The run starts from the part that rank {group.members[0]} has "
                    "received, and its own values for the rest"
                )
            if len(set(summaries)) > 1:
                target = summaries[source]
                wait_copied(group, pieces, group.members[source], "the initial weights", timeout_s)
        return dict(zip(group.members, batch_sizes, strict=True)), None in summaries

    return group.wait_retrying(synchronize, timeout_s)


def compare_details(group: RankGroup, payloads: Sequence[bytes]) -> dict[int, int]:
    """Returns each member's batch size.

    Raises ConfigurationError if the settings or models in `payloads` differ.
    """
    rows = []
    for rank, payload in zip(group.members, payloads, strict=True):
        content = decompress(payload, f"rank {rank}", "its settings")
        rows.append(decode(content, f"rank {rank}", "its settings", schema=_Details))
    batch_sizes, all_settings, *models = zip(*rows, strict=True)
    _check_equal_settings(group, all_settings)
    _check_equal_models(group, list(zip(*models, strict=True)))
    return dict(zip(group.members, batch_sizes, strict=True))


def sent_to_joining_ranks(model: nn.Module, layout: FlatLayout) -> list[Tensor]:
    """Returns the frozen parameters and all buffers, because the mean lacks even averaged ones that were resized."""
    parameters = {
        memory_key(slot.tensor())
        for slot in layout.slots
        if slot.section is not TensorCategory.BUFFER
    }
    return [
        tensor
        for tensor in unique_state(model, layout.local).values()
        if memory_key(tensor) not in parameters
    ]


def _named_not_averaged(model: nn.Module, layout: FlatLayout) -> dict[str, Tensor]:
    averaged = {memory_key(slot.tensor()) for slot in layout.slots}
    return {
        name: tensor
        for name, tensor in unique_state(model, layout.local).items()
        if memory_key(tensor) not in averaged
    }


def check_writable(model: nn.Module) -> None:
    """Raises ConfigurationError if a model tensor has overlapping memory, as after `expand`."""
    for name, tensor in unique_state(model).items():
        check_not_expanded(name, tensor)


def unique_state(model: nn.Module, local: Container[str] = ()) -> dict[str, Tensor]:
    """Returns the model's parameters and persistent buffers by name, tied ones once, and without the `local` ones."""
    state: dict[Hashable, tuple[str, Tensor]] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and name not in local:
            state.setdefault(memory_key(tensor), (name, local_tensor(tensor)))
    return dict(state.values())


def _check_equal_settings(group: RankGroup, all_settings: Sequence[Mapping[str, Any]]) -> None:
    for rank, actual in zip(group.members, all_settings, strict=True):
        # Compare algorithm_settings last, because they may be derived from another setting that
        # differs.
        for key in sorted(
            all_settings[0].keys() | actual.keys(),
            key=lambda key: (key == "algorithm_settings", key),
        ):
            first = all_settings[0].get(key)
            if actual.get(key) != first:
                hint = (
                    ", and pass `run` to `attach` on all of them or on none"
                    if key.startswith("checkpoint")
                    else ""
                )
                raise ConfigurationError(
                    f"ranks disagree on {key}: rank {group.members[0]} has {first!r}, rank {rank} "
                    f"has {actual.get(key)!r}. Start all ranks with the same settings{hint}"
                )


def _check_equal_models(group: RankGroup, models: Sequence[Any]) -> None:
    first, (first_averaged, first_others) = group.members[0], models[0]
    for rank, (averaged, others) in zip(group.members, models, strict=True):
        if (averaged, others) == (first_averaged, first_others):
            continue
        if mismatched := sorted({*first_averaged} & {*others} | {*averaged} & {*first_others}):
            raise ConfigurationError(
                f"{mismatched[0][0]!r} is averaged on one of the ranks {first} and {rank}, but not "
                "on the other, where it is frozen or holds infinity. All replicas need the same "
                "model"
            )
        reference = first_averaged + first_others
        model = averaged + others
        counts = [
            sum(math.prod(shape) for _, shape, _ in tensors) for tensors in (reference, model)
        ]
        expected, actual = next(
            pair for pair in itertools.zip_longest(reference, model) if pair[0] != pair[1]
        )
        raise ConfigurationError(
            f"ranks disagree on the model: rank {first} has {counts[0]:,} elements, rank {rank} "
            f"has {counts[1]:,}. First difference: {_format_tensor(expected)} on rank {first}, "
            f"{_format_tensor(actual)} on rank {rank}. All replicas need the same model"
        )


def _encode(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, default=str).encode()


def _format_tensor(described: Sequence[Any] | None) -> str:
    if described is None:
        return "nothing more"
    name, shape, dtype = described
    return f"{name!r} {dtype} {tuple(shape)}"
