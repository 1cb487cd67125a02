"""Third parties on an emulated network: bulk transfers, a packet capture, and a proxy that tampers
with TCP streams.
"""

from __future__ import annotations

import contextlib
import json
import random
import select
import socket
import struct
import subprocess
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from emulated_runs import enter_namespace
from lasgd.lab.emulation.network_namespaces import ShapedNetwork

_SO_ORIGINAL_DST = 80
_TCP_NOTSENT_LOWAT = 25  # from linux/tcp.h; portable builds of Python lack the name


def run_in(network: ShapedNetwork, role: str, *command: str) -> str:
    """Runs a command in the namespace of `role` and returns its output."""
    command = (*network.command_prefix(0)[:-1], network.namespace(role), *command)
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout


def socket_in(network: ShapedNetwork, role: str) -> socket.socket:
    """Returns a new TCP socket in the namespace of `role`."""
    with ThreadPoolExecutor(
        1, initializer=enter_namespace, initargs=(network.namespace(role),)
    ) as thread:
        return thread.submit(socket.socket).result()


def queue_delays_s(network: ShapedNetwork, rank: int) -> list[float]:
    """Returns how long a packet would now wait in each of the two queues of a rank's router."""
    queues = json.loads(run_in(network, f"router{rank}", "tc", "-s", "-j", "qdisc", "show"))
    return [
        queue["backlog"] / queue["options"]["rate"] for queue in queues if queue["kind"] == "tbf"
    ]


@contextlib.contextmanager
def bulk_transfers(network: ShapedNetwork, connections: int) -> Iterator[None]:
    """Keeps `connections` TCP connections on every link busy in both directions.

    They use Reno, which fills queues.
    """
    data, is_over, ends = bytes(2**15), threading.Event(), []

    def prepare(end: socket.socket) -> socket.socket:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        end.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, len(data))
        end.setblocking(False)
        return stack.enter_context(end)

    def transfer() -> None:
        while not is_over.wait(0.25):
            with contextlib.suppress(BlockingIOError):
                while True:
                    ends.append(prepare(listener.accept()[0]))
            for end in ends:
                with contextlib.suppress(OSError):
                    end.send(data)
                with contextlib.suppress(OSError):
                    end.recv(2**18)

    with contextlib.ExitStack() as stack:
        listener = prepare(socket.create_server((network.host_address, 0), backlog=1024))
        for rank in list(range(network.world_size)) * connections:
            ends.append(prepare(socket_in(network, f"r{rank}")))
            ends[-1].connect_ex(listener.getsockname())
        thread = threading.Thread(target=transfer)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


@contextlib.contextmanager
def packet_capture(network: ShapedNetwork) -> Iterator[bytearray]:
    """Captures all packets that enter the hub with tcpdump.

    The result holds them when the block has ended.
    """
    packets = bytearray()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "capture")
        command = [
            "tcpdump",
            "-n",
            "-i",
            "any",
            "-B",
            "32768",
            "--immediate-mode",
            "-U",
            "-w",
            "-",
            "inbound",
        ]
        prefix = [*network.command_prefix(0)[:-1], network.namespace("hub")]
        with (
            path.open("wb") as out,
            subprocess.Popen([*prefix, *command], stdout=out, stderr=subprocess.PIPE) as dump,
        ):
            try:
                if not any(b"listening on" in line for line in dump.stderr or ()):
                    raise RuntimeError("tcpdump did not start")
                yield packets
            finally:
                dump.terminate()
        packets += path.read_bytes()


class TamperingProxy:
    """A context manager that intercepts every TCP connection through a rank's router, in both
    directions.

    It flips a bit in a block of data with `flip_probability`, and repeats a burst with
    `replay_probability`. A burst is the bytes between two pauses, so it consists of complete
    messages. Both probabilities are 0 at first.
    """

    def __init__(self, network: ShapedNetwork, rank: int, seed: int):
        self.flip_probability, self.replay_probability, self.attacks = 0.0, 0.0, Counter[str]()
        self._network, self._role, self._random = network, f"router{rank}", random.Random(seed)

    def __enter__(self) -> TamperingProxy:
        self._listener = socket_in(self._network, self._role)
        self._listener.bind(("", 0))
        self._listener.listen(128)
        port = self._listener.getsockname()[1]
        rules = (
            "chain proxy { type nat hook prerouting priority dstnat; meta l4proto tcp redirect to "
            f":{port}; }}"
        )
        run_in(self._network, self._role, "nft", f"table ip proxy {{\n{rules}\n}}")
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        enter_namespace(self._network.namespace(self._role))
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(
                    target=self._connect, args=self._listener.accept()[:1], daemon=True
                ).start()

    def _connect(self, client: socket.socket) -> None:
        port, host = struct.unpack(
            "!2xH4s8x", client.getsockopt(socket.SOL_IP, _SO_ORIGINAL_DST, 16)
        )
        with (
            contextlib.suppress(OSError),
            client,
            socket.create_connection((socket.inet_ntoa(host), port), 5) as server,
        ):
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                end.settimeout(None)
            replies = threading.Thread(target=self._forward, args=(server, client), daemon=True)
            replies.start()
            self._forward(client, server)
            replies.join()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        burst = bytearray()
        with contextlib.suppress(OSError):
            while data := bytearray(source.recv(2**16)):
                if len(data) > 1000 and self._random.random() < self.flip_probability:
                    data[self._random.randrange(len(data))] ^= 1 << self._random.randrange(8)
                    self.attacks["flipped"] += 1
                target.sendall(data)
                burst += data
                if not select.select([source], [], [], 0.005)[0]:
                    if len(burst) > 1000 and self._random.random() < self.replay_probability:
                        self.attacks["replayed"] += 1
                        target.sendall(burst)
                    burst.clear()
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
