"""Resumes a run from the newest checkpoint that every rank can use, with any number of ranks."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lasgd.errors import ConfigurationError, counted
from lasgd.recipe.checkpoint import Checkpoints, check_same_run, common_checkpoints
from lasgd.recipe.settings import Settings
from lasgd.recipe.setup import make_algorithm
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.resharding import is_healthy
from lasgd.transport.base import Transport

PartOf = Callable[[Iterable[Mapping[str, Any]]], dict[str, Any]]
"""`Averaging.part_of`"""


@dataclass(frozen=True)
class StartingPoint:
    """Where a rank starts: at the beginning of the run, or at a checkpoint."""

    position: int = 0  # samples that this rank has drawn so far
    wall_s: float = 0.0  # duration of the run so far
    samples: int | None = None  # samples of all ranks so far; None for a new run
    moving_average: Mapping[str, Any] | None = None
    notes: tuple[str, ...] = ()  # newer checkpoints that could not be used, each with the reason, and the like


@dataclass(frozen=True)
class AgreedCheckpoint:
    """The checkpoint from which all ranks have agreed to resume."""

    number: int
    state: dict[str, Any]  # this rank's part
    agreed: dict[str, Any]  # values that replace those in `state`, because all ranks need the same
    notes: tuple[str, ...]


def wait_resumed(
    folder: Path,
    out: Path,
    settings: Settings,
    averaging: Averaging,
    group: Transport,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
) -> StartingPoint:
    """Restores model, optimizer, averaging and torch's random state from the run in `folder`. All ranks of `group`,
    which are all there are, call it.

    If the run continues in the same folder, `out`, newer checkpoints, which could not be used, are removed. Raises
    ConfigurationError if no checkpoint can be used by every rank, or the run had other settings.
    """
    stored = Checkpoints(folder, group.members.index(group.rank), group.world_size)
    texts = group.wait_exchange("checkpoints", json.dumps(stored.usable()).encode(), settings.start_timeout_s)
    common = common_checkpoints([json.loads(text) for text in texts], stored.folder)
    if not make_algorithm(settings).shares_run_state or settings.nodes is not None:
        common = [(number, ranks) for number, ranks in common if ranks == group.world_size]
        if not common:
            who = f"the ranks of {settings.algorithm} have no model" if settings.nodes is None else "nodes have no part"
            raise ConfigurationError(
                f"{who} in common from which more or fewer of them could go on. Resume the run with as many ranks as "
                "it had"
            )
    found = wait_usable_checkpoint(stored, common, averaging.part_of, group, timeout_s=settings.start_timeout_s)
    check_same_run(found.state, settings.model_dump(mode="json"), stored.folder)
    try:
        model.load_state_dict(found.state["model"])
    except RuntimeError as error:
        detail = str(error).splitlines()[-1].strip("\t .")
        raise ConfigurationError(
            f"the images in {settings.data} have other classes or channels than those of the run in {folder}, so its "
            f"model does not fit them: {detail}. With --data, name the place of the run's own images"
        ) from error
    optimizer.load_state_dict(found.state["optimizer"])
    averaging.load_state_dict(found.state["averaging"] | found.agreed)
    if found.state["torch_rng"] is not None:
        torch.set_rng_state(found.state["torch_rng"])
    if out.samefile(folder):
        stored.remove_after(found.number)
        stored.remove_unfinished()
    return StartingPoint(
        position=found.state["position"],
        wall_s=found.state["wall_s"],
        samples=averaging.run_state.samples,
        moving_average=found.state.get("moving_average"),
        notes=found.notes,
    )


def wait_usable_checkpoint(
    stored: Checkpoints, common: Sequence[tuple[int, int]], part_of: PartOf, group: Transport, timeout_s: float
) -> AgreedCheckpoint:
    """The first of the `common` checkpoints that every rank can read and in which all ranks were healthy.

    If there is none, takes the first that every rank can read and in which at least one rank was healthy; the others
    take its mean. All ranks call this together and get the same answer, or the same ConfigurationError.
    """
    notes: list[str] = []
    second_best: AgreedCheckpoint | None = None
    for number, ranks in common:
        state, word = _own_part(stored, number, ranks, part_of)
        texts = group.wait_exchange(f"checkpoint/{number}/{ranks}", json.dumps(word).encode(), timeout_s)
        words = [json.loads(text) for text in texts]
        troubles = "; ".join(dict.fromkeys(word["trouble"] for word in words if word["trouble"]))
        before = () if ranks == stored.world_size else (f"{counted(ranks, 'rank')} had saved checkpoint {number}",)
        if not troubles:
            return AgreedCheckpoint(number, state, _agreed(number, words), notes=(*notes, *before))
        if second_best is None and all(map(_is_readable, words)) and any(word["is_healthy"] for word in words):
            note = f"checkpoint {number} was the best to resume from, although {troubles}"
            second_best = AgreedCheckpoint(number, state, _agreed(number, words), notes=(*notes, note, *before))
        notes.append(f"checkpoint {number} was skipped: {troubles}")
    if second_best is not None:
        return second_best
    raise ConfigurationError(
        f"no checkpoint in {stored.folder} can be used by every rank: {'. '.join(notes)}. Start a new run"
    )


def _own_part(stored: Checkpoints, number: int, ranks: int, part_of: PartOf) -> tuple[dict[str, Any], dict[str, Any]]:
    """This rank's part of a checkpoint of `ranks` ranks, and what it tells the other ranks about it."""
    sick: list[str] = []
    try:
        if ranks == stored.world_size:
            state = stored.load(number)
            _note_sick(state, stored.rank, sick)
            is_healthy = not sick
        else:
            state, is_healthy = _part_of_others(stored, number, ranks, part_of, sick), True
    except ConfigurationError as error:
        return {}, {"trouble": str(error)}
    word = {key: state["averaging"][key] for key in ("samples", "round", "evaluation", "elapsed_s")}
    return state, word | {"trouble": "; ".join(sick), "is_healthy": is_healthy}


def _part_of_others(stored: Checkpoints, number: int, ranks: int, part_of: PartOf, sick: list[str]) -> dict[str, Any]:
    """What this rank makes of the parts of another number of ranks; `sick` gets a note for each that was sick.

    A rank with a new number draws its data in an order of its own (recipe/data/sample_order.py). It begins as far on as any rank was,
    because there may have been a rank of that number earlier in the run.
    """
    positions: list[int] = []

    def parts() -> Iterator[dict[str, Any]]:
        for rank in range(ranks):
            part = stored.load_part(stored.part_of(number, rank, ranks))
            positions.append(part["position"])
            _note_sick(part, rank, sick)
            yield part

    state = part_of(parts())
    if stored.rank < ranks:
        return state | {"position": positions[stored.rank]}
    return state | {"position": max(positions), "torch_rng": None}


def _note_sick(part: Mapping[str, Any], rank: int, sick: list[str]) -> None:
    if not is_healthy(part):
        sick.append(f"rank {rank} {'sat out' if part['averaging'].get('is_recovering') else 'held NaN or Inf'}")


def _is_readable(word: dict[str, Any]) -> bool:
    return "samples" in word


def _agreed(number: int, words: list[dict[str, Any]]) -> dict[str, Any]:
    """Common values for all ranks, whose parts differ because a slow rank saved its part some rounds later."""
    return {
        "agreed_samples": sum(word["samples"] for word in words),
        "round": max(word["round"] for word in words),
        "elapsed_s": max(word["elapsed_s"] for word in words),
        "checkpoint": number,
        "evaluation": max(word["evaluation"] for word in words),
    }
