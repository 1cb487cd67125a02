"""Validates the shards of a checkpoint, and converts them for a different number of ranks.

A shard is a dict of one rank's state dicts: `model`, `averaging`, usually `optimizer`, and possibly
others.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.core.flat_layout import FlatLayout, FlatTensorEntry, TensorCategory, real_view
from lasgd.library.core.ranges import union
from lasgd.library.runtime.data.local_loader import estimate_states

MAX_ROUNDS_APART = 20
"""Shards of one checkpoint are saved at most this many rounds apart, or three steps of the slowest
rank if longer."""

MAX_RELATIVE_DISTANCE = 100.0
"""A saved replica is treated as corrupt if |replica - latest mean| / |latest mean| exceeds this
value."""

RUN_COUNTERS = ("agreed_samples", "elapsed_s", "round", "checkpoint", "evaluation", "epochs_done")
"""Entries of the averaging state for which all ranks resume with the maximum over the shards."""


def check_saved_together(states: Sequence[Mapping[str, Any]]) -> None:
    """Raises ConfigurationError if the ranks' averaging states were saved at different points of the run."""
    if not _were_saved_together(states):
        moments = ", ".join(
            f"rank {state['rank']} after {state['agreed_samples']:,}" for state in states
        )
        raise ConfigurationError(
            f"the ranks' shards of this checkpoint were saved at different moments: {moments} "
            "samples of all ranks. Load shards that belong together. Save them after each of "
            "averaging.epochs(...), or when averaging.checkpoint_due has changed, and put its "
            "number into the file's name"
        )


def _were_saved_together(states: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether all shards were saved after the same epoch, for the same checkpoint, or within a few rounds."""
    epochs, checkpoints = (
        {state[key] for state in states} for key in ("epochs_done", "checkpoint")
    )
    rounds = [state["round"] for state in states]
    is_one_checkpoint = any(checkpoints) and len(checkpoints) == 1
    # at the end of a run, a slow rank may be an epoch behind
    if is_one_checkpoint and len(set(rounds)) == 1:
        return True
    if any(epochs) and not any(state["is_within_epoch"] for state in states):
        return len(epochs) == 1
    if is_one_checkpoint:
        return True
    rounds_per_step = max(state["round"] / max(1, state["local_steps"]) for state in states)
    return max(rounds) - min(rounds) <= max(MAX_ROUNDS_APART, 3 * rounds_per_step)


def merge_positions(positions: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the position in a shared dataset at which all samples that any rank has trained on are done."""
    known = [position for position in positions if "trained" in position]
    return (
        {**known[0], "trained": union(each for position in known for each in position["trained"])}
        if known
        else {}
    )


def is_healthy(shard: Mapping[str, Any], averaged: Container[str] | None = None) -> bool:
    """Returns whether a checkpoint shard is free of NaN and Inf, and its rank was not recovering from divergence.

    If given, only the model tensors named in `averaged` count, because a constant mask may contain
    Inf. This reads every tensor, so do not call it on the training thread.
    """
    averaging = dict(shard.get("averaging") or {})
    averaging.pop("loaders", None)
    if not _has_mean(averaging.get("latest_mean")):
        averaging.pop("latest_mean", None)
    model = [
        value
        for name, value in shard.get("model", {}).items()
        if averaged is None or name in averaged
    ]
    training_state = (model, shard.get("optimizer"), averaging)
    return not averaging.get("is_recovering") and all(map(_is_finite, training_state))


def is_outlier(replica: Tensor, latest_mean: Tensor | None, layout: FlatLayout) -> bool:
    """Returns whether the flat weights `replica` (D,) are so far from the latest mean (D,) that they must be corrupt.

    In normal training, the distance is a small fraction of the mean's norm. Returns False if there
    is no mean yet.
    """
    if latest_mean is None or not _has_mean(latest_mean):
        return False
    end = next(
        (slot.begin for slot in layout.slots if slot.section is TensorCategory.BUFFER), layout.size
    )
    mean = latest_mean[:end].cpu()  # the latest mean is undefined for buffers
    return bool((replica[:end] - mean).norm() > MAX_RELATIVE_DISTANCE * mean.norm() > 0)


def _has_mean(latest_mean: Tensor | None) -> bool:
    """Returns whether a saved latest mean is valid.

    It is all NaN until the whole model has been averaged once.
    """
    return latest_mean is not None and not bool(latest_mean.isnan().all())


def _is_finite(state: Any) -> bool:
    if isinstance(state, Tensor):
        if not (state.is_floating_point() or state.is_complex()):
            return True
        # A sum is much faster and is finite only if all elements are, but it can overflow.
        return bool(state.sum().isfinite()) or bool(state.isfinite().all())
    if isinstance(state, Mapping):
        return all(_is_finite(value) for value in state.values())
    if isinstance(state, list | tuple):
        return all(_is_finite(value) for value in state)
    return True


@torch.no_grad()
def reshard(
    saved: Iterable[Mapping[str, Any]],
    rank: int,
    world_size: int,
    model: nn.Module,
    layout: FlatLayout,
) -> dict[str, Any]:
    """Returns the checkpoint shard for `rank` of `world_size`, given the shards of n ranks in rank order.

    If n equals `world_size`, this is the rank's own shard. Otherwise its entries are:

        model        the mean of weights plus unapplied corrections over healthy shards, including local steps
                     since the last average
        averaging    the newest latest mean and run progress, and the samples and local steps of the saved ranks that
                     equal `rank` modulo `world_size`, so that the totals are preserved
        all others   those of the saved rank `rank % n`, or of another rank if that one was unhealthy

    Holds two shards in memory at a time and modifies none. Raises ConfigurationError if shards are
    missing, come from different checkpoints, do not fit the model, or are all unhealthy.
    """
    counters: list[Mapping[str, Any]] = []
    template: Mapping[str, Any] | None = None
    mean = torch.zeros((), dtype=layout.dtype)
    latest = None
    num_healthy = 0
    for number, shard in enumerate(saved):
        averaging = _validate_shard(shard, number, layout)
        if averaging["world_size"] == world_size:
            if number == rank:
                return dict(shard)
            continue
        counters.append(
            {name: value for name, value in averaging.items() if not isinstance(value, Tensor)}
        )
        # there is nothing to average
        if averaging["world_size"] == 1 and is_healthy(shard, layout.names(model)):
            return {
                **shard,
                "averaging": {**averaging, **_reshard_counters(counters, rank, world_size)},
            }
        replica = _flatten(shard["model"], model, layout).add_(
            averaging.get("residual", torch.zeros(())).cpu()
        )
        if not is_healthy(shard, layout.names(model)) or is_outlier(
            replica, averaging.get("latest_mean"), layout
        ):
            continue
        num_healthy += 1
        # a running mean is exact if all replicas are equal
        mean = replica.sub_(mean).div_(num_healthy).add_(mean)
        if template is None or number == rank % averaging["world_size"]:
            template = shard
        shard_mean = averaging.get("latest_mean")
        if _has_mean(shard_mean) and (latest is None or averaging["round"] > latest[0]):
            latest = averaging["round"], shard_mean
    saved_world_size = counters[0]["world_size"] if counters else 0
    if not counters or len(counters) != saved_world_size:
        raise ConfigurationError(
            f"got the shards of {format_count(len(counters), 'rank')}, and the run had "
            f"{saved_world_size or 'a different number'}. Give those of all ranks, in the order of "
            "their ranks"
        )
    check_saved_together(counters)
    if template is None:
        raise ConfigurationError(
            "every rank held NaN or Inf when these shards were saved. Use an older checkpoint"
        )
    values = _unflatten(mean, template["model"], model, layout)
    averaging = {
        **template["averaging"],
        **_reshard_counters(counters, rank, world_size),
        "is_recovering": False,
        # the rounding error of low-precision weights
        "residual": mean - _flatten(values, model, layout),
        "latest_mean": mean if latest is None else latest[1],
    }
    return {**template, "model": values, "averaging": averaging}


def _reshard_counters(
    saved: Sequence[Mapping[str, Any]], rank: int, world_size: int
) -> dict[str, Any]:
    """Returns the progress and the data position of `rank`, given the averaging states of all saved ranks."""
    return {
        **{name: max(state[name] for state in saved) for name in RUN_COUNTERS},
        **{
            name: sum(state[name] for state in saved[rank::world_size])
            for name in ("samples", "local_steps")
        },
        "position": merge_positions([state["position"] for state in saved]),
        "loaders": estimate_states(
            [state["loaders"] for state in saved], saved[0]["loader_ranks"] / world_size
        ),
        "rank": rank,
        "world_size": world_size,
    }


def _validate_shard(shard: Mapping[str, Any], number: int, layout: FlatLayout) -> Mapping[str, Any]:
    averaging = shard.get("averaging")
    if not isinstance(averaging, Mapping) or not isinstance(shard.get("model"), Mapping):
        raise ConfigurationError(
            "a shard should be a dict in which 'model' and 'averaging' are the state dicts of the "
            "model and of what lasgd.attach returned"
        )
    if averaging["rank"] != number:
        raise ConfigurationError(
            f"shard {number} is that of rank {averaging['rank']}. Give those of all ranks, in the "
            "order of their ranks"
        )
    if averaging["layout"] != layout.digest():
        raise ConfigurationError(f"the shard of rank {number} belongs to another model")
    return averaging


def _flatten(state: Mapping[str, Tensor], model: nn.Module, layout: FlatLayout) -> Tensor:
    """Returns the averaged tensors of a model's state dict as one flat CPU vector (D,)."""
    vector = torch.zeros(layout.size, dtype=layout.dtype)
    for name, slot in _averaged_slots(state, model, layout).items():
        vector[slot.begin : slot.end].view(slot.shape).copy_(real_view(state[name]))
    return vector


def _averaged_slots(
    state: Mapping[str, Any], model: nn.Module, layout: FlatLayout
) -> dict[str, FlatTensorEntry]:
    """Returns the places of a saved model's averaged tensors, without the buffers that training has resized."""
    return {
        name: slot
        for name, slot in layout.names(model).items()
        if slot.section is not TensorCategory.BUFFER or state[name].shape == slot.shape
    }


def _unflatten(
    vector: Tensor, template: Mapping[str, Any], model: nn.Module, layout: FlatLayout
) -> dict[str, Any]:
    """Returns a copy of the state dict `template` whose averaged tensors come from the flat `vector` (D,)."""
    state = dict(template)
    for name, slot in _averaged_slots(template, model, layout).items():
        state[name] = slot.view_in(vector).to(template[name].dtype, copy=True)
    return state
