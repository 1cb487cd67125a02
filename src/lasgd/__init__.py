"""Trains one PyTorch model on several machines without waiting for the network.

The source is cut by product. Each package imports only from those that are listed above it:

    system       the operating system, the devices, the environment and the terminal
    network      encrypted messages, transports, groups of ranks, and a backend for PyTorch
    records      the run folder and the trackers
    averaging    LASGD itself: the `Averager`, which both of the next two own
    ddp          the drop-in for DDP, FSDP2 and DeepSpeed programs
    elastic      a loop of one's own: its budget, data, members and checkpoints
    algorithms   the baselines, and the interface for custom algorithms
    api          `attach` and `connect`
    launcher     `lasgd run`: invitations, processes, SSH, and Ray Train
    selftest     `lasgd selftest`: checks of DDP training, and a forecast of its speed
    lab          tools for research: the classifier, the emulation, the simulator, comparisons
    commands     the command line
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

if sys.version_info < (3, 12):  # noqa: UP036  pip does not check a folder on PYTHONPATH
    raise ImportError(f"lasgd needs Python 3.12 or later, but {sys.executable} is older")

from lasgd.errors import (
    ConfigurationError,
    DataError,
    DivergenceError,
    InternalError,
    LasgdError,
    PeerError,
)
from lasgd.system.extras import require, require_torch
from lasgd.version import __version__

if TYPE_CHECKING:
    from lasgd.api import attach, connect
    from lasgd.ddp.wrappers.data_parallel import DistributedDataParallel
    from lasgd.ddp.wrappers.fsdp import fully_shard
    from lasgd.ddp.wrappers.mean import mean_model
    from lasgd.ddp.wrappers.registration import stats
    from lasgd.elastic.data.sampler import ElasticSampler
    from lasgd.elastic.handle import Averaging
    from lasgd.elastic.monitoring.stats import RankStats, TrainingStats
    from lasgd.elastic.progress.config import AveragingConfig
    from lasgd.elastic.recording.recorder import Recorder
    from lasgd.lab.recipe.classifier import load_classifier
    from lasgd.network.rendezvous.group import RankGroup
    from lasgd.system.devices import select_device

__all__ = [
    "Averaging",
    "AveragingConfig",
    "ConfigurationError",
    "DataError",
    "DistributedDataParallel",
    "DivergenceError",
    "ElasticSampler",
    "InternalError",
    "LasgdError",
    "PeerError",
    "RankGroup",
    "RankStats",
    "Recorder",
    "TrainingStats",
    "__version__",
    "attach",
    "connect",
    "fully_shard",
    "load_classifier",
    "mean_model",
    "select_device",
    "stats",
]

_LAZY_MODULES = {
    "Averaging": "elastic.handle",
    "AveragingConfig": "elastic.progress.config",
    "DistributedDataParallel": "ddp.wrappers.data_parallel",
    "ElasticSampler": "elastic.data.sampler",
    "RankGroup": "network.rendezvous.group",
    "Recorder": "elastic.recording.recorder",
    "RankStats": "elastic.monitoring.stats",
    "TrainingStats": "elastic.monitoring.stats",
    "attach": "api",
    "connect": "api",
    "fully_shard": "ddp.wrappers.fsdp",
    "load_classifier": "lab.recipe.classifier",
    "mean_model": "ddp.wrappers.mean",
    "select_device": "system.devices",
    "stats": "ddp.wrappers.registration",
}


def __getattr__(name: str) -> Any:
    # Loads torch only when it is needed, so that `lasgd --help` answers at once (PEP 562).
    if name == "load_classifier":
        require("train", "loading a classifier")
    if name in _LAZY_MODULES:
        require_torch()
        return getattr(importlib.import_module(f"lasgd.{_LAZY_MODULES[name]}"), name)
    raise AttributeError(f"module 'lasgd' has no attribute {name!r}")
