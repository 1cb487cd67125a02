"""Which operating system this is, and what it reports about the machine and its resources."""

from __future__ import annotations

import contextlib
import os
import platform
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import psutil

if sys.platform != "win32":
    import resource

IS_LINUX = sys.platform == "linux"
IS_WINDOWS = sys.platform == "win32"
NAME = {"linux": "Linux", "darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)

WORKER_START_METHOD = "fork" if IS_LINUX else "spawn"
"""How data loader workers are started. Windows cannot fork, and on macOS it is unsafe."""

HAS_FULL_TCP_STORE = not IS_WINDOWS
"""Whether PyTorch's TCPStore has its default backend, libuv, and can adopt a socket. Both features
are missing on Windows."""

NEEDS_TCP_RETRANSMISSION_LIMIT = IS_LINUX
"""Whether sockets need a time limit on retransmissions. Linux retransmits to a dead peer for 15
minutes. Windows gives up sooner by itself, Wine rejects the socket option, and ZeroMQ ignores it on
macOS."""

HOSTS_FILE = r"C:\Windows\System32\drivers\etc\hosts" if IS_WINDOWS else "/etc/hosts"

WANTED_OPEN_FILES = 4096
"""The limit on open files that lasgd asks for. A rank needs several descriptors for each other
rank, and macOS starts processes with a limit of 256."""

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
NETWORK_NAMESPACE = Path("/proc/self/ns/net")

MAX_HOST_NAME_LENGTH = 40


def loopback_id() -> str | None:
    """Returns a random value that is equal for the processes that share a loopback interface.

    Only Linux provides such a value. Elsewhere the result is None, also under Wine, which can read
    /proc.
    """
    if IS_LINUX:
        # Linux draws a value at each boot, which its containers share.
        with contextlib.suppress(OSError):
            return BOOT_ID.read_text(encoding="ascii") + os.readlink(NETWORK_NAMESPACE)
    return None


def wsl_networking() -> Literal["nat", "mirrored"] | None:
    """Returns how WSL2 connects this Linux to the network, or None outside WSL2."""
    if not IS_LINUX or "microsoft-standard" not in platform.release():
        return None
    # Only mirrored networking creates this interface, which leads to Windows' loopback.
    if any(name == "loopback0" for _, name in socket.if_nameindex()):
        return "mirrored"
    return "nat"


def loopback_interface() -> str | None:
    """Returns the name under which Gloo finds the loopback interface, or None if there is none."""
    if IS_WINDOWS:
        return None
    return "lo" if IS_LINUX else "lo0"


def cpu_name() -> str:
    """Returns the model of the processor, or at least its architecture."""
    if IS_LINUX:
        with (
            contextlib.suppress(OSError),
            open("/proc/cpuinfo", encoding="utf-8", errors="replace") as lines,
        ):
            for line in lines:
                key, _, value = line.partition(":")
                if key.strip() == "model name":
                    return value.strip()
    return platform.processor() or platform.machine()


def has_nvidia_gpu() -> bool:
    """Returns whether NVIDIA's driver has found a GPU, whether or not PyTorch can use it."""
    if IS_WINDOWS:
        return Path(os.environ.get("SYSTEMROOT", ""), "System32", "nvcuda.dll").exists()
    return any(Path("/dev").glob("nvidia[0-9]*"))


def raise_open_file_limit() -> int | None:
    """Lets this process and its children open `WANTED_OPEN_FILES` files, if the system permits.

    Returns the resulting limit, or None if there is none.
    """
    if sys.platform == "win32":
        return None
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return None
    wanted = WANTED_OPEN_FILES
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft < wanted:
        # macOS may refuse a value below the hard limit, too.
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def host_name() -> str:
    """Returns the short name by which messages call this machine."""
    return socket.gethostname().partition(".")[0][:MAX_HOST_NAME_LENGTH] or "unnamed"


def restart_python(arguments: list[str], variables: dict[str, str]) -> None:
    """Replaces this process by a new Python. Returns only if that is impossible, as on Windows."""
    if not IS_WINDOWS:
        with contextlib.suppress(OSError):
            os.execve(sys.executable, [sys.executable, *arguments], os.environ | variables)


# CPU cores


def ranks_sharing_cores(environment: Mapping[str, str] = os.environ) -> int:
    """Returns how many ranks, including this one, run on the CPU cores of this process.

    Under torchrun all ranks of a host share its cores. Slurm's srun gives each rank its own cores.
    """
    is_one_task_per_rank = environment.get("SLURM_NTASKS") == environment.get("WORLD_SIZE", "")
    if is_one_task_per_rank:
        return 1
    return int(environment.get("LOCAL_WORLD_SIZE") or 1)


def usable_cores() -> int:
    """Returns the number of CPU cores in the affinity mask of this process."""
    if hasattr(os, "sched_getaffinity"):  # only Linux has it
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


# Memory


CGROUP = Path("/sys/fs/cgroup")


def available_memory_bytes() -> int:
    """Returns the memory that this process may still allocate on its machine and in its cgroup."""
    available = psutil.virtual_memory().available
    if not IS_LINUX:
        return available
    try:
        limit = int((CGROUP / "memory.max").read_text())
        used = int((CGROUP / "memory.current").read_text())
        statistics = dict(map(str.split, (CGROUP / "memory.stat").read_text().splitlines()))
        # Reading a dataset fills the page cache, which the kernel frees when memory is needed.
        used -= int(statistics["active_file"]) + int(statistics["inactive_file"])
    except (OSError, ValueError, KeyError):  # there is no control group, or its limit is "max"
        return available
    return min(available, max(0, limit - used))
