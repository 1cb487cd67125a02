"""What a stranger can do to torchft's Lighthouse: why it does not say who is in a run of ours.

Two members ask for a quorum. A stranger knows nothing but the Lighthouse's address, which he finds by a scan of ports.

    pip install --no-deps torchft==0.2.0
    python benchmarks/torchft_lighthouse.py

The design note is docs/design/0017-membership-service.md.
"""

from __future__ import annotations

import importlib.util
import json
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

TIME_OUT = timedelta(seconds=4)


def rust_module() -> Any:
    """torchft's compiled part alone; the rest wants packages that this does not need."""
    folders = [Path(folder, "torchft") for folder in sys.path]
    found = next((file for folder in folders for file in folder.glob("_torchft*.so")), None)
    if found is None:
        sys.exit("torchft is missing: pip install --no-deps torchft==0.2.0")
    spec = importlib.util.spec_from_file_location("_torchft", found)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def quorum(torchft: Any, address: str, names: list[str]) -> list[str] | str:
    """Whom the Lighthouse names to the first of `names`, if all of them ask; or why it names nobody."""
    answers: dict[str, Any] = {}

    def ask(name: str) -> None:
        client = torchft.LighthouseClient(address, TIME_OUT)
        try:
            answer = client.quorum(
                replica_id=name, timeout=TIME_OUT, address="", store_address="127.0.0.1:1", step=0, world_size=1
            )
            answers[name] = sorted(member.replica_id for member in answer.participants)
        except Exception as error:
            answers[name] = f"{type(error).__name__}: {error}"[:100]

    threads = [threading.Thread(target=ask, args=(name,), daemon=True) for name in names]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(2 * TIME_OUT.total_seconds())
    return answers.get(names[0], "no answer")


def lighthouse(torchft: Any) -> Any:
    return torchft.LighthouseServer(
        "127.0.0.1:0", min_replicas=2, join_timeout_ms=500, quorum_tick_ms=50, heartbeat_timeout_ms=1000
    )


def beat(torchft: Any, address: str, names: list[str], ending: threading.Event) -> None:
    """Says again and again that members are there who will never ask for a quorum."""
    client = torchft.LighthouseClient(address, TIME_OUT)
    while not ending.wait(0.1):
        for name in names:
            client.heartbeat(name)


def main() -> int:
    torchft = rust_module()
    members = ["member-1", "member-2"]
    found: dict[str, Any] = {}

    server = lighthouse(torchft)
    found["alone"] = quorum(torchft, server.address(), members)
    server.shutdown()

    server = lighthouse(torchft)
    found["with a stranger who asks too"] = quorum(torchft, server.address(), [*members, "stranger-3"])
    server.shutdown()

    server, ending = lighthouse(torchft), threading.Event()
    ghosts = [f"ghost-{number}" for number in range(10, 20)]
    beating = threading.Thread(target=beat, args=(torchft, server.address(), ghosts, ending), daemon=True)
    beating.start()
    time.sleep(0.5)
    found["with a stranger who sends heartbeats of ten ghosts"] = quorum(torchft, server.address(), members)
    ending.set()
    beating.join()
    server.shutdown()

    print(json.dumps(found, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
