"""Trains one PyTorch model on unequal machines, and averages their replicas in the background.

Each package imports only from the packages that are listed above it:

    system          the code that differs between Linux, macOS and Windows
    common          errors, devices, and the validation of messages from peers
    core            the state and arithmetic of averaging, without I/O
    algorithms      LASGD and its baselines, as coroutines
    communication   the network, transports, rendezvous, and the process group of `lasgd run`
    config          the advanced options of `attach`
    runtime         the threads and hooks that run an algorithm on a real rank
    storage         checkpoints, records and the run folder
    api             `attach` and `connect`
    ddp             the replacements for DDP, FSDP2 and DeepSpeed
    launcher        `lasgd run`: invitations, processes, SSH, and Ray Train
    selftest        `lasgd selftest`: checks of DDP training, and a forecast of its speed
    emulation       slow links and stragglers, for real and simulated runs
    recipe          `lasgd train`: image classification
    lab             the simulator, and comparisons of algorithms
    commands        the command line
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

if sys.version_info < (3, 11):  # noqa: UP036  pip does not check a folder on PYTHONPATH
    raise ImportError(f"lasgd needs Python 3.11 or later, but {sys.executable} is older")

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
    from lasgd.elastic.recording.recorder import Recorder
    from lasgd.elastic.state.config import AveragingConfig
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
    "Recorder",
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
    "AveragingConfig": "elastic.state.config",
    "DistributedDataParallel": "ddp.wrappers.data_parallel",
    "ElasticSampler": "elastic.data.sampler",
    "RankGroup": "network.rendezvous.group",
    "Recorder": "elastic.recording.recorder",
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
