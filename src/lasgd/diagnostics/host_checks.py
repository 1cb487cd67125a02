"""What may be wrong on this host before a run."""

from __future__ import annotations

import os
import platform
import shutil
import socket
import sys
import time
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

import psutil

import lasgd
from lasgd.diagnostics.finding import Finding, wrong
from lasgd.errors import PeerError, counted
from lasgd.extras import EXTRAS
from lasgd.network.interfaces import configured_interface, interfaces, is_loopback, local_address
from lasgd.processes.cores import usable_cores

FREE_MEMORY_BYTES = 0.5e9
"""What a rank with a small model needs."""
FREE_DISK_BYTES = 1e9
OPEN_FILES = 1024


def findings(run_folder: Path) -> list[Finding]:
    """All that is looked at on this host alone. `run_folder` need not exist yet."""
    return [
        _versions(),
        _extras(),
        _processors(),
        _gpus(),
        _interface(),
        _name(),
        _open_files(),
        _disk(run_folder),
        _clock(),
    ]


def versions() -> dict[str, str]:
    """The versions that all ranks should share."""
    found = {"Python": platform.python_version()}
    for package in ("lasgd", "torch"):
        try:
            found[package] = version(package)
        except PackageNotFoundError:  # on the path, but not installed
            found[package] = "unknown"
    return found


def address_for_others() -> str:
    """The address at which other hosts probably reach this one; a loopback address if there is no other."""
    address = local_address("", configured_interface())
    if not is_loopback(address):
        return address
    others = [found for addresses in interfaces().values() for found in addresses if not is_loopback(found)]
    return next(iter(others), address)


def name_for_others() -> str:
    """By which name torchrun tells other hosts to look for a rank 0 on this one."""
    return socket.getfqdn()  # as torch.distributed.elastic does


def _versions() -> Finding:
    return Finding("versions", ", ".join(f"{name} {found}" for name, found in versions().items()))


def _extras() -> Finding:
    missing = [extra for extra, packages in EXTRAS.items() if any(find_spec(package) is None for package in packages)]
    there = ", ".join(extra for extra in EXTRAS if extra not in missing) or "none"
    more = f"; for more: pip install 'lasgd[{','.join(missing)}]'" if missing else ""
    return Finding("extras", there + more)


def _processors() -> Finding:
    memory = psutil.virtual_memory()
    found = (
        f"{counted(usable_cores(), 'core')}, {memory.available / 1e9:.1f} of {memory.total / 1e9:.1f} GB memory free"
    )
    if memory.available < FREE_MEMORY_BYTES:
        return wrong("computing", found, "End other programs, because a rank needs half a gigabyte at least.")
    return Finding("computing", found)


def _gpus() -> Finding:
    import torch

    if torch.cuda.is_available():
        names = [torch.cuda.get_device_name(device) for device in range(torch.cuda.device_count())]
        return Finding("GPUs", ", ".join(f"{names.count(name)} x {name}" for name in dict.fromkeys(names)))
    if not list(Path("/dev").glob("nvidia[0-9]*")):
        return Finding("GPUs", "none")
    cuda = torch.version.cuda
    if cuda is None:
        return wrong("GPUs", "there, but this PyTorch is built for CPUs", "Install a CUDA build of PyTorch.")
    remedy = f"Install an NVIDIA driver for CUDA {cuda}, or a PyTorch build for the driver that is there."
    return wrong("GPUs", "there, but PyTorch cannot use them", remedy)


def _interface() -> Finding:
    interface = configured_interface()
    try:
        address = address_for_others()
    except PeerError as error:
        return wrong("network", str(error), f"Set GLOO_SOCKET_IFNAME to one of {', '.join(interfaces())}, or unset it.")
    if is_loopback(address):
        return Finding("network", "this host has no address for others; enough for ranks on one host")
    name = interface or next((name for name, found in interfaces().items() if address in found), "unknown interface")
    return Finding("network", f"other hosts reach this one at {address} ({name})")


def _name() -> Finding:
    name = name_for_others()
    try:
        addresses = addresses_of(name)
    except OSError:
        found = f"this host calls itself {name!r}, which stands for no address"
        return wrong("host name", found, f"Add the line `127.0.1.1 {name}` to /etc/hosts, for torchrun.")
    if name.partition(".")[0] == "localhost":
        found = "torchrun tells other hosts that this one is called 'localhost', and they would look at themselves"
        remedy = f"On several hosts, if you use --rdzv-backend c10d, add --local-addr {address_for_others()}."
        return Finding("host name", found, remedy)
    return Finding("host name", f"{name}, {', '.join(addresses)}")


def addresses_of(name: str) -> list[str]:
    """The addresses that the name stands for on this host. Raises OSError if there are none."""
    return sorted({str(found[4][0]) for found in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)})


def _open_files() -> Finding:
    if sys.platform == "win32":
        return Finding("open files", "not limited")
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if 0 <= limit < OPEN_FILES:
        found = f"a process may open {limit:,}, and needs several for each other rank and each image"
        return wrong("open files", found, f"Raise the limit with `ulimit -n {OPEN_FILES}` before you start.")
    return Finding("open files", f"{limit:,} for each process" if limit >= 0 else "not limited")


def _disk(run_folder: Path) -> Finding:
    there = next(folder for folder in [run_folder.absolute(), *run_folder.absolute().parents] if folder.exists())
    free = shutil.disk_usage(there).free
    found = f"{free / 1e9:,.1f} GB free for {run_folder}"
    if not os.access(there, os.W_OK):
        return wrong("disk", f"nothing can be written in {there}", "Choose another run folder with --out.")
    if free < FREE_DISK_BYTES:
        return wrong("disk", found, "Free some space, or choose another run folder with --out.")
    return Finding("disk", found)


def _clock() -> Finding:
    now_s = time.time()
    found = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(now_s))
    if now_s < Path(lasgd.__file__).stat().st_mtime:
        return wrong(
            "clock", f"{found}, which is before lasgd was installed", "Set the clock, or start a time service."
        )
    return Finding("clock", found)
