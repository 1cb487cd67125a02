"""Checks this host's packages, memory, GPUs, network interface, name, limits and disk."""

from __future__ import annotations

import os
import platform
import shutil
import socket
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import psutil

from lasgd.errors import PeerError, format_count
from lasgd.network.messaging.interfaces import (
    configured_interface,
    interfaces,
    is_loopback,
    local_address,
)
from lasgd.system import host
from lasgd.system.extras import EXTRAS
from lasgd.system.host import usable_cores
from lasgd.version import __version__

MIN_FREE_MEMORY_BYTES = 0.5e9  # for one rank with a small model
MIN_FREE_DISK_BYTES = 1e9
MIN_OPEN_FILES = 1024


@dataclass(frozen=True)
class DiagnosticResult:
    """The result of one diagnostic check.

    Only a problem that prevents a run is an error. The remedy of any other result is advice.
    """

    topic: str
    detail: str
    remedy: str = ""
    is_error: bool = False


def failure(topic: str, detail: str, remedy: str) -> DiagnosticResult:
    """Returns the result of a failed check, with a one-sentence remedy."""
    return DiagnosticResult(topic, detail, remedy, is_error=True)


def check_host(run_folder: Path) -> list[DiagnosticResult]:
    """Runs all checks of the local host and returns their results.

    `run_folder` need not exist yet.
    """
    return [
        _check_versions(),
        _check_extras(),
        _check_memory(),
        _check_gpus(),
        _check_interface(),
        _check_hostname(),
        _check_open_files(),
        _check_disk(run_folder),
    ]


def external_address() -> str:
    """Returns the address at which other hosts probably reach this host, or a loopback address."""
    address = local_address("", configured_interface())
    if not is_loopback(address):
        return address
    for addresses in interfaces().values():
        for candidate in addresses:
            if not is_loopback(candidate):
                return candidate
    return address


def _check_versions() -> DiagnosticResult:
    import torch

    detail = (
        f"{host.NAME} {platform.machine()}, Python {platform.python_version()}, "
        f"lasgd {__version__}, torch {torch.__version__}"
    )
    return DiagnosticResult("versions", detail)


def _check_extras() -> DiagnosticResult:
    installed = []
    missing = []
    for extra, packages in EXTRAS.items():
        if all(find_spec(package) is not None for package in packages):
            installed.append(extra)
        else:
            missing.append(extra)
    detail = ", ".join(installed) or "none"
    if missing:
        detail += f"; for more: pip install '.[{','.join(missing)}]' in lasgd's source folder"
    return DiagnosticResult("extras", detail)


def _check_memory() -> DiagnosticResult:
    memory = psutil.virtual_memory()
    cores = format_count(usable_cores(), "core")
    detail = f"{cores}, {memory.available / 1e9:.1f} of {memory.total / 1e9:.1f} GB memory free"
    if memory.available < MIN_FREE_MEMORY_BYTES:
        return DiagnosticResult(
            "CPUs", detail, "Close other programs: a rank needs at least 0.5 GB."
        )
    return DiagnosticResult("CPUs", detail)


def _check_gpus() -> DiagnosticResult:
    import torch

    if torch.cuda.is_available():
        names = [torch.cuda.get_device_name(device) for device in range(torch.cuda.device_count())]
        return DiagnosticResult(
            "GPUs", ", ".join(f"{names.count(name)} x {name}" for name in dict.fromkeys(names))
        )
    # The device files tell a host without GPUs from a host whose GPUs PyTorch cannot use.
    if not host.has_nvidia_gpu():
        return DiagnosticResult("GPUs", "none")
    cuda = torch.version.cuda
    if cuda is None:
        return DiagnosticResult(
            "GPUs",
            "present, but this PyTorch is built for CPUs",
            "Install a CUDA build of PyTorch.",
        )
    remedy = (
        f"Install an NVIDIA driver for CUDA {cuda}, or a PyTorch build for the installed driver."
    )
    return DiagnosticResult("GPUs", "present, but PyTorch cannot use them", remedy)


def _check_interface() -> DiagnosticResult:
    interface = configured_interface()
    try:
        address = external_address()
    except PeerError as error:
        return failure(
            "network",
            str(error),
            f"Set GLOO_SOCKET_IFNAME to one of {', '.join(interfaces())}, or unset it.",
        )
    if is_loopback(address):
        return DiagnosticResult(
            "network", "this host has only a loopback address, which is enough for single-host runs"
        )
    name = interface or _interface_with(address)
    return DiagnosticResult(
        "network", f"other hosts reach this one at {address} (interface {name})"
    )


def _interface_with(address: str) -> str:
    for name, addresses in interfaces().items():
        if address in addresses:
            return name
    return "unknown interface"


def _check_hostname() -> DiagnosticResult:
    name = socket.getfqdn()  # the name that torchrun advertises to other hosts
    try:
        addresses = _resolve_hostname(name)
    except OSError:
        detail = f"{name!r} does not resolve to an address"
        return DiagnosticResult(
            "host name",
            detail,
            f"If you use torchrun, add `127.0.1.1 {name}` to {host.HOSTS_FILE}.",
        )
    if name.partition(".")[0] == "localhost":
        detail = (
            "torchrun advertises this host as 'localhost', which other hosts cannot use to reach it"
        )
        remedy = (
            "Under torchrun on several hosts, name the network interface in GLOO_SOCKET_IFNAME. "
            "If you use --rdzv-backend c10d, also add --local-addr "
            f"{external_address()}."
        )
        return DiagnosticResult("host name", detail, remedy)
    return DiagnosticResult("host name", f"{name}, {', '.join(addresses)}")


def _resolve_hostname(name: str) -> list[str]:
    """Resolves a host name to its IP addresses. Raises OSError if it has none."""
    return sorted(
        {str(entry[4][0]) for entry in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)}
    )


def _check_open_files() -> DiagnosticResult:
    limit = host.raise_open_file_limit()
    if limit is None:
        return DiagnosticResult("open files", "not limited")
    if limit < MIN_OPEN_FILES:
        detail = (
            f"a process may open {limit:,} files, and needs several for each other rank and each "
            "image"
        )
        return DiagnosticResult(
            "open files",
            detail,
            f"Raise the limit with `ulimit -n {MIN_OPEN_FILES}` before you start.",
        )
    return DiagnosticResult("open files", f"{limit:,} per process")


def _check_disk(run_folder: Path) -> DiagnosticResult:
    # The run folder may not exist yet. It will be created in its nearest existing ancestor.
    existing = run_folder.absolute()
    while not existing.exists():
        existing = existing.parent
    free = shutil.disk_usage(existing).free
    detail = f"{free / 1e9:,.1f} GB free for {run_folder}"
    if not os.access(existing, os.W_OK):
        return DiagnosticResult(
            "disk", f"{existing} is not writable", "Choose another run folder with --out."
        )
    if free < MIN_FREE_DISK_BYTES:
        return DiagnosticResult(
            "disk", detail, "Free some space, or choose another run folder with --out."
        )
    return DiagnosticResult("disk", detail)
