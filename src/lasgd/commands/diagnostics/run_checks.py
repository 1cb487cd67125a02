"""Measures the links from this host to the ranks of an elastic run, without joining it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

from lasgd.commands.diagnostics.host_checks import DiagnosticResult, failure
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.reachability import UnreachableError
from lasgd.library.common.errors import ConfigurationError, PeerError, format_count
from lasgd.library.communication.network.message_stream import Priority
from lasgd.library.communication.network.messenger import DISCARDED_CHANNEL, Messenger
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.rendezvous.membership_messages import ContactList
from lasgd.library.communication.transport.selection import create_messenger

TIMEOUT_S = 20.0
"""How long to wait for any answer."""
DIRECT_TIMEOUT_S = 3.0
"""How long to wait for a direct connection, in addition to five round trips."""
POLL_INTERVAL_S = 0.05

# The probe of a rank is limited in time and size, because it competes with the averaging.
PROBE_S = 2.0
PROBE_MESSAGES = 32
PROBE_MESSAGE_BYTES = 2**17


def check_invitation(invitation: Invitation) -> Iterator[DiagnosticResult]:
    """Yields why this host cannot connect to a run, or else the results of `check_run`."""
    try:
        invitation.wait_checked()
    except UnreachableError as error:
        yield failure("first machine", error.problem, f"{error.remedy}.")
    except ConfigurationError as error:  # a wrong secret or version
        problem, _, remedy = str(error).rpartition(". ")
        yield failure("first machine", problem, f"{remedy}.")
    else:
        yield from check_run(invitation.address, invitation.secret)


def check_run(address: str, secret: Secret) -> Iterator[DiagnosticResult]:
    """Yields the route, rate and round trip to each rank of the lighthouse at `address`."""
    with closing(StoreClient(address, secret)) as client:
        try:
            # The first request includes the handshake, so the second one is timed.
            client.request("contacts", timeout_s=TIMEOUT_S)
            begin_s = time.perf_counter()
            contacts = client.request_json("contacts", timeout_s=TIMEOUT_S, schema=ContactList)
        except (TimeoutError, PeerError) as error:
            yield failure(
                "first machine",
                str(error),
                "Check that the first machine's command is still running.",
            )
            return
    round_trip = f"round trip {1000 * (time.perf_counter() - begin_s):,.1f} ms"
    if not contacts:  # an unchanged program has no ranks
        yield DiagnosticResult("first machine", round_trip)
        return
    yield DiagnosticResult(
        "first machine", f"{round_trip}; {format_count(len(contacts), 'rank')} registered"
    )
    with closing(create_messenger(address, secret)) as messenger:
        # All connections are attempted at once, so their timeouts count from the same moment.
        for _, contact in contacts:
            messenger.add(contact)
        begin_s = time.perf_counter()
        for rank, (name, *_) in contacts:
            topic = f"rank {rank}" if rank >= 0 else "a new rank"
            yield _check_link(messenger, name, topic, begin_s)


def _check_link(messenger: Messenger, name: str, topic: str, begin_s: float) -> DiagnosticResult:
    # The round trip is measured on the idle link, before the probe fills its queues.
    while True:
        idle = messenger.link(name)
        if idle.route == "direct" and idle.round_trip_s:
            break
        timeout_s = TIMEOUT_S
        if idle.round_trip_s:  # the rank answers through the relay
            timeout_s = DIRECT_TIMEOUT_S + 5 * idle.round_trip_s
        if time.perf_counter() - begin_s > timeout_s:
            break
        time.sleep(POLL_INTERVAL_S)
    if idle.route == "none":
        return DiagnosticResult(
            topic,
            "no answer, directly or through the relay",
            "Check that its process is not suspended.",
        )
    probe = bytes(PROBE_MESSAGE_BYTES)
    sent = [
        messenger.send(name, DISCARDED_CHANNEL, "", probe, Priority.BACKGROUND)
        for _ in range(PROBE_MESSAGES)
    ]
    sent[-1].wait(PROBE_S)
    messenger.close_channel(DISCARDED_CHANNEL)
    time.sleep(0.1 + 2 * idle.round_trip_s)  # for the acknowledgements
    link = messenger.link(name)
    rate = "rate unknown"
    if link.bytes_per_s:
        rate = f"about {8e-6 * link.bytes_per_s:,.2f} Mbit/s to it"
    return DiagnosticResult(
        topic, f"{link.route}, {rate}, round trip {1000 * idle.round_trip_s:,.1f} ms"
    )
