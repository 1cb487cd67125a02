"""Attacks training runs from an unauthenticated client, and floods one.

Three real ranks train with `ad_psgd`, so the store, the point-to-point transport and Gloo all have
open ports. A second run is elastic and encrypted, so the lighthouse with its relay and every rank's
listener have. A local client without the secret attacks each port with random bytes, ZeroMQ
handshakes, oversized, truncated and replayed messages, and idle connections. No attempt may
succeed, the runs must finish, and their memory must stay bounded. Finally, all ports of an
unprivileged elastic run are flooded, which must evict no member.

    python benchmarks/resilience/attacks.py
        1,000 attempts and a flood of 30 s, about three minutes
    python benchmarks/resilience/attacks.py --quick
        72 attempts and a flood of 5 s
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from emulated_runs import LighthouseRun
from lasgd.communication.network.secret import Secret
from lasgd.communication.network.store_client import StoreClient
from lasgd.storage.run_folder.records import read_run
from port_attacks import ATTEMPTS, Address, flood, raw_attack
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from sleeping_ranks import Workload, sleeping_ranks


class RecordingProxy:
    """A TCP proxy to the store that records the client's bytes for a replay attack."""

    def __init__(self, store: Address):
        self._store, self.recording = store, b""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        client, _ = self._listener.accept()
        store = socket.create_connection(self._store)
        threading.Thread(target=self._forward, args=(store, client, False), daemon=True).start()
        self._forward(client, store, True)

    def _forward(self, source: socket.socket, target: socket.socket, should_record: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if should_record:
                    self.recording += data
                target.sendall(data)


def listening_addresses(run: psutil.Process) -> list[Address]:
    """Returns the addresses on which the processes of the run listen."""
    addresses = set()
    for process in (run, *run.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            addresses |= {
                c.laddr[:2]
                for c in process.net_connections("tcp")
                if c.status == psutil.CONN_LISTEN
            }
    return sorted(addresses)


def max_rss_mb(run: psutil.Process) -> float:
    """Returns the resident memory of the run's largest process in MB."""
    sizes = [0]
    for process in (run, *run.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            sizes.append(process.memory_info().rss)
    return max(sizes) / 1e6


def read_store_config(run: psutil.Process) -> tuple[Address, Secret]:
    """Reads the store address and the secret from the environment of a rank process."""
    for process in run.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            environment = process.environ()
            if address := environment.get("LASGD_LIGHTHOUSE") or environment.get("LASGD_STORE"):
                host, _, number = address.partition(":")
                return (host, int(number)), Secret(environment["LASGD_SECRET"])
    raise RuntimeError("the run has no ranks yet")


def attack(run: psutil.Process, attempts: int) -> dict[str, float]:
    """Attacks a running job `attempts` times and counts the successes by kind of attack."""
    store, secret = read_store_config(run)
    proxy = RecordingProxy(store)
    rank = StoreClient(proxy.address, secret)
    rank.request("set", b"replayed", b"1", timeout_s=30)
    replay = raw_attack(proxy.recording)
    rank.request("set", b"replayed", b"0", timeout_s=30)
    kinds = itertools.cycle([*ATTEMPTS.items(), ("replays a rank's traffic", replay)])
    endpoints, choices = listening_addresses(run), random.Random(0)
    successes = dict.fromkeys([*ATTEMPTS, "replays a rank's traffic"], 0.0)
    for number in range(attempts):
        what, attempt = next(kinds)
        successes[what] += attempt(store if number % 3 == 0 else choices.choice(endpoints))
    [count] = rank.request("get", b"replayed", timeout_s=30)
    [is_written] = rank.request("check", b"attacker", timeout_s=30)
    rank.close()
    successes["replays a rank's traffic"] += int(count)
    successes["writes without a key"] += is_written == b"1"
    return successes


def attack_run(
    options: Sequence[str], transport: str, ports: int, attempts: int, seconds: int
) -> dict[str, Any]:
    """Starts `lasgd train` with three ranks, waits until it has `ports` open, attacks it, and
    returns the figures.
    """
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "run")
        command = [
            sys.executable,
            "-m",
            "lasgd",
            "train",
            "--ranks",
            "3",
            "--workers",
            "0",
            "--out",
            str(out),
            *options,
        ]
        command += ["--seconds", str(seconds), "--condition", "step=50ms"]
        environment = os.environ | {"LASGD_TRANSPORT": transport}
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment) as launcher:
            run = psutil.Process(launcher.pid)
            while len(listening_addresses(run)) < ports or not (out / "progress.jsonl").exists():
                if launcher.poll() is not None:
                    raise RuntimeError("the run ended before the attack")
                time.sleep(0.2)
            time.sleep(2.0)
            before_mb, begin_s = max_rss_mb(run), time.monotonic()
            successes = attack(run, attempts)
            figures = {
                "attack, s": time.monotonic() - begin_s,
                "growth, MB": max_rss_mb(run) - before_mb,
            }
            has_finished = launcher.poll() is None and launcher.wait(600) == 0
        return figures | {
            "got in": successes,
            "finished": has_finished and read_run(out).status == "finished",
        }


def flood_run(seconds: float) -> dict[str, Any]:
    """Floods the lighthouse and the listeners of three unprivileged ranks; returns the figures."""
    with LighthouseRun("127.0.0.1", 3, is_unprivileged=True) as run:
        run.start_lighthouse(is_new=True)
        with sleeping_ranks(run, 3, Workload(100_000, config={"transport": "zeromq"})) as ranks:
            begin_s = ranks.wait_started()
            processes = [
                psutil.Process(process.pid) for process in (run.lighthouse, *run.processes)
            ]
            endpoints = [address for each in processes for address in listening_addresses(each)]
            descriptors = []
            count = flood(
                endpoints, seconds, lambda: descriptors.extend(each.num_fds() for each in processes)
            )
            gap_s = ranks.longest_gap_s("round", ranks.indices, begin_s)
            ranks.wait_averaging(ranks.indices, time.monotonic())
            return {
                "ports": len(endpoints),
                "connections": count,
                "most file descriptors": max(descriptors),
                "longest time without a round, s": gap_s,
                "membership changes": ranks.membership_changes(begin_s),
                "identical": ranks.wait_identical(ranks.indices),
            }


def main() -> int:
    arguments = make_parser("attacks", __doc__).parse_args()
    attempts, seconds, flood_s = (72, 20, 5) if arguments.quick else (1000, 90, 30)
    with ThreadPoolExecutor() as threads:
        static = threads.submit(
            attack_run, ["--algorithm", "ad_psgd"], "gloo", 1 + 3 * 2, attempts // 2, seconds
        )
        elastic = threads.submit(attack_run, ["--elastic"], "zeromq", 1 + 3, attempts // 2, seconds)
    runs = {"static": static.result(), "elastic": elastic.result()}
    flooded = flood_run(flood_s)
    settings = {"attempts": attempts, "seconds": seconds, "flood_s": flood_s}
    report = Report(
        "attacks", run_card(settings, [arguments.seed]), figures=runs | {"flood": flooded}
    )
    report.add(
        Bar(
            "successful attacks",
            sum(sum(run["got in"].values()) for run in runs.values()),
            at_most=0,
        )
    )
    report.add(Bar("both runs finished normally", all(run["finished"] for run in runs.values())))
    growth_mb = max(run["growth, MB"] for run in runs.values())
    report.add(Bar("memory growth of the largest process, MB", growth_mb, at_most=100))
    report.add(Bar("membership changes during a flood", flooded["membership changes"], at_most=0))
    report.add(
        Bar("the flooded run finishes with the same model on all ranks", flooded["identical"])
    )
    report.notes.append(
        f"The flood opened {flooded['connections']:,} connections to {flooded['ports']} ports. The "
        f"longest time without a round was {flooded['longest time without a round, s']:.1f} s, and "
        f"no process had more than {flooded['most file descriptors']} open file descriptors."
    )
    return report.finish(result_path("attacks", arguments))


if __name__ == "__main__":
    sys.exit(main())
