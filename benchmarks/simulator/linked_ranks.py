"""Runs ranks as processes in network namespaces, with links shaped as in `lasgd train`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from shared.reporting import FOLDER

_PORT = "29500"  # in a namespace of its own every port is free
_TIMEOUT_S = 300.0


def run_script(
    script: Path, arguments: Any, world_size: int, bandwidth_bytes_per_s: float
) -> list[Any]:
    """Runs `script` once per rank with `arguments` as JSON, and returns the JSON that each rank
    printed.

    Raises ConfigurationError if network namespaces are unavailable, and RuntimeError if a rank
    fails.
    """
    from lasgd.communication.network.secret import Secret
    from lasgd.emulation.network_namespaces import ShapedNetwork

    secret = Secret.generate()

    with ShapedNetwork(world_size, bandwidth_bytes_per_s) as network:
        ranks = [
            subprocess.Popen(
                [*network.command_prefix(rank), sys.executable, str(script), json.dumps(arguments)],
                env=os.environ
                | network.environment(rank)
                | secret.environment()
                | {
                    "RANK": str(rank),
                    "WORLD_SIZE": str(world_size),
                    "MASTER_ADDR": network.rank_address(0),
                    "MASTER_PORT": _PORT,
                    "OMP_NUM_THREADS": "1",
                    "PYTHONPATH": os.pathsep.join([str(FOLDER), os.environ.get("PYTHONPATH", "")]),
                },
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank in range(world_size)
        ]
        try:
            outputs = [rank.communicate(timeout=_TIMEOUT_S)[0] for rank in ranks]
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
    if any(rank.returncode for rank in ranks):
        raise RuntimeError(
            f"the ranks of {script.name} ended with {[rank.returncode for rank in ranks]}"
        )
    return [json.loads(text) for text in outputs]
