"""Trains one PyTorch model on unequal machines, and averages their replicas in the background.

Each package imports only from those above it:

    library     `attach`: the algorithms, their communication, checkpoints and records
    ddp         the replacement for DistributedDataParallel, on the runtime of `attach`
    launcher    `lasgd run`: invitations, processes, SSH, and Ray Train
    emulation   slow links, stragglers and faults, for real and simulated runs
    recipe      `lasgd train`: image classification
    lab         the simulator, comparisons of algorithms, and their reports
    commands    the command line
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

if sys.version_info < (3, 11):  # noqa: UP036  pip does not check a folder on PYTHONPATH
    raise ImportError(f"lasgd needs Python 3.11 or later, but {sys.executable} is older")

from lasgd.library.common.errors import (
    ConfigurationError,
    DataError,
    DivergenceError,
    InternalError,
    LasgdError,
    PeerError,
)
from lasgd.library.common.extras import require, require_torch
from lasgd.library.common.version import __version__

if TYPE_CHECKING:
    from lasgd.ddp.wrapper import DistributedDataParallel
    from lasgd.library.api import attach, connect
    from lasgd.library.common.devices import select_device
    from lasgd.library.communication.rendezvous.group import RankGroup
    from lasgd.library.config.averaging_config import AveragingConfig
    from lasgd.library.recording.recorder import Recorder
    from lasgd.library.runtime.averaging import Averaging
    from lasgd.library.runtime.data.sampler import ElasticSampler
    from lasgd.recipe.classifier import load_classifier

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
    "load_classifier",
    "select_device",
]

_LAZY_MODULES = {
    "Averaging": "library.runtime.averaging",
    "AveragingConfig": "library.config.averaging_config",
    "DistributedDataParallel": "ddp.wrapper",
    "ElasticSampler": "library.runtime.data.sampler",
    "RankGroup": "library.communication.rendezvous.group",
    "Recorder": "library.recording.recorder",
    "attach": "library.api",
    "connect": "library.api",
    "load_classifier": "recipe.classifier",
    "select_device": "library.common.devices",
}


def __getattr__(name: str) -> Any:
    # Loads torch only when it is needed, so that `lasgd --help` answers at once (PEP 562).
    if name == "Recorder":
        require("record", "recording a run")
    if name == "load_classifier":
        require("train", "loading a classifier")
    if name in _LAZY_MODULES:
        require_torch()
        return getattr(importlib.import_module(f"lasgd.{_LAZY_MODULES[name]}"), name)
    if name == "SharedLoader":
        raise AttributeError(
            "lasgd.SharedLoader has been removed. Use a lasgd.ElasticSampler, or give each rank "
            "its own loader. For batches of varying size, see docs/how-to/data-loading.md"
        )
    raise AttributeError(f"module 'lasgd' has no attribute {name!r}")
