"""Finds and validates the checkpoint folders of Transformers' Trainer."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import zipfile
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from lasgd.errors import ConfigurationError
from lasgd.integrations.ranks import Ranks
from lasgd.runtime.membership.broadcast import wait_broadcast

PROGRESS_FILE = "lasgd.json"
"""The file in each checkpoint that holds the data position and the hash of the model's structure."""
STATE_FILE = "trainer_state.json"
"""The file that the Trainer writes last. A checkpoint without it was interrupted."""

logger = logging.getLogger("lasgd")


def wait_checkpoint(
    ranks: Ranks, requested: str | Path | bool, output_dir: Path, cleanup: ExitStack, model: nn.Module
) -> Path | None:
    """Returns a local folder with the `requested` checkpoint (True: the newest of any rank, or None). Collective.

    A checkpoint that another rank has sent is deleted when `cleanup` is closed. Raises ConfigurationError if a rank's
    checkpoint is damaged, or if no rank has the named one.
    """
    folder = _newest(output_dir) if requested is True else Path(str(requested))
    files = [*folder.rglob("*")] if folder and (folder / STATE_FILE).exists() else []
    damaged = [f"{path} on rank {ranks.group.rank}" for path in files if _is_damaged(path)]
    for path in chain(*ranks.wait_gather(damaged)):  # on all ranks, or the others might start from the beginning
        raise ConfigurationError(
            f"{path} is truncated or damaged. Move its folder away to resume from an earlier checkpoint, or from the "
            "copy on another machine"
        )
    offer = (json.loads((folder / STATE_FILE).read_bytes())["global_step"], folder) if folder and files else None
    scratch = cleanup.enter_context(TemporaryDirectory(prefix=".lasgd-", dir=output_dir))
    folder = ranks.wait_newest(offer, scratch, model)
    if folder is None and not ranks.is_joining:
        if requested is not True:
            raise ConfigurationError(
                f"no rank has a checkpoint with a {STATE_FILE} in {requested}. Correct the path, or pass "
                "resume_from_checkpoint=True to use the newest checkpoint if there is one"
            )
        logger.warning(f"no rank has a checkpoint in {output_dir}, so training starts from the beginning")
    return folder


def wait_best_model(ranks: Ranks, trainer: Any) -> None:
    """Gives all ranks the best metric of the lowest rank that has its checkpoint, and that model if it is requested.

    Ranks evaluate the mean at slightly different moments, so their own choices may differ. Collective, after training.
    """
    state, group = trainer.state, ranks.group
    folder = state.best_model_checkpoint if ranks.is_writer(trainer.args.output_dir) else None
    results = ranks.wait_gather([folder, state.best_metric, state.best_global_step, group.rank])
    own_step = state.best_global_step
    best_folder, state.best_metric, state.best_global_step, source = next((r for r in results if r[0]), results[0])
    folder = folder if own_step == state.best_global_step else None
    is_on_other_disk = not folder and ranks.is_writer(trainer.args.output_dir)
    state.best_model_checkpoint = None if is_on_other_disk else folder or best_folder
    if best_folder and trainer.args.load_best_model_at_end:
        frozen = {name for name, parameter in trainer.model.named_parameters() if not parameter.requires_grad}
        if group.rank == source:
            trainer._load_best_model()
        tensors = [*trainer.model.named_parameters(), *trainer.model.named_buffers()]
        wait_broadcast(
            group, [tensor for name, tensor in tensors if name not in frozen], trainer.args.ddp_timeout, source
        )


def _newest(output_dir: Path) -> Path | None:
    folders = {int(step): path for path in output_dir.glob("checkpoint-*") if (step := path.name[11:]).isdecimal()}
    for _, folder in sorted(folders.items(), reverse=True):
        if (folder / STATE_FILE).exists():
            return folder
        logger.warning(f"{folder} is ignored, because it has no {STATE_FILE}: saving it was interrupted")
    return None


def _is_damaged(path: Path) -> bool:
    try:
        if path.suffix == ".json":
            json.loads(path.read_bytes())
        elif path.suffix == ".safetensors":
            safe_open(path, "pt")
    except (ValueError, SafetensorError):
        return True
    return path.name in ("optimizer.pt", "scheduler.pt", "scaler.pt") and not zipfile.is_zipfile(path)


def write_progress(folder: Path, model: nn.Module, progress: dict[str, Any]) -> None:
    """Stores `progress`, the state dict of the run, in the checkpoint `folder`, which is incomplete from then on."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / STATE_FILE).unlink(missing_ok=True)
    (folder / PROGRESS_FILE).write_text(json.dumps(progress | {"model": _structure_hash(model)}))


def read_progress(folder: Path, model: nn.Module) -> dict[str, Any] | None:
    """Returns what `write_progress` has stored, or None. Raises ConfigurationError if that was for another model."""
    progress = json.loads((folder / PROGRESS_FILE).read_text()) if (folder / PROGRESS_FILE).exists() else {}
    if "model" not in progress:
        return None
    if progress.pop("model") != _structure_hash(model):
        raise ConfigurationError(
            f"{folder} is a checkpoint of another model: its parameters or its base model differ from those of "
            f"this {type(model).__name__}. Create the same model and adapters, or train in another output_dir"
        )
    return progress


def write_loader_state(output_dir: Path, step: int, state: list[dict[str, Any]]) -> None:
    """Stores this rank's position in its own data. It is not in the checkpoint, which may be sent to other ranks."""
    folder = _loader_folder(output_dir)
    folder.mkdir(parents=True, exist_ok=True)
    torch.save(state, folder / "incomplete")
    (folder / "incomplete").replace(folder / f"{step}.pt")


def read_loader_state(output_dir: Path, step: int) -> list[dict[str, Any]] | None:
    """Returns the latest position that this rank has stored up to the global `step`, or None."""
    paths = {int(path.stem): path for path in _loader_folder(output_dir).glob("*.pt") if int(path.stem) <= step}
    return torch.load(paths[max(paths)], weights_only=True) if paths else None


def _loader_folder(output_dir: Path) -> Path:
    return output_dir / f".lasgd-loader-{os.environ.get('LASGD_RANK') or os.environ.get('RANK') or 0}"


def _structure_hash(model: nn.Module) -> str:
    shapes = [(name.replace("_orig_mod.", ""), *parameter.shape) for name, parameter in model.named_parameters()]
    # An adapter's checkpoint omits the base model, so some of its values are included. They do not depend on the dtype.
    is_adapter = hasattr(model, "peft_config")
    frozen = [p for n, p in model.named_parameters() if is_adapter and n.endswith("base_layer.weight")]
    values = [p.detach().flatten()[:64].bfloat16().tolist() for p in frozen[:4] if p.is_floating_point()]
    return hashlib.sha256(json.dumps([shapes, values]).encode()).hexdigest()
