"""Loads a checkpoint that another machine has sent, and validates the fields that lasgd reads."""

from __future__ import annotations

from pathlib import Path
from typing import Any, TypedDict

import msgspec
import torch

from lasgd.library.checkpoint.storage import MAX_CAUSE_LENGTH, Shard, load_shard
from lasgd.library.common.errors import ConfigurationError, escape_controls
from lasgd.library.common.protocol import Label, Rank
from lasgd.library.runtime.state_dict import AveragingState


class _Fields(TypedDict):
    """The entries of a shard besides the states of the script's objects, which validate theirs."""

    attempt: Label
    writer: Rank
    initial_lrs: list[str]
    run_budget: list[float | None]
    model: dict[str, Any]
    averaging: AveragingState


def load_received(path: Path) -> Shard:
    """Returns the shard in a file from another rank. Raises ConfigurationError if it is invalid."""
    # Operators on a sparse tensor whose indices are out of range would access foreign memory.
    with torch.sparse.check_sparse_tensor_invariants():
        shard = load_shard(path, is_trusted=False)
    try:
        msgspec.convert(shard, _Fields)
    except (msgspec.ValidationError, ValueError) as error:
        problem = escape_controls(str(error)[:MAX_CAUSE_LENGTH])
        raise ConfigurationError(f"{path} is not a valid checkpoint: {problem}") from None
    return shard
