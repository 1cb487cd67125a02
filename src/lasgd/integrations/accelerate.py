"""A drop-in `Accelerator` for Hugging Face Accelerate that trains with lasgd instead of DistributedDataParallel.

Accelerate runs in non-distributed mode, so it does not wrap the model. The differences from DDP:

    data          the first prepared loader is for training; each loop over it yields this rank's share of an epoch
    evaluation    during training, other loaders yield all data while the model holds the mean of all replicas
    collectives   are exact before and after training, and never block within an epoch
    checkpoints   hold the mean; one rank per disk writes them, and any number of ranks can resume from the newest
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MethodType
from typing import Any

import torch
from torch.utils.data import BatchSampler

from lasgd.core.flat_layout import memory_key
from lasgd.errors import ConfigurationError
from lasgd.extras import incompatible_framework_error
from lasgd.integrations.ranks import Ranks
from lasgd.rendezvous.torchrun import keep_store_alive
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.data.local_loader import replace_in_loader

try:
    import accelerate
    from accelerate.state import AcceleratorState, PartialState
    from accelerate.utils import DistributedType

    from lasgd.integrations.accelerate_collectives import Collectives
    from lasgd.integrations.accelerate_loop import EvaluationLoader, TrainingLoader, TrainingLoop
except ImportError as error:
    raise incompatible_framework_error("accelerate", error) from error

POSITION_FILE = "lasgd.json"
"""The file of a checkpoint that holds the position in the training. It is empty until the checkpoint is complete."""
STATE_SUFFIXES = (".bin", ".safetensors", ".pkl")


class Accelerator(accelerate.Accelerator):
    """An `accelerate.Accelerator` that averages models in the background. It takes three additional arguments.

    Args:
        epochs: The number of times that the script iterates over its training data, including those before a resume.
        steps: The script's limit of optimizer steps. Pass this, `epochs` or both, or set the attributes of the same
            names before the first batch.
        averaging: Arguments of `lasgd.attach` or fields of `lasgd.AveragingConfig`, such as {"wire": "int8"}.
    """

    def __init__(
        self,
        *args: Any,
        epochs: int | None = None,
        steps: int | None = None,
        averaging: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ):
        if Collectives.active is not None:  # of an earlier Accelerator
            Collectives.active.loop.finish()
        self.epochs, self.steps, self.options = epochs, steps, dict(averaging or {})
        PartialState(cpu=kwargs.get("cpu", False))
        self.ranks = Ranks.connect(self.options)
        disable_distributed(self.ranks)
        super().__init__(*args, **kwargs)
        self.dataloader_config.dispatch_batches = False  # otherwise rank 0 loads and broadcasts all batches
        self.dataloader_config.use_stateful_dataloader = False  # the position of all ranks is in POSITION_FILE
        self.collectives = Collectives.active = Collectives(self.ranks, TrainingLoop(self))
        self._seen_triggers = self._own_triggers = 0

    @property
    def loop(self) -> TrainingLoop:
        """The state of the current training."""
        return self.collectives.loop

    @property
    def averaging(self) -> Averaging:
        """The handle returned by `lasgd.attach`. It is available from the first training batch on."""
        if self.loop.run is None:
            raise ConfigurationError("there is no averaging before the first batch of the training data")
        return self.loop.run.averaging

    @property
    def global_step(self) -> int:
        """The optimizer steps that DDP would have taken. A slow rank skips values, a fast one repeats them."""
        if self.loop.run is None:
            return self.loop.saved["global_step"] if self.loop.saved else self.loop.steps_before
        return self.loop.run.global_step

    def update_state(self, is_aligned: bool) -> None:
        """Records whether all ranks make the same calls from here on, and which of the live ranks this one is."""
        disable_distributed(self.ranks)
        Collectives.active = self.collectives
        self.collectives.is_aligned, self.collectives.has_all_data = is_aligned, False

    # Preparing

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepares the objects. A new optimizer after a training begins another, with the loader of the same call."""
        if self.loop.run is not None and any(isinstance(each, torch.optim.Optimizer) for each in args):
            if not self.loop.has_finished and not self.loop.has_broken_out:
                raise ConfigurationError("prepare all optimizers before the first batch, also those that start later")
            loader = None if any(isinstance(each, torch.utils.data.DataLoader) for each in args) else self.loop.loader
            self._begin_training()
            self.loop.loader = loader
        return super().prepare(*args, **kwargs)

    def free_memory(self, *objects: Any) -> Any:
        """Finishes the training and releases the prepared objects."""
        self._begin_training()
        return super().free_memory(*objects)

    def _begin_training(self) -> None:
        self.loop.finish()
        self.collectives.loop = TrainingLoop(self)
        self._seen_triggers = self._own_triggers = 0
        self.update_state(not self.ranks.is_joining)

    def prepare_optimizer(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Prepares an optimizer for the current training."""
        prepared: Any = super().prepare_optimizer(optimizer, *args, **kwargs)
        if prepared not in self.loop.optimizers:
            self.loop.optimizers.append(prepared)
            loop = self.loop  # schedulers expect `step` to be a method of the optimizer
            prepared.step = MethodType(lambda *args, **kwargs: loop.step(*args, **kwargs), prepared)
        return prepared

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Prepares the first data loader for training, and others for evaluation."""
        is_training, ranks = self.loop.loader is None, self.ranks.world_size
        if is_training and self.split_batches:
            if not data_loader.batch_size or data_loader.batch_size % ranks:
                raise ConfigurationError(f"with split_batches, give the loader a batch_size divisible by {ranks}")
            batches = BatchSampler(data_loader.sampler, data_loader.batch_size // ranks, data_loader.drop_last)
            data_loader = replace_in_loader(data_loader, batch_sampler=batches, batch_size=batches.batch_size)
        with unsharded_loaders(self):
            whole = super().prepare_data_loader(data_loader, *args, **kwargs)
        if is_training:
            self.loop.loader, prepared = data_loader, TrainingLoader(self, whole)
        else:
            sizes = self.ranks.wait_gather(data_loader.batch_size) if self.collectives.is_aligned else [0, 1]
            sharded = super().prepare_data_loader(data_loader, *args, **kwargs) if len(set(sizes)) == 1 else None
            prepared = EvaluationLoader(self, whole, sharded)
        return prepared

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Skips no training batches, because `load_state` has restored which samples were trained on."""
        if not isinstance(dataloader, TrainingLoader):
            return super().skip_first_batches(getattr(dataloader, "_whole", dataloader), num_batches)
        if num_batches and not (self.loop.saved or self.loop.steps_before or self.ranks.is_joining):
            raise ConfigurationError(
                "skip_first_batches cannot tell which samples ranks of unequal speed have trained on. Resume with "
                "accelerator.save_state and load_state, which store that"
            )
        self.loop.skip(num_batches, len(dataloader))
        return dataloader

    # Training

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Gathers the ranks' data. In a training step or an evaluation of all data, it returns this rank's."""
        if self.collectives.is_exact() or (self.loop.is_between_epochs and not self.collectives.has_all_data):
            return super().gather_for_metrics(input_data, use_gather_object)
        return accelerate.utils.recursively_apply(torch.atleast_1d, input_data)

    def set_trigger(self) -> None:
        """Sets the trigger, which other ranks see a few rounds later during training."""
        super().set_trigger()
        if self.ranks.is_training:
            self._own_triggers += 1
            self.averaging.all_reduce("trigger", self._own_triggers, "sum")

    def check_trigger(self) -> bool:
        """Returns whether any rank has set the trigger since the previous call. It never blocks during training."""
        if self.collectives.is_exact():
            return super().check_trigger()
        seen, is_set, self.flag_tensor = self._seen_triggers, bool(self.flag_tensor), None
        if self.loop.run is not None:
            self._seen_triggers = self.averaging.all_reduce("trigger", self._own_triggers, "sum")
        self.loop.is_triggered = is_set or self._seen_triggers > seen
        return self.loop.is_triggered

    def unwrap_model(self, *args: Any, **kwargs: Any) -> Any:
        """Returns the model. If the script has broken out of its loop, it first waits for the final average."""
        self.loop.settle()
        return super().unwrap_model(*args, **kwargs)

    def end_training(self) -> None:
        """Finishes the run on all ranks, after which they hold the same model."""
        self.loop.finish()
        self.update_state(not self.ranks.is_joining)
        super().end_training()

    # Checkpoints

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """Returns the state dict of the mean of all replicas."""
        state, run = super().get_state_dict(model, unwrap), self.loop.run
        if run is not None and self.ranks.is_training:
            mean, attached = run.mean(), run.averaging.model.state_dict()  # which may hold several models
            by_memory = {memory_key(attached[name]): tensor for name, tensor in mean.items()}
            state.update({name: by_memory.get(memory_key(t), t) for name, t in state.items() if torch.is_tensor(t)})
        return state

    def save_state(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Saves a checkpoint on one rank per disk, without waiting for the others. Other ranks just count it."""
        settings = self.project_configuration
        if settings.automatic_checkpoint_naming:
            output_dir = Path(self.project_dir, "checkpoints", f"checkpoint_{self.save_iteration}")
        folder = Path(output_dir)
        disk = Path(self.project_dir) if settings.automatic_checkpoint_naming else folder.resolve().parent
        if os.path.ismount(folder.resolve()) or (disk.exists() and not os.access(disk, os.W_OK)):
            disk = folder
        if not self.ranks.is_writer(disk):
            settings.iteration += 1
            return folder
        hook = self.register_save_state_pre_hook(lambda *_: (folder / POSITION_FILE).open("w").close())
        with hook, self.collectives.alone():
            super().save_state(output_dir, *args, **kwargs)
        sizes = {path.name: path.stat().st_size for path in folder.iterdir() if path.suffix in STATE_SUFFIXES}
        (folder / POSITION_FILE).write_text(json.dumps({"position": self.loop.position(), "sizes": sizes}))
        return folder

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Loads the newest of the checkpoints that the ranks name, which need not exist on every disk."""
        self.loop.settle()
        if self.ranks.is_training:
            raise ConfigurationError(
                "load_state would replace only this rank's model during training. Call it before the first batch, or "
                "after accelerator.end_training()"
            )
        folders = [] if input_dir is None else [Path(input_dir).expanduser()]
        if input_dir is None and self.project_configuration.automatic_checkpoint_naming:
            folders = list(Path(self.project_dir, "checkpoints").glob("checkpoint_*"))
        offer = max(
            filter(None, map(_offer, folders)), key=lambda each: (each[0], each[1].stat().st_mtime), default=None
        )
        if self.collectives.is_aligned:
            self.ranks.wait_gather(True)  # see wait_checkpoints
        if not self._load_newest(offer, *args, **kwargs) and not self.ranks.is_joining:
            raise ConfigurationError(
                f"no rank has a complete checkpoint in {input_dir or self.project_dir}. Name an earlier one, or leave "
                "out load_state to start a new training"
            )

    def wait_checkpoints(self) -> None:
        """Receives a checkpoint that only other ranks load, because the script has not found one on this disk."""
        epoch = self.loop.epoch
        while any(self.ranks.wait_gather(False)):
            self._load_newest(None)
        self.loop.epoch = epoch  # the script does not know of it

    def _load_newest(self, offer: tuple[int, Path] | None, *args: Any, **kwargs: Any) -> bool:
        with tempfile.TemporaryDirectory(prefix="lasgd-") as scratch:
            is_aligned = self.collectives.is_aligned
            folder = self.ranks.wait_newest(offer, scratch, *self._models) if is_aligned else offer and offer[1]
            if folder is None:
                return False
            with self.collectives.alone():
                super().load_state(str(folder), *args, **kwargs)
            self.step = 0  # gradient accumulation starts anew
            if self.loop.run is None:
                newest, named = (_position(each) or {} for each in (folder, offer[1] if offer else folder))
                self.loop.resume(newest or None, is_stale=newest.get("epoch") != named.get("epoch"))
                numbers = re.findall(r"\d+", offer[1].name) if offer else []
                self.loop.named_step = int(numbers[-1]) if numbers else None
        return True


def _position(folder: Path) -> dict[str, Any] | None:
    """Returns the position in a checkpoint, if it has one. Raises ValueError or OSError if it is incomplete."""
    if not (folder / POSITION_FILE).exists():
        return None
    record = json.loads((folder / POSITION_FILE).read_text())
    if any((folder / name).stat().st_size < size for name, size in record["sizes"].items()):
        raise ValueError(f"{folder} is truncated")
    return record["position"]


def _offer(folder: Path) -> tuple[int, Path] | None:
    """Returns the samples and the path of a checkpoint, or None if it is missing or incomplete."""
    with contextlib.suppress(ValueError, OSError):
        return ((_position(folder) or {}).get("samples", 0), folder) if any(folder.glob("*")) else None


def disable_distributed(ranks: Ranks) -> None:
    """Puts Accelerate into non-distributed mode, with the rank and world size of `ranks`. Idempotent.

    The default process group is kept, because Accelerate cannot create a second one for a later training.
    """
    kind = PartialState().distributed_type
    if kind not in (DistributedType.NO, DistributedType.MULTI_CPU, DistributedType.MULTI_GPU):
        raise ConfigurationError(f"lasgd cannot train with Accelerate's {kind.value}. Launch the script without it")
    if torch.distributed.is_initialized():  # `end_training` destroys it
        keep_store_alive(torch.distributed.distributed_c10d._get_default_store())
    Collectives.active = None
    for state in filter(None, (PartialState._shared_state, AcceleratorState._shared_state)):
        state.update(distributed_type=DistributedType.NO, num_processes=ranks.world_size, process_index=ranks.index)
        state["local_process_index"] = int(os.environ.get("LOCAL_RANK", 0))


@contextlib.contextmanager
def unsharded_loaders(accelerator: accelerate.Accelerator) -> Iterator[None]:
    """Context manager in which prepared data loaders are not sharded, so that every rank gets all data."""
    state: Any = accelerator.state
    ranks, state.num_processes = state.num_processes, 1
    try:
        yield
    finally:
        state.num_processes = ranks
