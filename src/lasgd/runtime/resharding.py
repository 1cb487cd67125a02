"""The ranks' parts of one checkpoint, seen together: whether they fit, and what other numbers of ranks make of them.

A part is a dict with the state dicts of one rank: `model`, `averaging`, usually `optimizer`, and maybe others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.core.layout import Layout, Section
from lasgd.errors import ConfigurationError, counted

FEW_ROUNDS = 20
"""Ranks that save after the same round do so at their next step boundaries. These are at most so many rounds apart, or
three steps of the slowest rank."""

FARTHEST = 100.0
"""Lengths of the latest mean, from which on a stored replica is not believed."""

AGREED = ("agreed_samples", "elapsed_s", "round", "checkpoint", "evaluation", "epochs_done", "passes")
"""Of these numbers in the state of an averaging, all ranks go on with the largest."""


def check_saved_together(words: Sequence[Mapping[str, Any]]) -> None:
    """Raises ConfigurationError if the ranks' parts were saved at different moments. `words`: the numbers in them."""
    if not _were_saved_together(words):
        moments = ", ".join(f"rank {word['rank']} after {word['agreed_samples']:,}" for word in words)
        raise ConfigurationError(
            f"the ranks' parts of this checkpoint were saved at different moments: {moments} samples of all ranks. "
            "Load parts that belong together. Save them after each of averaging.epochs(...), or when "
            "averaging.checkpoint_due has changed, and put its number into the file's name"
        )


def _were_saved_together(words: Sequence[Mapping[str, Any]]) -> bool:
    """Whether all parts were saved after the same epoch, or for the same checkpoint, or else at about one time."""
    epochs, checkpoints = ({word[mark] for word in words} for mark in ("epochs_done", "checkpoint"))
    if any(epochs) and not any(word["is_within_epoch"] for word in words):
        return len(epochs) == 1
    if any(checkpoints) and len(checkpoints) == 1:
        return True
    rounds = [word["round"] for word in words]
    rounds_per_step = max(word["round"] / max(1, word["local_steps"]) for word in words)
    return max(rounds) - min(rounds) <= max(FEW_ROUNDS, 3 * rounds_per_step)


def is_healthy(part: Mapping[str, Any]) -> bool:
    """Whether a rank can go on from its part alone: it holds no NaN or Inf, and the rank was not sitting out.

    Reads every tensor, which takes too long for the training thread.
    """
    averaging = dict(part.get("averaging") or {})
    if not _is_known(averaging.get("latest_mean")):
        averaging.pop("latest_mean", None)
    trained = (part.get("model"), part.get("optimizer"), averaging)
    return not averaging.get("is_recovering") and all(map(_is_finite, trained))


def is_out_of_proportion(replica: Tensor, latest_mean: Tensor | None, layout: Layout) -> bool:
    """Whether a replica (D,) is so far from the latest mean (D,) that something has happened to its values.

    Training takes no replica further than a fraction of the mean's own length. Without a latest mean nothing is known.
    """
    if latest_mean is None or not _is_known(latest_mean):
        return False
    end = next((place.begin for place in layout.slots if place.section is Section.BUFFER), layout.size)
    mean = latest_mean[:end].cpu()  # for buffers it has no meaning
    return bool((replica[:end] - mean).norm() > FARTHEST * mean.norm() > 0)


def _is_known(latest_mean: Tensor | None) -> bool:
    """There was a whole mean already, see Replica.wait_state."""
    return latest_mean is not None and not bool(latest_mean.isnan().all())


def _is_finite(state: Any) -> bool:
    if isinstance(state, Tensor):
        if not (state.is_floating_point() or state.is_complex()):
            return True
        # A sum is many times quicker, and finite only if all elements are. But it may overflow.
        return bool(state.sum().isfinite()) or bool(state.isfinite().all())
    if isinstance(state, Mapping):
        return all(_is_finite(value) for value in state.values())
    if isinstance(state, list | tuple):
        return all(_is_finite(value) for value in state)
    return True


@torch.no_grad()
def reshard(
    saved: Iterable[Mapping[str, Any]], rank: int, world_size: int, model: nn.Module, layout: Layout
) -> dict[str, Any]:
    """The part with which `rank` of `world_size` goes on from those of n ranks, which come in the order of their ranks.

    With as many ranks as before it is the rank's own part, as it was. Otherwise:

        model        the mean of z = x + r over the n ranks: it holds what each of them has learnt, also since the last
                     average. A rank that held NaN or Inf, was sitting out or is out of proportion does not count.
        averaging    the latest mean, the clock and all that the ranks had agreed on; the samples and local steps of the
                     old ranks whose number is `rank` modulo `world_size`, so that their sum stays
        the others   those of the old rank whose number is `rank` modulo n, or of a healthy one

    Keeps two parts in memory at a time, and changes none. Raises ConfigurationError if parts are missing, do not belong
    together or do not suit the model, or if no rank was healthy.
    """
    averagings: list[Mapping[str, Any]] = []
    own: Mapping[str, Any] | None = None
    mean, latest, healthy = torch.zeros(layout.size, dtype=layout.dtype), None, 0
    for number, part in enumerate(saved):
        averaging = _averaging_of(part, number, layout)
        if averaging["world_size"] == world_size:
            if number == rank:
                return dict(part)
            continue
        averagings.append({name: value for name, value in averaging.items() if not isinstance(value, Tensor)})
        replica = _vector_of(part["model"], model, layout).add_(averaging["residual"].cpu())
        if not is_healthy(part) or is_out_of_proportion(replica, averaging.get("latest_mean"), layout):
            continue
        healthy += 1
        mean += (replica - mean) / healthy  # equal replicas have exactly themselves as their mean
        if own is None or number == rank % averaging["world_size"]:
            own = part
        known = averaging.get("latest_mean")
        if _is_known(known) and (latest is None or averaging["round"] > latest[0]):
            latest = averaging["round"], known
    before = averagings[0]["world_size"] if averagings else 0
    if not averagings or len(averagings) != before:
        raise ConfigurationError(
            f"got the parts of {counted(len(averagings), 'rank')}, and the run had {before or 'others'}. Give those of "
            "all ranks, in the order of their ranks"
        )
    check_saved_together(averagings)
    if own is None:
        raise ConfigurationError("every rank held NaN or Inf when these parts were saved. Take an older checkpoint")
    values = _state_of(mean, own["model"], model, layout)
    averaging = {
        **own["averaging"],
        **{name: max(each[name] for each in averagings) for name in AGREED},
        **{name: sum(each[name] for each in averagings[rank::world_size]) for name in ("samples", "local_steps")},
        "rank": rank,
        "world_size": world_size,
        "is_recovering": False,
        "residual": mean - _vector_of(values, model, layout),  # what a low precision has rounded off
        "latest_mean": mean if latest is None else latest[1],
    }
    return {**own, "model": values, "averaging": averaging}


def _averaging_of(part: Mapping[str, Any], number: int, layout: Layout) -> Mapping[str, Any]:
    averaging = part.get("averaging")
    if not isinstance(averaging, Mapping) or not isinstance(part.get("model"), Mapping):
        raise ConfigurationError(
            "a part should be a dict in which 'model' and 'averaging' are the state dicts of the model and of what "
            "lasgd.attach returned"
        )
    if averaging["rank"] != number:
        raise ConfigurationError(
            f"part {number} is that of rank {averaging['rank']}. Give those of all ranks, in the order of their ranks"
        )
    if averaging["layout"] != layout.digest():
        raise ConfigurationError(f"the part of rank {number} is of another model")
    return averaging


def _vector_of(state: Mapping[str, Tensor], model: nn.Module, layout: Layout) -> Tensor:
    """The vector (D,) of a state dict of the model, on the CPU."""
    vector = torch.empty(layout.size, dtype=layout.dtype)
    for name, place in layout.names(model).items():
        vector[place.begin : place.end].view(state[name].shape).copy_(state[name])
    return vector


def _state_of(vector: Tensor, others: Mapping[str, Any], model: nn.Module, layout: Layout) -> dict[str, Any]:
    """The state dict with the values of `vector` (D,), and of `others` where nothing is averaged."""
    state = dict(others)
    for name, place in layout.names(model).items():
        state[name] = vector[place.begin : place.end].view(others[name].shape).to(others[name].dtype, copy=True)
    return state
