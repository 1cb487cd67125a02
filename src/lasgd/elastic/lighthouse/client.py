"""The client of the lighthouse, the server that tracks the members of an elastic run.

If the lighthouse is unreachable, the current members keep training. Only a membership change has to
wait for the lighthouse.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from typing import Any

from lasgd.elastic.lighthouse.lease import MAX_EVICTION_S, EvictionTimeout, MembershipLease
from lasgd.elastic.lighthouse.membership_messages import (
    MAX_OUTAGE_S,
    MODEL_LOST_MESSAGE,
    MembershipReply,
    allocate_rank,
)
from lasgd.errors import ConfigurationError, MalformedMessageError, PeerError, format_error
from lasgd.network.messaging.messenger import KEEPALIVE_S, Contact, LinkStatus
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, check_protocol, encode, require
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.rendezvous.group import Rendezvous
from lasgd.network.transport.base import Transport, TransportFactory
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.selection import create_messenger
from lasgd.system.launcher_protocol import is_run_over

HEARTBEAT_INTERVAL_S = 0.2
"""The interval between heartbeats. On slow links it grows with the messenger's keepalive interval,
except while there is a change to report."""
REQUEST_TIMEOUT_S = 2.0
"""The timeout of a request on loopback. It grows by three times the longest recent round trip."""
CONNECT_TIMEOUT_S = 5.0
"""The time in which the members of a new generation must connect to each other."""
OUTAGE_S = 5.0
"""The lighthouse counts as unreachable after this long without an answer."""
RETRY_INTERVAL_S = 0.2
WARN_AFTER_FAILURES = 10
STARTUP_TOPICS = ("data", "settings", "precisions")
"""The exchanges whose values a joining rank compares with those of the initial members."""
RUN_ENDED_MESSAGE = "the run has ended without this rank"

logger = logging.getLogger("lasgd")


def _contacts(reply: MembershipReply) -> dict[int, Contact]:
    return dict(zip(reply.members, reply.contacts, strict=True))


def _ranks_heard_directly(links: dict[int, LinkStatus], within_s: float) -> list[int]:
    """Returns the ranks whose recent traffic has bypassed the relay, and so the lighthouse."""
    return [
        rank for rank, link in links.items() if link.route == "direct" and link.silent_s < within_s
    ]


class LighthouseRendezvous(Rendezvous):
    """Sends heartbeats to the lighthouse, and reconnects whenever ranks join or leave.

    Heartbeats have a thread of their own, so that they continue while the thread that uses the
    group is blocked in a collective.
    """

    is_elastic = True

    def __init__(
        self,
        address: str,
        secret: Secret | None,
        factory: TransportFactory,
        rank: int = -1,
        resumes: bool = False,
    ):
        """Starts the heartbeat thread. Raises ConfigurationError without a secret.

        The process gets `rank` if that is free; -1 accepts any. With `resumes` it has a checkpoint,
        and may restart a run that has lost all members.
        """
        if secret is None:
            raise ConfigurationError(
                f"the run at {address} requires its secret. Set LASGD_SECRET to the secret of "
                "`lasgd lighthouse`"
            )
        super().__init__(rank, (rank,))
        self.address = address
        self._factory = factory
        self._resumes = resumes
        self._eviction = EvictionTimeout()
        self._messenger = create_messenger(address, secret)
        self._messenger.answer_echoes()
        self.messenger = self._messenger
        self._name = self._messenger.contact.name
        self._client = StoreClient(address, secret, name=self._name)
        # Heartbeats keep their own connection, so they need no handshake while the server is
        # flooded with handshakes.
        self._heartbeat_client = StoreClient(address, secret, name=self._name)
        self._store = SharedStore(self._client, timeout_s=MAX_EVICTION_S)
        self._startup_values: dict[str, bytes] = {}
        self._stored_topics: set[str] = set()  # the topics that the lighthouse is known to have
        self._max_rank = rank
        # the latest generation that this rank was assigned to, even if connecting failed
        self._assigned = ""
        self._is_ending = False
        self._lease = MembershipLease()
        self._heartbeat_sent_s = self._answered_s = time.perf_counter()
        self._reported_state: object = None  # as of the latest heartbeat
        self._closed = threading.Event()
        threading.Thread(target=self._send_heartbeats, name="lasgd-heartbeat", daemon=True).start()

    def wait_initial(self, deadline_s: float) -> Transport | None:
        """Connects to the initial members that are still alive.

        Returns None if training has begun already.
        """
        self.generation = ""
        self.is_joining = False
        while True:
            reply = self._wait_assignment(deadline_s, is_starting=True, failed=self._assigned)
            self.rank = reply.rank
            if reply.is_running:
                # This rank is not a member yet. It compares its settings with the leader's, and
                # then asks to be admitted with `wait_next`.
                self.is_joining = True
                self.members = (reply.members[0], self.rank)
                self.contacts = _contacts(reply)
                return None
            try:
                return self._connect(reply)
            except PeerError:
                if time.perf_counter() > deadline_s:
                    raise

    def wait_next(self, has_failed: bool) -> Transport:
        """Connects to the next generation, retrying until that succeeds.

        Raises PeerError if the run has ended, this rank has left, or the lighthouse is unreachable
        for 10 minutes.
        """
        failures = 0
        while True:
            # Reporting the failure makes the lighthouse interrupt the other members.
            failed = self._assigned if has_failed or failures else ""
            reply = self._wait_assignment(time.perf_counter() + MAX_OUTAGE_S, failed=failed)
            try:
                return self._connect(reply)
            except PeerError as error:
                failures += 1
                if failures == WARN_AFTER_FAILURES:
                    logger.warning(
                        f"rank {self.rank} trains alone: {failures} attempts to reconnect failed. "
                        f"{error}"
                    )
            self._closed.wait(RETRY_INTERVAL_S)

    def is_member(self, is_connected: bool) -> bool:
        """Returns False if the lighthouse may have evicted this rank. Thread-safe."""
        return self._lease.is_valid(time.perf_counter(), self._eviction.timeout_s(), is_connected)

    def wait_membership_known(self) -> None:
        """Waits for the reply to one heartbeat if this process has just been paused."""
        while self._lease.has_just_expired(time.perf_counter(), self._eviction.timeout_s()):
            if self._closed.wait(HEARTBEAT_INTERVAL_S / 10):
                return

    def expel(self, rank: int) -> None:
        """Has the lighthouse remove `rank` from the run."""
        self._notify("expel", ranks=[rank])

    def share_startup_value(self, topic: str, value: bytes) -> bytes | None:
        """Stores a value all-gathered at startup for ranks that join later.

        On a joining rank that is not admitted yet, returns the stored value instead.
        """
        if self.is_joining and not self.generation:
            try:
                self._startup_values[topic] = self._store.get(f"startup/{topic}")
            except TimeoutError as error:
                raise PeerError(
                    f"{topic}: the run's lighthouse at {self.address} does not answer"
                ) from error
            return self._startup_values[topic]
        if topic in STARTUP_TOPICS:
            self._startup_values[topic] = value
        return None

    def reserve_rank(self, requested: int) -> int:
        """Returns a rank for a follower on this rank's node.

        The result is `requested` if that is above this rank, which shows that a launcher has
        reserved it. Otherwise the lighthouse allocates a new rank.
        """
        rank = requested
        if requested <= self.rank:
            rank = allocate_rank(self._client)
        # A restarted lighthouse learns only from `max_rank` that the ranks of followers are taken.
        self._max_rank = max(self._max_rank, rank)
        return rank

    def announce_end(self) -> None:
        """Tells the lighthouse that training has finished, so that it admits no more ranks.

        Idempotent.
        """
        if not self._is_ending:
            self._is_ending = True
            self._notify("end")

    def claim_leadership(self) -> None:
        """Asks to be the final leader, once the run `is_complete`.

        If the lighthouse is down, the claim stands.
        """
        try:
            self.has_other_leader = self._request(self._client, "end").is_excluded
        except (TimeoutError, PeerError):  # two copies of the model are better than none
            logger.warning(
                f"rank {self.rank} is the leader without the confirmation of the lighthouse at "
                f"{self.address}, which does not answer. If the network is partitioned, a rank on "
                "the other side may save the model too"
            )

    def close(self) -> None:
        """Stops the heartbeats and deregisters this rank."""
        self._closed.set()
        self._heartbeat_client.close()
        try:
            self.was_last_to_leave = self._request(self._client, "leave").was_last
        except (TimeoutError, PeerError):
            self.is_cut_off = True
        self._messenger.close()
        self._client.close()

    def _wait_assignment(self, deadline_s: float, **fields: Any) -> MembershipReply:
        """Polls the lighthouse until it replies with a list of members, and returns that reply."""
        has_warned = False
        fields = fields | {"contact": self._messenger.contact, "assigned": self._assigned}
        while not self._closed.is_set():
            try:
                reply = self._request(
                    self._client, "next_generation", protocol=PROTOCOL_VERSION, **fields
                )
            except (TimeoutError, PeerError) as error:
                # A timeout alone means little, because the lighthouse leaves the request open until
                # all members have sent theirs. Only unanswered heartbeats show that it is down.
                silent_s = time.perf_counter() - self._answered_s
                is_down = silent_s > OUTAGE_S + self._eviction.extension_s
                # A rank that was suspended has missed the end, and the lighthouse will not return.
                if is_down and is_run_over():
                    raise PeerError(RUN_ENDED_MESSAGE) from error
                if is_down and self.generation and not has_warned:
                    has_warned = True
                    self._warn_of_outage()
                if time.perf_counter() > deadline_s or (is_down and self._is_leaving()):
                    self.is_cut_off = True
                    raise PeerError(
                        f"{error}. Is the run's lighthouse at {self.address} running?"
                    ) from error
                # A rejection returns at once, so repeating it needs a pause. A timeout does not.
                pause_s = RETRY_INTERVAL_S if isinstance(error, PeerError) else 0.0
                self._closed.wait(pause_s)
                continue
            check_protocol(reply.protocol, f"the lighthouse at {self.address}")
            if reply.is_expelled:
                raise MalformedMessageError(
                    f"rank {self.rank} was removed from the run, because another rank has received "
                    "a malformed message from it. Check this machine's memory and its installation"
                )
            if reply.is_complete:
                self.is_complete = True  # the next request confirms it
            elif reply.is_early:
                # The lighthouse is alive and will admit this rank later, so the wait has no limit.
                deadline_s = max(deadline_s, time.perf_counter() + MAX_OUTAGE_S)
                self._closed.wait(RETRY_INTERVAL_S)
            elif reply.is_lost:
                raise PeerError(MODEL_LOST_MESSAGE)
            elif reply.has_ended:
                raise PeerError(RUN_ENDED_MESSAGE)
            else:
                defect = reply.find_defect(self._name)
                require(not defect, f"the lighthouse at {self.address}", "the members", str(defect))
                return reply
        raise PeerError("this rank has left the run")

    def _warn_of_outage(self) -> None:
        logger.warning(
            f"rank {self.rank} cannot reach the lighthouse at {self.address}, so averaging has "
            "paused. Training continues with this rank's share of the samples. If the first "
            f"machine was lost, repeat its command within {MAX_OUTAGE_S / 60:g} minutes"
        )

    def _connect(self, assignment: MembershipReply) -> Transport:
        """Creates the transport of a new generation, and makes that generation the current one."""
        members = tuple(assignment.members)
        generation = assignment.generation
        self._assigned = generation
        self._max_rank = max(self._max_rank, *members)
        # Each generation has its own channel, so that nothing that a stalled member of an earlier
        # generation sends can be mistaken for current data.
        peers = Peers(self._messenger, assignment.contacts, generation)
        transport = self._factory(peers, CONNECT_TIMEOUT_S + self._eviction.extension_s)
        self.members = members
        self.generation = generation
        self.is_change_requested = False
        self.contacts = _contacts(assignment)
        self._stored_topics = set()  # the lighthouse may have been restarted
        self._lease.record_reply(time.perf_counter(), is_member=True)
        if not self.has_model and not self.is_joining:
            # A rank was lost during startup. Others may have to repeat exchanges that this rank has
            # completed already, and would wait for its values.
            for topic, value in self._startup_values.items():
                peers.publish(topic, value)
        return transport

    def _request(self, client: StoreClient, command: str, **fields: Any) -> MembershipReply:
        """Sends a request with this rank's full status, and returns the reply."""
        payload = encode(self._status() | fields)
        if client is self._heartbeat_client:
            # Even a very late reply is useful, because its round trip extends the eviction timeout.
            timeout_s = MAX_EVICTION_S
        else:
            timeout_s = REQUEST_TIMEOUT_S + self._eviction.extension_s
        return client.request_json(command, payload, timeout_s=timeout_s, schema=MembershipReply)

    def _status(self) -> dict[str, Any]:
        """Returns the fields of `RankStatus` that every request has.

        These fields are all that a restarted lighthouse needs to rebuild its state.
        """
        optional = {
            "resumes": self._resumes,
            "has_model": self.has_model,
            "is_ending": self._is_ending,
            "is_complete": self.is_complete,
            "machine": os.environ.get("LASGD_MACHINE", ""),
            "usual_timeout_s": round(self._eviction.timeout_s(), 2),
        }
        # After an outage, the heartbeats' connection may recover seconds later than the one that
        # carries this request. The timeout must cover that.
        is_unanswered = self._heartbeat_sent_s > self._answered_s
        since_heartbeat_s = time.perf_counter() - self._heartbeat_sent_s
        unanswered_s = since_heartbeat_s if is_unanswered else 0.0
        required = {
            "name": self._name,
            "rank": self.rank,
            "max_rank": self._max_rank,
            "generation": self.generation,
            "timeout_s": round(self._eviction.timeout_s(unanswered_s), 2),
        }
        # The lighthouse assumes the defaults, and omitting them saves bytes on slow links.
        return {key: value for key, value in optional.items() if value} | required

    def _notify(self, command: str, **fields: Any) -> None:
        """Sends a request that may fail: heartbeats, or their absence, convey the same later."""
        with contextlib.suppress(TimeoutError, PeerError):
            self._request(self._client, command, **fields)

    def _send_heartbeats(self) -> None:
        """Runs on the heartbeat thread until `close`."""
        logged = ""
        while not self._closed.wait(HEARTBEAT_INTERVAL_S):
            try:
                self._send_heartbeat_if_due()
            except (TimeoutError, PeerError):
                pass  # the next heartbeat retries
            except Exception as error:  # if this thread exited, the lighthouse would evict the rank
                description = format_error(error)
                if description != logged:
                    logged = description
                    logger.warning(
                        f"rank {self.rank} could not send a heartbeat and will retry: {description}"
                    )

    def _send_heartbeat_if_due(self) -> None:
        generation = self.generation
        since_s = time.perf_counter() - self._heartbeat_sent_s
        links = self._peer_links()

        # On slow links, heartbeats are sent less often. A change of state or a closed link ends
        # that pause, because other ranks may be waiting for its consequences.
        state = (generation, self.has_model, self.is_complete, len(self._startup_values))
        has_news = state != self._reported_state or any(link.is_closed for link in links.values())
        if not has_news and since_s < HEARTBEAT_INTERVAL_S + self._eviction.pause_s:
            return
        keepalives_s = [link.keepalive_s for link in links.values()]
        keepalive_s = min(keepalives_s, default=self._messenger.max_keepalive_s)
        self._eviction.set_pause((keepalive_s - KEEPALIVE_S) / 2)
        self._reported_state = state

        self._heartbeat_sent_s = time.perf_counter()
        self._lease.record_heartbeat(self._heartbeat_sent_s)
        heard = _ranks_heard_directly(links, within_s=min(keepalive_s, since_s))
        reply = self._request(self._heartbeat_client, "heartbeat", heard=heard)
        self._handle_heartbeat_reply(reply, generation)
        if self.has_model:  # so its values have been compared with those of the run
            self._store_startup_values()

    def _store_startup_values(self) -> None:
        """Leaves the startup values in the lighthouse's store, for ranks that join later."""
        store = SharedStore(self._heartbeat_client, timeout_s=MAX_EVICTION_S)
        # A copy, because the training thread may still be adding values.
        for topic, value in self._startup_values.copy().items():
            if topic not in self._stored_topics:
                store.set(f"startup/{topic}", value)
                self._stored_topics.add(topic)

    def _peer_links(self) -> dict[int, LinkStatus]:
        links = {}
        for rank, contact in self.contacts.items():
            if contact.name != self._name:
                links[rank] = self._messenger.link(contact.name)
        return links

    def _handle_heartbeat_reply(self, reply: MembershipReply, generation: str) -> None:
        """Acts on the reply to a heartbeat that was sent during `generation`."""
        if reply.is_unknown:
            self._stored_topics = set()  # a restarted lighthouse has an empty store
        self._answered_s = time.perf_counter()
        self._eviction.record(self._answered_s - self._heartbeat_sent_s, self._answered_s)
        # The group's thread may have connected to the next generation in the meantime. The failure
        # of the previous generation must not abort the new one.
        if generation != self.generation:
            return
        self._lease.record_reply(self._answered_s, is_member=not reply.is_excluded)
        self.is_change_requested = reply.is_change_requested
        if reply.has_failed:
            self._on_peer_lost()
