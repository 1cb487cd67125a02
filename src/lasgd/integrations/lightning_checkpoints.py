"""Saves Lightning's checkpoints on every disk, and resumes from the newest one that any rank has."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from pickle import UnpicklingError
from types import SimpleNamespace
from typing import Any

from lightning.fabric.utilities.cloud_io import _is_local_file_protocol as is_local
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.trainer.connectors.checkpoint_connector import _CheckpointConnector

from lasgd.checkpoint.transfer import portable_path
from lasgd.errors import ConfigurationError
from lasgd.integrations.ranks import Ranks


class CheckpointConnector(_CheckpointConnector):
    """Replaces the Trainer's connector. All methods are collective, except during training."""

    trainer: Any
    position: dict[str, Any] | None = None
    """The step and the trained samples of the checkpoint that was loaded, or of the training that has ended."""
    loader_state: Any = None
    """The corresponding position in this rank's own data."""

    def prepare(self, ranks: Ranks) -> None:
        """Begins a call of the Trainer. Call it before rank 0 creates a new version of the log folder."""
        trainer, self._ranks, self.is_restored = self.trainer, ranks, False
        self._savers: list[Any] = [each for each in trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]
        # Lightning gives all ranks the folder of rank 0, which another machine may not have.
        has_version = not trainer.logger or trainer.logger.version is not None
        self._folders = {
            saver: saver._ModelCheckpoint__resolve_ckpt_dir(trainer)
            for saver in self._savers
            if (has_version or saver.dirpath) and not ranks.is_main
        }

    def resume_start(self, checkpoint_path: Any = None, weights_only: bool | None = None) -> None:
        """Loads a checkpoint. Before training it is the newest of any rank, and need not exist on this one."""
        path, strategy = checkpoint_path, self.trainer.strategy
        for saver, folder in self._folders.items():
            saver.dirpath = folder
        if self.trainer.state.fn != "fit":
            return super().resume_start(path, weights_only)
        exists = bool(path) and is_local(path) and os.path.exists(path)
        checkpoint = self._load(path if exists or (path and not is_local(path)) else None, weights_only)
        self.loader_state = None
        if exists and os.path.exists(own_path := self._loader_path(path)):
            self.loader_state = strategy.checkpoint_io.load_checkpoint(own_path, weights_only=True)["loaders"]
        age = checkpoint["lasgd"]["samples"] if "lasgd" in checkpoint else checkpoint.get("global_step", 0)
        with tempfile.TemporaryDirectory() as scratch:
            newest = self._ranks.wait_newest((age, Path(path)) if exists else None, scratch, strategy.lightning_module)
            if newest is not None and not (exists and newest.samefile(path)):
                checkpoint = self._load_received(newest)
                for saver in self._savers:
                    _move_paths(checkpoint.get("callbacks", {}).get(saver.state_key, {}), saver.dirpath)
        if path and not checkpoint and not self._ranks.is_joining:
            raise ConfigurationError(
                f'no rank has the checkpoint {path}. To resume only if there is a checkpoint, pass ckpt_path="last" '
                "and use ModelCheckpoint(save_last=True)"
            )
        self.position = checkpoint["lasgd"] if "position" in checkpoint.get("lasgd", ()) else None
        self.is_restored = True
        strategy.plan_training()

    def start_training(self) -> None:
        """Makes each ModelCheckpoint treat the writer of a disk as it treats rank 0, until `end_training`."""
        for saver in self._savers if not self.trainer.fast_dev_run else ():
            self._on_every_disk(saver.dirpath, lambda: None)  # lets rank 0 take its disk first
            saver.file_exists = lambda path, _, saver=saver: type(saver).file_exists(saver, path, self._view(path))
            saver._link_checkpoint = lambda _, *paths: ModelCheckpoint._link_checkpoint(self._view(paths[0]), *paths)

    def end_training(self, is_agreed: bool) -> None:
        """Restores the callbacks. If `is_agreed`, all ranks on a disk then name the files that its writer has saved."""
        for saver in (saver for saver in self._savers if vars(saver).pop("file_exists", None)):
            del saver._link_checkpoint
            if is_agreed:
                own = saver.state_dict() if self._is_writer(saver.dirpath) else {}
                states, latest = zip(*self._ranks.wait_gather([own, str(saver._last_checkpoint_saved)]), strict=True)
                state = own or next((each for each in states if each.get("dirpath") == saver.dirpath), None)
                if state and not own:
                    _move_paths(state, saver.dirpath)
                saver.load_state_dict(state or saver.state_dict())
                saver._last_checkpoint_saved = saver._last_checkpoint_saved or max(latest)  # or it would save alone

    def save(self, checkpoint: dict[str, Any], path: Any, storage_options: Any) -> None:
        """Writes the checkpoint with the `position` on every disk, and next to it this rank's `loader_state`."""
        io, checkpoint = self.trainer.strategy.checkpoint_io, checkpoint | {"lasgd": self.position}
        if self.position is None:
            del checkpoint["lasgd"]
        if self.loader_state and is_local(path):
            io.save_checkpoint({"loaders": self.loader_state}, self._loader_path(path))
        self._on_every_disk(os.path.dirname(path), lambda: io.save_checkpoint(checkpoint, path, storage_options))

    def remove(self, path: Any) -> None:
        """Removes what `save` has written."""
        io = self.trainer.strategy.checkpoint_io
        if is_local(path):
            Path(self._loader_path(path)).unlink(missing_ok=True)
        self._on_every_disk(os.path.dirname(path), lambda: io.remove_checkpoint(path))

    def _load(self, path: Any, weights_only: bool | None) -> dict[str, Any]:
        self._loaded_checkpoint = {}
        try:
            super().resume_start(path, weights_only)
        except (RuntimeError, EOFError, OSError) as error:
            raise ConfigurationError(
                f"the checkpoint {path} is truncated or unreadable ({error}). Remove it to resume from the newest one "
                "of any other rank, or pass an earlier one"
            ) from error
        return self._loaded_checkpoint

    def _load_received(self, path: Path) -> dict[str, Any]:
        """Loads another rank's checkpoint without running code from it, whatever `weights_only` the script asks for."""
        try:
            return self._load(str(path), weights_only=True)
        except UnpicklingError as error:
            raise ConfigurationError(
                "the newest checkpoint comes from another rank and holds objects that cannot be loaded safely. Allow "
                "their classes with torch.serialization.add_safe_globals, or copy the file to this machine"
            ) from error

    def _loader_path(self, path: Any) -> Path:
        path = Path(path).resolve()  # last.ckpt may be a link
        return path.with_name(f".{path.name}.loader-{self._ranks.index}-of-{self._ranks.world_size}")

    def _is_writer(self, folder: Any) -> bool:
        return (is_local(folder) and self._ranks.is_writer(folder)) or self._ranks.is_main

    def _on_every_disk(self, folder: Any, action: Callable[[], None]) -> None:
        is_main = self._ranks.is_main
        if is_main and self._is_writer(folder):
            action()
        self.trainer.strategy.barrier()
        if not is_main and self._is_writer(folder):
            action()

    def _view(self, path: Any) -> Any:
        """Returns a stand-in for the Trainer that is rank 0 if this rank writes `path`."""
        return SimpleNamespace(is_global_zero=self._is_writer(os.path.dirname(path)), strategy=self.trainer.strategy)


def _move_paths(state: dict[str, Any], folder: str) -> None:
    """Changes the state of a ModelCheckpoint that another rank has saved, so that it refers only to `folder`.

    The callback deletes the files that its state names, so no path may lead anywhere else.
    """
    origin = f"{state.get('dirpath')}/"

    def moved(path: str) -> str:
        if not path:
            return path
        name = path.removeprefix(origin)
        is_inside = Path(os.path.abspath(folder)) in Path(os.path.abspath(os.path.join(folder, name))).parents
        return os.path.join(folder, name if is_inside else portable_path(name))

    if "best_k_models" in state:
        state["best_k_models"] = {moved(path): score for path, score in state["best_k_models"].items()}
    state |= {key: moved(path) for key, path in state.items() if key.endswith("_path")}
    if state:
        state["dirpath"] = folder
