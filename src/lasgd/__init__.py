"""Data-parallel PyTorch training that averages model replicas in the background, for slow or unequal machines."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from lasgd.errors import ConfigurationError, DataError, DivergenceError, InternalError, LasgdError, PeerError
from lasgd.extras import require

if TYPE_CHECKING:
    from lasgd.api import attach, connect
    from lasgd.checkpoint.checkpointer import Checkpointer
    from lasgd.config import AveragingConfig
    from lasgd.core.mean_collector import MeanSnapshot
    from lasgd.recipe.classifier import load_classifier
    from lasgd.recording.recorder import Recorder
    from lasgd.rendezvous.group import RankGroup
    from lasgd.rendezvous.membership_policy import MembershipPolicy
    from lasgd.runtime.averaging import Averaging
    from lasgd.runtime.data.sampler import ElasticSampler
    from lasgd.runtime.data.shared_loader import SharedLoader

__version__ = "0.1.0"

__all__ = [
    "Averaging",
    "AveragingConfig",
    "Checkpointer",
    "ConfigurationError",
    "DataError",
    "DivergenceError",
    "ElasticSampler",
    "InternalError",
    "LasgdError",
    "MeanSnapshot",
    "MembershipPolicy",
    "PeerError",
    "RankGroup",
    "Recorder",
    "SharedLoader",
    "__version__",
    "attach",
    "connect",
    "load_classifier",
]

_LAZY_MODULES = {
    "Averaging": "runtime.averaging",
    "AveragingConfig": "config",
    "Checkpointer": "checkpoint.checkpointer",
    "ElasticSampler": "runtime.data.sampler",
    "RankGroup": "rendezvous.group",
    "MeanSnapshot": "core.mean_collector",
    "MembershipPolicy": "rendezvous.membership_policy",
    "Recorder": "recording.recorder",
    "SharedLoader": "runtime.data.shared_loader",
    "attach": "api",
    "connect": "api",
    "load_classifier": "recipe.classifier",
}


def __getattr__(name: str) -> Any:
    # Loads torch only when it is needed, so that `lasgd --help` answers at once (PEP 562).
    if name == "Recorder":
        require("record", "recording a run")
    if name == "load_classifier":
        require("train", "loading a classifier")
    if name in _LAZY_MODULES:
        return getattr(importlib.import_module(f"lasgd.{_LAZY_MODULES[name]}"), name)
    raise AttributeError(f"module 'lasgd' has no attribute {name!r}")
