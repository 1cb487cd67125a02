"""Attacks a training run 1,000 times from an unauthenticated client.

Three real ranks train with `ad_psgd`, so the store, the point-to-point transport and Gloo all have open ports. A local
client without the secret attacks each port with random bytes, ZeroMQ handshakes, oversized, truncated and replayed
messages, and idle connections. No attempt may succeed, the run must finish, and its memory must stay bounded.

    python benchmarks/resilience/attacks.py            1,000 attempts, about two minutes
    python benchmarks/resilience/attacks.py --quick    72 attempts
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import zmq

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.network.authentication import configure_client
from lasgd.network.secret import Secret
from lasgd.network.store_client import StoreClient
from lasgd.network.store_server import REQUEST_HEADER
from lasgd.run_folder.records import read_run
from shared.reporting import Bar, Report, make_parser, result_path, run_card

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47)
"""The first bytes of a ZeroMQ CURVE handshake."""
WAIT_S = 0.05

Address = tuple[str, int]


def raw_attack(*chunks: bytes, pause_s: float = 0.0) -> Callable[[Address], bool]:
    """Returns an attack that sends `chunks` over TCP and reports whether ZeroMQ accepted it with READY."""

    def attempt(endpoint: Address) -> bool:
        response = b""
        with contextlib.suppress(OSError), socket.create_connection(endpoint, timeout=WAIT_S) as connection:
            for chunk in chunks:
                connection.sendall(chunk)
                time.sleep(pause_s)
            while more := connection.recv(4096):
                response += more
        return b"READY" in response

    return attempt


def zeromq_attack(secret: Secret | None) -> Callable[[Address], bool]:
    """Returns an attack that attempts a ZeroMQ write with `secret` and reports whether the handshake succeeded."""

    def attempt(endpoint: Address) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(dealer, secret)
            events = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
            dealer.connect(f"tcp://{endpoint[0]}:{endpoint[1]}")
            dealer.send_multipart([REQUEST_HEADER.pack(os.urandom(16), 1000), b"set", b"attacker", b"was here"])
            is_accepted = bool(events.poll(int(1000 * WAIT_S)))
            dealer.disable_monitor()
            events.close(0)
            return is_accepted

    return attempt


ATTEMPTS: dict[str, Callable[[Address], bool]] = {
    "scans the port": raw_attack(),
    "sends random bytes": raw_attack(os.urandom(4096)),
    "truncates the handshake": raw_attack(GREETING[:30]),
    "announces an exabyte": raw_attack(GREETING, b"\x06" + struct.pack(">Q", 2**60), b"x" * 65536),
    "sends slowly": raw_attack(*(GREETING[i : i + 1] for i in range(5)), pause_s=0.02),
    "impersonates a Gloo rank": raw_attack(struct.pack("q", 0), struct.pack("6Q", 112, 0, 0, 0, 64, 0) + bytes(64)),
    "writes without a key": zeromq_attack(None),
    "writes with a wrong key": zeromq_attack(Secret("a guess that is long enough")),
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
            addresses |= {c.laddr[:2] for c in process.net_connections("tcp") if c.status == psutil.CONN_LISTEN}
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
            if "LASGD_STORE" in environment:
                host, _, number = environment["LASGD_STORE"].partition(":")
                return (host, int(number)), Secret(environment["LASGD_SECRET"])
    raise RuntimeError("the run has no ranks yet")


def attack(run: psutil.Process, attempts: int) -> dict[str, float]:
    """Attacks a running job `attempts` times and returns the number of successes by kind of attack."""
    store, secret = read_store_config(run)
    proxy = RecordingProxy(store)
    rank = StoreClient(proxy.address, secret)
    rank.request("add", b"replayed", struct.pack("<q", 1), timeout_s=30)
    replay = raw_attack(proxy.recording)
    kinds = itertools.cycle([*ATTEMPTS.items(), ("replays a rank's traffic", replay)])
    endpoints = itertools.cycle(listening_addresses(run))
    successes = dict.fromkeys([*ATTEMPTS, "replays a rank's traffic"], 0.0)
    for number in range(attempts):
        what, attempt = next(kinds)
        successes[what] += attempt(store if number % 3 == 0 else next(endpoints))
    [count] = rank.request("add", b"replayed", struct.pack("<q", 0), timeout_s=30)
    [is_written] = rank.request("check", b"attacker", timeout_s=30)
    rank.close()
    successes["replays a rank's traffic"] += int(count) - 1
    successes["writes without a key"] += is_written == b"1"
    return successes


def main() -> int:
    arguments = make_parser("attacks", __doc__).parse_args()
    attempts, seconds = (72, 20) if arguments.quick else (1000, 120)
    options = ("--ranks", "3", "--algorithm", "ad_psgd", "--seconds", str(seconds), "--workers", "0")
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "run")
        command = [sys.executable, "-m", "lasgd", "train", *options, "--out", str(out)]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as launcher:
            run = psutil.Process(launcher.pid)
            while len(listening_addresses(run)) < 1 + 3 * 3:  # the store; Gloo and two channels of each rank
                if launcher.poll() is not None:
                    raise RuntimeError("the run ended before the attack")
                time.sleep(0.2)
            time.sleep(2.0)
            before = max_rss_mb(run)
            begin_s = time.monotonic()
            successes = attack(run, attempts)
            attack_s, is_alive, growth_mb = (
                time.monotonic() - begin_s,
                launcher.poll() is None,
                max_rss_mb(run) - before,
            )
            code = launcher.wait(600)
        status = read_run(out).status
    report = Report("attacks", run_card({"attempts": attempts, "seconds": seconds}, [arguments.seed]))
    report.figures = {"attack, s": attack_s, "got in": successes}
    report.add(Bar("successful attacks", sum(successes.values()), at_most=0))
    report.add(Bar("runs that finished normally", float(is_alive and code == 0 and status == "finished"), at_least=1))
    report.add(Bar("memory growth of the largest process, MB", growth_mb, at_most=100))
    return report.finish(result_path("attacks", arguments))


if __name__ == "__main__":
    sys.exit(main())
