"""The registry of peers (baselines from other libraries) and their required packages."""

from __future__ import annotations

import importlib
import importlib.metadata
from dataclasses import dataclass
from types import ModuleType

from lasgd.common.errors import ConfigurationError, unknown_name_error


@dataclass(frozen=True)
class Peer:
    """A distributed training baseline from another library."""

    module: str
    package: str
    """The name of the required package."""
    version: str | None = None
    """The required version, or None for any."""


PEERS = {
    peer.module: peer
    for peer in (
        Peer("torch_ddp", "torch"),
        Peer("torch_powersgd", "torch"),
        Peer("torch_post_local_sgd", "torch"),
        Peer("torchft_local_sgd", "torchft", "0.2.0"),
        Peer("torchft_diloco", "torchft", "0.2.0"),
        Peer("hivemind_optimizer", "hivemind", "1.1.12"),
    )
}


def installed_version(package: str) -> str | None:
    """Returns the installed version of a package, or None if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def unavailable_reason(name: str) -> str | None:
    """Returns why a peer cannot run here, or None if it can.

    Raises ConfigurationError for an unknown name.
    """
    if name not in PEERS:
        raise unknown_name_error("peer", name, PEERS)
    peer = PEERS[name]
    version = installed_version(peer.package)
    if peer.version is None or version == peer.version:
        return None
    problem = (
        "which is not installed here" if version is None else f"and {version} is installed here"
    )
    return (
        f"peer {name} is {peer.package} {peer.version}, {problem}. Install it: "
        "pip install -c constraints.txt -r benchmarks/peers/requirements.txt"
    )


def load(name: str) -> ModuleType:
    """Imports a peer's module, which defines `Options` and `train`.

    Raises ConfigurationError if it cannot run.
    """
    if (reason := unavailable_reason(name)) is not None:
        raise ConfigurationError(reason)
    return importlib.import_module(f"peers.{name}")
