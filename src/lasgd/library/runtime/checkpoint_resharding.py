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
from lasgd.library.core.flat_layout import FlatLayout, Section, TensorSlot, real_view
from lasgd.library.core.ranges import union

MAX_ROUNDS_APART = 20
MAX_STEPS_APART = 3
"""Shards of one checkpoint are saved at most this many rounds apart, or this many steps of the
slowest rank if that is longer."""

MAX_RELATIVE_DISTANCE = 100.0
"""A saved replica is treated as corrupt if |replica - latest mean| / |latest mean| exceeds this
value."""

RUN_COUNTERS = ("agreed_samples", "elapsed_s", "round", "checkpoint", "evaluation", "epochs_done")
"""Entries of the averaging state for which all ranks resume with the maximum over the shards."""


def check_saved_together(states: Sequence[Mapping[str, Any]]) -> None:
    """Raises ConfigurationError if the ranks' averaging states are not from the same moment."""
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
    """Returns whether the shards are from one checkpoint, one epoch, or within a few rounds."""
    epochs = {state["epochs_done"] for state in states}
    checkpoints = {state["checkpoint"] for state in states}
    rounds = {state["round"] for state in states}
    is_one_checkpoint = any(checkpoints) and len(checkpoints) == 1

    # This comes before the test of the epochs, because a slow rank may end a run an epoch behind.
    if is_one_checkpoint and len(rounds) == 1:
        return True
    are_between_epochs = any(epochs) and not any(state["is_within_epoch"] for state in states)
    if are_between_epochs:
        return len(epochs) == 1
    if is_one_checkpoint:
        return True
    # The script has chosen the moment by a rule of its own, and a rank can only save between steps.
    rounds_per_step = max(state["round"] / max(1, state["local_steps"]) for state in states)
    return max(rounds) - min(rounds) <= max(MAX_ROUNDS_APART, MAX_STEPS_APART * rounds_per_step)


def merge_positions(positions: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns a position in a shared dataset that has the trained samples of all `positions`."""
    known = [position for position in positions if "trained" in position]
    if not known:
        return {}
    trained = []
    for position in known:
        trained += position["trained"]
    return {**known[0], "trained": union(trained)}


def is_healthy(shard: Mapping[str, Any], averaged: Container[str] | None = None) -> bool:
    """Returns whether a shard is free of NaN and Inf, and its rank was not recovering.

    If given, only the model tensors named in `averaged` count, because a constant mask may contain
    Inf. This reads every tensor, so do not call it on the training thread.
    """
    averaging = dict(shard.get("averaging") or {})
    if averaging.get("is_recovering"):
        return False
    # A mean that does not exist yet says nothing about training.
    if not _has_mean(averaging.get("latest_mean")):
        averaging.pop("latest_mean", None)
    model = shard.get("model", {})
    if averaged is not None:
        model = {name: value for name, value in model.items() if name in averaged}
    return _is_finite([model, shard.get("optimizer"), averaging])


def is_outlier(replica: Tensor, latest_mean: Tensor | None, layout: FlatLayout) -> bool:
    """Returns whether the weights `replica` (D,) are implausibly far from the latest mean (D,).

    In normal training, the distance is a small fraction of the mean's norm. Returns False if there
    is no mean yet.
    """
    if latest_mean is None or not _has_mean(latest_mean):
        return False
    end = _parameter_end(layout)  # the latest mean is undefined for buffers
    mean = latest_mean[:end].cpu()
    distance = (replica[:end] - mean).norm()
    limit = MAX_RELATIVE_DISTANCE * mean.norm()
    return bool(distance > limit > 0)


def _parameter_end(layout: FlatLayout) -> int:
    buffer_begins = (slot.begin for slot in layout.slots if slot.section is Section.BUFFER)
    return next(buffer_begins, layout.size)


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
    """Returns the shard for `rank` of `world_size`, given the shards of n ranks in rank order.

    If n equals `world_size`, this is the rank's own shard. Otherwise its entries are:

        model        the mean of the weights plus unapplied corrections over the healthy shards,
                     which includes the local steps since the last average
        averaging    the newest latest mean and run progress, and the samples and local steps of the
                     saved ranks that equal `rank` modulo `world_size`, which preserves the totals
        all others   those of the saved rank `rank % n`, or of another one if that was unhealthy

    Holds two shards in memory at a time and modifies none. Raises ConfigurationError if shards are
    missing, come from different checkpoints, do not fit the model, or are all unhealthy.
    """
    counters: list[Mapping[str, Any]] = []  # the averaging states without their tensors
    average = _ShardAverage(model, layout)
    template: Mapping[str, Any] | None = None  # provides all that is not averaged
    for number, shard in enumerate(saved):
        averaging = _validate_shard(shard, number, layout)
        saved_world_size = averaging["world_size"]
        if saved_world_size == world_size:
            if number == rank:
                return dict(shard)
            continue

        counters.append(_without_tensors(averaging))
        if saved_world_size == 1 and is_healthy(shard, layout.names(model)):
            # There is nothing to average.
            progress = _reshard_counters(counters, rank, world_size)
            return {**shard, "averaging": {**averaging, **progress}}
        if not average.add_if_healthy(shard):
            continue
        if template is None or number == rank % saved_world_size:
            template = shard

    _check_complete(counters)
    check_saved_together(counters)
    if template is None:
        raise ConfigurationError(
            "every rank held NaN or Inf when these shards were saved. Use an older checkpoint"
        )
    weights = _unflatten(average.mean, template["model"], model, layout)
    # The residual keeps what low-precision parameters have lost by rounding.
    residual = average.mean - _flatten(weights, model, layout)
    residual[_parameter_end(layout) :] = 0.0
    averaging = {
        **template["averaging"],
        **_reshard_counters(counters, rank, world_size),
        "is_recovering": False,
        "written": _written_names(counters, template["averaging"], layout),
        "residual": residual,
        "latest_mean": average.latest_mean,
    }
    return {**template, "model": weights, "averaging": averaging}


class _ShardAverage:
    """Averages the replicas of a checkpoint one at a time, so that they need not fit in memory."""

    def __init__(self, model: nn.Module, layout: FlatLayout):
        self.mean = torch.zeros((), dtype=layout.dtype)
        """The mean of the replicas that have been added, (D,)."""
        self._model = model
        self._layout = layout
        self._count = 0
        self._newest_mean: Tensor | None = None
        self._newest_round = -1

    @property
    def latest_mean(self) -> Tensor:
        """The newest result of a round that any shard has saved, or else `mean`."""
        if self._newest_mean is None:
            return self.mean
        return self._newest_mean

    def add_if_healthy(self, shard: Mapping[str, Any]) -> bool:
        """Adds a shard unless its replica has diverged or is corrupt. Returns whether it did."""
        averaging = shard["averaging"]
        saved_mean = averaging.get("latest_mean")
        replica = _flatten(shard["model"], self._model, self._layout)
        replica.add_(averaging.get("residual", torch.zeros(())).cpu())
        if not is_healthy(shard, self._layout.names(self._model)):
            return False
        if is_outlier(replica, saved_mean, self._layout):
            return False

        # Unlike a sum divided at the end, a running mean is exact if all replicas are equal.
        self._count += 1
        self.mean = replica.sub_(self.mean).div_(self._count).add_(self.mean)
        if _has_mean(saved_mean) and averaging["round"] > self._newest_round:
            self._newest_round = averaging["round"]
            self._newest_mean = saved_mean
        return True


def _written_names(
    states: Sequence[Mapping[str, Any]], template: Mapping[str, Any], layout: FlatLayout
) -> list[str]:
    """Returns the pending writes of `template`, and those of any shard to the mean's parameters."""
    parameters = {slot.name for slot in layout.slots if slot.section is not Section.BUFFER}
    names = set(template.get("written", ()))
    for state in states:
        names |= parameters.intersection(state.get("written", ()))
    return sorted(names)


def _without_tensors(state: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in state.items() if not isinstance(value, Tensor)}


def _check_complete(states: Sequence[Mapping[str, Any]]) -> None:
    """Raises ConfigurationError unless these are the averaging states of all ranks of a run."""
    expected = states[0]["world_size"] if states else "a different number"
    if len(states) != expected:
        raise ConfigurationError(
            f"got the shards of {format_count(len(states), 'rank')}, and the run had {expected}. "
            "Give those of all ranks, in the order of their ranks"
        )


def _reshard_counters(
    saved: Sequence[Mapping[str, Any]], rank: int, world_size: int
) -> dict[str, Any]:
    """Returns the progress and the data position of `rank`, from all saved averaging states."""
    counters: dict[str, Any] = {}
    for name in RUN_COUNTERS:
        counters[name] = max(state[name] for state in saved)
    # Each saved rank is inherited by exactly one new rank.
    inherited = saved[rank::world_size]
    for name in ("samples", "local_steps"):
        counters[name] = sum(state[name] for state in inherited)

    counters["position"] = merge_positions([state["position"] for state in saved])
    return counters | {"rank": rank, "world_size": world_size}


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
) -> dict[str, TensorSlot]:
    """Returns the places of a saved model's averaged tensors in the flat vector."""
    slots = {}
    for name, slot in layout.names(model).items():
        # A buffer that training has resized no longer fits its place.
        is_resized = slot.section is Section.BUFFER and state[name].shape != slot.shape
        if not is_resized:
            slots[name] = slot
    return slots


def _unflatten(
    vector: Tensor, template: Mapping[str, Any], model: nn.Module, layout: FlatLayout
) -> dict[str, Any]:
    """Returns a copy of the state dict `template`, with the averaged tensors of `vector` (D,)."""
    state = dict(template)
    for name, slot in _averaged_slots(template, model, layout).items():
        state[name] = slot.view_in(vector).to(template[name].dtype, copy=True)
    return state
