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
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import zmq

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.library.communication.network.authentication import configure_client
from lasgd.library.communication.network.relay import DATA, ENVELOPE
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.network.store_server import REQUEST_HEADER
from lasgd.library.run_folder.records import read_run
from shared.emulated_runs import LighthouseRun
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from shared.sleeping_ranks import Workload, sleeping_ranks

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47)
"""The first bytes of a ZeroMQ CURVE handshake."""
WAIT_S = 0.05
FLOOD_CONNECTIONS = 900
"""The connections that a flood holds open, which fit within the usual limit of 1,024 file
descriptors."""

Address = tuple[str, int]


def raw_attack(*chunks: bytes, pause_s: float = 0.0) -> Callable[[Address], bool]:
    """Returns an attack that sends `chunks` over TCP and reports whether ZeroMQ accepted it with
    READY.
    """

    def attempt(endpoint: Address) -> bool:
        response = b""
        with (
            contextlib.suppress(OSError),
            socket.create_connection(endpoint, timeout=WAIT_S) as connection,
        ):
            for chunk in chunks:
                connection.sendall(chunk)
                time.sleep(pause_s)
            while more := connection.recv(4096):
                response += more
        return b"READY" in response

    return attempt


def zeromq_attack(secret: Secret | None) -> Callable[[Address], bool]:
    """Returns an attack that attempts a ZeroMQ write with `secret` and reports whether the
    handshake succeeded.
    """

    def attempt(endpoint: Address) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(dealer, secret)
            events = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
            dealer.connect(f"tcp://{endpoint[0]}:{endpoint[1]}")
            dealer.send_multipart(
                [REQUEST_HEADER.pack(os.urandom(16), 1000), b"set", b"attacker", b"was here"]
            )
            is_accepted = bool(events.poll(int(1000 * WAIT_S)))
            dealer.disable_monitor()
            events.close(0)
            return is_accepted

    return attempt


def relay_attack(secret: Secret | None) -> Callable[[Address], bool]:
    """Returns an attack that sends a packet for another process with `secret` and reports whether
    anything replied.
    """

    def attempt(endpoint: Address) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(dealer, secret)
            dealer.connect(f"tcp://{endpoint[0]}:{endpoint[1]}")
            dealer.send_multipart(
                [ENVELOPE.pack(DATA, os.urandom(8), os.urandom(8)), os.urandom(1000)]
            )
            return bool(dealer.poll(int(1000 * WAIT_S)))

    return attempt


ATTEMPTS: dict[str, Callable[[Address], bool]] = {
    "scans the port": raw_attack(),
    "sends random bytes": raw_attack(os.urandom(4096)),
    "truncates the handshake": raw_attack(GREETING[:30]),
    "announces an exabyte": raw_attack(GREETING, b"\x06" + struct.pack(">Q", 2**60), b"x" * 65536),
    "sends slowly": raw_attack(*(GREETING[i : i + 1] for i in range(5)), pause_s=0.02),
    "impersonates a Gloo rank": raw_attack(
        struct.pack("q", 0), struct.pack("6Q", 112, 0, 0, 0, 64, 0) + bytes(64)
    ),
    "writes without a key": zeromq_attack(None),
    "writes with a wrong key": zeromq_attack(Secret("a guess that is long enough")),
    "uses the relay without a key": relay_attack(None),
    "uses the relay with a wrong key": relay_attack(Secret("a guess that is long enough")),
}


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
    rank.request("add", b"replayed", struct.pack("<q", 1), timeout_s=30)
    replay = raw_attack(proxy.recording)
    kinds = itertools.cycle([*ATTEMPTS.items(), ("replays a rank's traffic", replay)])
    endpoints, choices = listening_addresses(run), random.Random(0)
    successes = dict.fromkeys([*ATTEMPTS, "replays a rank's traffic"], 0.0)
    for number in range(attempts):
        what, attempt = next(kinds)
        successes[what] += attempt(store if number % 3 == 0 else choices.choice(endpoints))
    [count] = rank.request("add", b"replayed", struct.pack("<q", 0), timeout_s=30)
    [is_written] = rank.request("check", b"attacker", timeout_s=30)
    rank.close()
    successes["replays a rank's traffic"] += int(count) - 1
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


def flood(endpoints: Sequence[Address], seconds: float, watch: Callable[[], None]) -> int:
    """Opens connections as fast as possible, calls `watch` after every hundred, and returns how
    many it has opened.

    They are idle, stop within the handshake or send random bytes, and come from the ranks' address
    and seven others.
    """
    held, choices, end_s = deque[socket.socket](), random.Random(0), time.monotonic() + seconds
    payloads = (b"", GREETING, os.urandom(4096))
    for count in itertools.count():
        if time.monotonic() > end_s:
            break
        held.append(connection := socket.socket())
        connection.setblocking(False)
        # frees the port at once
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with contextlib.suppress(OSError):
            connection.bind((f"127.0.0.{choices.randint(1, 8)}", 0))
            connection.connect_ex(choices.choice(endpoints))
            connection.send(choices.choice(payloads))
        if len(held) > FLOOD_CONNECTIONS:
            held.popleft().close()
        if count % 100 == 0:
            watch()
    for connection in held:
        connection.close()
    return count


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
