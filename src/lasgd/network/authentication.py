"""Who may connect to ZeroMQ sockets that listen: whoever has the run's secret, and nobody else.

Strangers can still stand before the door: each holds a connection until its time is up. Many of them would use up the
files of the process, which a rank needs for its checkpoints. So the door is shut while there is a crowd.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
import time

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from lasgd.network import sockets as port
from lasgd.network.secret import Secret

HANDSHAKE_S = 5.0
"""Time in which whoever connects has to prove that it has the secret."""
MAX_PENDING_HANDSHAKES = 64
"""Connections without that proof at which the door is shut."""
POLL_INTERVAL_MS = 500
CURVE_BYTES = 64
"""More than what encryption adds to a frame."""

_FAILED = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH


class _Door:
    """One listening socket. ZeroMQ tells what happens to its connections."""

    def __init__(self, guarded: zmq.Socket, listener: socket.socket):
        self.listener = listener
        self.events = guarded.get_monitor_socket(
            zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | _FAILED
        )
        self._waiting = 0
        self._has_failed = False
        self._shut_s: float | None = None

    def look(self) -> None:
        """Takes in what has happened, and shuts or opens the door."""
        with contextlib.suppress(zmq.Again):
            while True:
                self._take(parse_monitor_message(self.events.recv_multipart(zmq.NOBLOCK))["event"])
        now_s = time.monotonic()
        if self._shut_s is None and self._waiting >= MAX_PENDING_HANDSHAKES:
            self._shut_s = now_s
            port.shut(self.listener)
        elif self._shut_s is not None and (
            self._waiting <= MAX_PENDING_HANDSHAKES // 2 or now_s - self._shut_s > HANDSHAKE_S + 1
        ):
            self._shut_s, self._waiting = (
                None,
                min(self._waiting, MAX_PENDING_HANDSHAKES // 2),
            )  # the time of all who waited is up
            port.reopen(self.listener)

    def _take(self, event: int) -> None:
        if event == zmq.EVENT_ACCEPTED:
            self._waiting += 1
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._waiting -= 1
        elif event & _FAILED:
            self._has_failed = True
        elif self._has_failed:  # the end of a connection that has failed; others have been in
            self._waiting, self._has_failed = self._waiting - 1, False


class CurveAuthenticator:
    """Guards the sockets of one ZeroMQ context, on a thread of its own that ends with the context."""

    def __init__(self, context: zmq.Context, secret: Secret):
        self._secret = secret
        self._questions = context.socket(zmq.REP)  # ZeroMQ asks about every key (ZAP, https://rfc.zeromq.org/spec/27)
        self._questions.setsockopt(zmq.LINGER, 0)
        self._questions.bind("inproc://zeromq.zap.01")
        self._doors: list[_Door] = []
        self._thread = threading.Thread(target=self._keep, name="lasgd-doorkeeper", daemon=True)

    def bind(self, guarded: zmq.Socket, listener: socket.socket) -> None:
        """Has the ZeroMQ socket listen in the place of `listener`, which it takes over, and ask for the secret."""
        for option, value in (
            (zmq.CURVE_SERVER, 1),
            (zmq.CURVE_SECRETKEY, self._secret.server_keys.private),
            (zmq.CURVE_PUBLICKEY, self._secret.server_keys.public),
            (zmq.ZAP_DOMAIN, b"lasgd"),
            (zmq.ZAP_ENFORCE_DOMAIN, 1),  # without a doorkeeper nobody comes in
            (zmq.HANDSHAKE_IVL, int(1000 * HANDSHAKE_S)),
            (zmq.USE_FD, listener.fileno()),
        ):
            guarded.setsockopt(option, value)
        self._doors.append(_Door(guarded, port.twin(listener.fileno())))
        guarded.bind(f"tcp://{port.format_address(*listener.getsockname()[:2])}")
        listener.detach()  # ZeroMQ closes it

    def start(self) -> None:
        """Lets the first ones in, when all doors are open."""
        self._thread.start()

    def close(self) -> None:
        """Is to be called before the context is terminated, which ends the thread."""
        if self._thread.ident is None:
            self._go()

    def _keep(self) -> None:
        poller = zmq.Poller()
        for one in (self._questions, *(door.events for door in self._doors)):
            poller.register(one, zmq.POLLIN)
        with contextlib.suppress(zmq.ContextTerminated):
            while True:
                poller.poll(POLL_INTERVAL_MS)
                self._answer()
                for door in self._doors:
                    door.look()
        self._go()

    def _go(self) -> None:
        self._questions.close(0)
        for door in self._doors:
            door.events.close(0)
            door.listener.close()

    def _answer(self) -> None:
        with contextlib.suppress(zmq.Again):
            version, number, *_, mechanism, key = self._questions.recv_multipart(zmq.NOBLOCK)
            known = z85.decode(self._secret.client_keys.public)
            is_welcome = mechanism == b"CURVE" and secrets.compare_digest(key, known)
            verdict = (b"200", b"OK") if is_welcome else (b"400", b"not the key of this run")
            self._questions.send_multipart([version, number, *verdict, b"", b""])


def configure_client(client: zmq.Socket, secret: Secret) -> None:
    """Has `guest`, which is yet to be connected, show the secret's keys, and talk to nobody who lacks them."""
    client.setsockopt(zmq.CURVE_SERVERKEY, secret.server_keys.public)
    client.setsockopt(zmq.CURVE_PUBLICKEY, secret.client_keys.public)
    client.setsockopt(zmq.CURVE_SECRETKEY, secret.client_keys.private)
