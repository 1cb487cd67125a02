"""What 1,000 attempts by strangers do to a run: nothing, or so it should be.

Three real ranks train with `ad_psgd`, so that the store, messages and Gloo all have open ports. A stranger on the same
machine, who can see the ports but does not know the secret, tries each of them in turn: with nonsense, with ZeroMQ's
own protocol, with messages that are too large, cut short or repeated, and with connections that say nothing. Then the
run has to end well, no attempt may have got in, and the processes may not have grown.

    python benchmarks/resilience/strangers.py            1,000 attempts, about two minutes
    python benchmarks/resilience/strangers.py --quick    70 attempts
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
from lasgd.network.store_server import HEAD
from lasgd.run_folder.records import read_run
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47)
"""With which ZeroMQ begins."""
WAIT_S = 0.05

TensorSlot = tuple[str, int]


def says(*words: bytes, pause_s: float = 0.0) -> Callable[[TensorSlot], bool]:
    """A stranger who says this; True if he is let in, which ZeroMQ confirms by READY."""

    def attempt(place: TensorSlot) -> bool:
        heard = b""
        with contextlib.suppress(OSError), socket.create_connection(place, timeout=WAIT_S) as connection:
            for word in words:
                connection.sendall(word)
                time.sleep(pause_s)
            while more := connection.recv(4096):
                heard += more
        return b"READY" in heard

    return attempt


def speaks_zeromq(secret: Secret | None) -> Callable[[TensorSlot], bool]:
    """A stranger with ZeroMQ, who guesses the secret or has none, and wants to write to the store and to a box."""

    def attempt(place: TensorSlot) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as guest:
            guest.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(guest, secret)
            events = guest.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
            guest.connect(f"tcp://{place[0]}:{place[1]}")
            guest.send_multipart([HEAD.pack(os.urandom(16), 1000), b"set", b"stranger", b"was here"])
            is_in = bool(events.poll(int(1000 * WAIT_S)))
            guest.disable_monitor()
            events.close(0)
            return is_in

    return attempt


ATTEMPTS: dict[str, Callable[[TensorSlot], bool]] = {
    "scans the port": says(),
    "sends nonsense": says(os.urandom(4096)),
    "stops in the middle": says(GREETING[:30]),
    "announces an exabyte": says(GREETING, b"\x06" + struct.pack(">Q", 2**60), b"x" * 65536),
    "talks slowly": says(*(GREETING[i : i + 1] for i in range(5)), pause_s=0.02),
    "takes a place in Gloo": says(struct.pack("q", 0), struct.pack("6Q", 112, 0, 0, 0, 64, 0) + bytes(64)),
    "writes without a key": speaks_zeromq(None),
    "writes with a wrong key": speaks_zeromq(Secret("a guess that is long enough")),
}


class Tape:
    """Stands between a client and the store, and keeps what the client says."""

    def __init__(self, store: TensorSlot):
        self._store, self.said = store, b""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        client, _ = self._listener.accept()
        store = socket.create_connection(self._store)
        threading.Thread(target=self._pass, args=(store, client, False), daemon=True).start()
        self._pass(client, store, True)

    def _pass(self, source: socket.socket, target: socket.socket, keeps: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if keeps:
                    self.said += data
                target.sendall(data)


def ports_of(run: psutil.Process) -> list[TensorSlot]:
    """Where the processes of the run listen."""
    found = set()
    for process in (run, *run.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            found |= {c.laddr[:2] for c in process.net_connections("tcp") if c.status == psutil.CONN_LISTEN}
    return sorted(found)


def megabytes(run: psutil.Process) -> float:
    """Memory of the largest process of the run."""
    sizes = [0]
    for process in (run, *run.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            sizes.append(process.memory_info().rss)
    return max(sizes) / 1e6


def place_and_secret(run: psutil.Process) -> tuple[TensorSlot, Secret]:
    """What the ranks know; the user who started them can read it."""
    for process in run.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            known = process.environ()
            if "LASGD_STORE" in known:
                host, _, number = known["LASGD_STORE"].partition(":")
                return (host, int(number)), Secret(known["LASGD_SECRET"])
    raise RuntimeError("the run has no ranks yet")


def attack(run: psutil.Process, attempts: int) -> dict[str, float]:
    """Makes that many attempts on a run that trains; returns how many got in, by kind."""
    store, secret = place_and_secret(run)
    tape = Tape(store)
    rank = StoreClient(tape.address, secret)
    rank.request("add", b"replayed", struct.pack("<q", 1), timeout_s=30)
    replay = says(tape.said)
    kinds = itertools.cycle([*ATTEMPTS.items(), ("repeats what a rank has said", replay)])
    places = itertools.cycle(ports_of(run))
    got_in = dict.fromkeys([*ATTEMPTS, "repeats what a rank has said"], 0.0)
    for number in range(attempts):
        what, attempt = next(kinds)
        got_in[what] += attempt(store if number % 3 == 0 else next(places))
    [count] = rank.request("add", b"replayed", struct.pack("<q", 0), timeout_s=30)
    [is_written] = rank.request("check", b"stranger", timeout_s=30)
    rank.close()
    got_in["repeats what a rank has said"] += int(count) - 1
    got_in["writes without a key"] += is_written == b"1"
    return got_in


def main() -> int:
    arguments = arguments_for("strangers", __doc__).parse_args()
    attempts, seconds = (72, 20) if arguments.quick else (1000, 120)
    options = ("--ranks", "3", "--algorithm", "ad_psgd", "--seconds", str(seconds), "--workers", "0")
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "run")
        command = [sys.executable, "-m", "lasgd", "train", *options, "--out", str(out)]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as started:
            run = psutil.Process(started.pid)
            while len(ports_of(run)) < 1 + 3 * 3:  # the store; Gloo and two boxes of each rank
                if started.poll() is not None:
                    raise RuntimeError("the run ended before the attack")
                time.sleep(0.2)
            time.sleep(2.0)
            before = megabytes(run)
            begin_s = time.monotonic()
            got_in = attack(run, attempts)
            attack_s, is_alive, grown = time.monotonic() - begin_s, started.poll() is None, megabytes(run) - before
            code = started.wait(600)
        status = read_run(out).status
    report = Report("strangers", run_card({"attempts": attempts, "seconds": seconds}, [arguments.seed]))
    report.figures = {"attack, s": attack_s, "got in": got_in}
    report.add(Bar("attempts that got in", sum(got_in.values()), at_most=0))
    report.add(
        Bar("runs that went on and ended well", float(is_alive and code == 0 and status == "finished"), at_least=1)
    )
    report.add(Bar("memory that the largest process has gained, MB", grown, at_most=100))
    return report.finish(where_to_store("strangers", arguments))


if __name__ == "__main__":
    sys.exit(main())
