"""Runs a program on emulated hosts that share one GPU, with real NCCL.

    python benchmarks/gpu/card.py      fails with one sentence if this machine cannot

The ranks take turns on the card. Without one, they can use the simulated device instead.
"""

import json
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import namespaces_unavailable_reason

PROGRAMS = Path(__file__).resolve().parent / "programs"
TIMEOUT_S = 120.0


class Finished(NamedTuple):
    """What the ranks of a program have printed."""

    results: list[dict[str, Any]]
    """The JSON after RESULT, by rank."""
    logs: list[str]
    """The output of each host."""


def has_card() -> bool:
    """Returns whether this PyTorch has NCCL and a GPU."""
    import torch

    return torch.distributed.is_nccl_available() and torch.cuda.device_count() > 0


def find_obstacle(is_simulated: bool = False) -> str:
    """Returns why this machine cannot emulate hosts with GPUs, as one sentence, or ""."""
    if not is_simulated and not has_card():
        return f"This needs an NVIDIA GPU with NCCL, and the PyTorch of {sys.executable} has none."
    if reason := namespaces_unavailable_reason():
        return f"This needs emulated hosts, but {reason}."
    return ""


def mbit(rate: float) -> Link:
    """Returns a link with so many Mbit/s in each direction."""
    return Link(rate * 1e6 / 8, rate * 1e6 / 8)


def run_on_card(
    method: str,
    command: Sequence[object],
    link: Link,
    layout: tuple[int, int] = (2, 1),
    variables: Mapping[str, str] | None = None,
    *,
    is_simulated: bool = False,
    uses_torchrun: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> Finished:
    """Like `run_on_hosts`, for one of the PROGRAMS. Raises RuntimeError if a rank fails."""
    name, *arguments = command
    variables = {"HF_HUB_OFFLINE": "1", "NCCL_IB_DISABLE": "1", **(variables or {})}
    if is_simulated:
        import simulated_device

        variables |= simulated_device.environment("cuda")
    with tempfile.TemporaryDirectory() as folder:
        outcome = run_on_hosts(
            method,
            [PROGRAMS / str(name), *arguments],
            Path(folder),
            link,
            layout,
            variables,
            uses_torchrun=uses_torchrun or layout[1] > 1,
            is_warm=True,
            has_nat=False,
            timeout_s=timeout_s,
        )
    outcome.check()
    results = map(json.loads, re.findall(r"RESULT (\{.*\})", "".join(outcome.logs)))
    return Finished(sorted(results, key=lambda result: result["rank"]), outcome.logs)


if __name__ == "__main__":
    sys.exit(find_obstacle() or None)
