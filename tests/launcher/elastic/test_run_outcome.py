"""What the lighthouse concludes from the reports of the launchers, in virtual time."""

import json
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.launcher.control.heartbeat import SILENT_TIMEOUT_S
from lasgd.launcher.elastic.run_outcome import (
    CLOSED_TIMEOUT_S,
    OUTAGE_TIMEOUT_S,
    ElasticRegistry,
    ElasticReport,
    ElasticStatus,
)
from lasgd.network.messaging.authentication import DEAD_CONNECTION_S
from lasgd.network.messaging.key_value_service import RequestRejected
from lasgd.network.messaging.protocol import PROTOCOL_VERSION

VERSION = b"%d" % PROTOCOL_VERSION


class Run:
    """A registry with a clock.

    The machine "a" has rank 0 and hosts it, "b" has rank 1, and so on.
    """

    def __init__(self, machines: int = 2, has_started: bool = True, host: str = "a"):
        self.now_s = 0.0
        self.membership: Any = SimpleNamespace(
            has_started=has_started, has_ended=False, exited=frozenset(), present=()
        )
        self.membership.report_exited = lambda ranks: vars(self.membership).update(exited=ranks)
        self.registry = ElasticRegistry(self.membership, machines, now_s=lambda: self.now_s)
        self.registry.host_connection = host * 16
        self.report("a")
        self.report("b")

    def request(self, operation: str, argument: bytes) -> bytes:
        replies: list[bytes] = []
        arguments = [VERSION, argument] if operation == "machine" else [argument]
        self.registry.handle_request(operation, arguments, replies.extend)
        return b"".join(replies)

    def report(
        self, name: str, state: Any = "running", code: int | None = None, leader: int | None = None
    ):
        self.now_s += 0.01
        failure = f"{name} has no bananas" if state == "failed" else ""
        exit_codes = [("abcd".index(name), code)]
        report = ElasticReport(
            name * 16, name, "", state, failure, exit_codes=exit_codes, leader=leader
        )
        reply = self.request("machine", msgspec.json.encode(report))
        return msgspec.json.decode(reply, type=ElasticStatus)

    def disconnect(self, name: str) -> None:
        self.now_s += 0.01
        self.request("disconnected", name.encode() * 16)

    def wait(self, seconds: float) -> ElasticStatus:
        self.now_s += seconds
        self.registry.tick(self.now_s)
        return self.registry.status


@pytest.mark.parametrize(("failing", "waiting"), ["ab", "ba"])
def test_a_machine_that_fails_before_the_start_ends_those_that_would_wait_for_it(failing, waiting):
    run = Run(has_started=False)
    run.report(failing, "failed", 1)
    failure = run.report(waiting).summary
    assert (
        failure == f"the run cannot start, because a machine has failed: {failing} has no bananas"
    )


def test_a_machine_that_arrives_after_the_failure_is_ended_too():
    run = Run(machines=3, has_started=False)
    run.report("a", "failed", 1)
    run.report("b", "left", -15)
    assert "cannot start" in run.report("c").summary


def test_the_run_starts_without_a_failed_machine_if_enough_others_are_there():
    run = Run(has_started=False)
    run.report("c")
    assert run.report("b", "failed", 1).exit_code is None


def test_the_start_keeps_waiting_for_a_machine_that_was_killed():
    run = Run(has_started=False)
    run.disconnect("b")
    assert run.wait(2 * CLOSED_TIMEOUT_S).exit_code is None


def test_a_lighthouse_without_ranks_of_its_own_serves_another_attempt():
    run = Run(has_started=False, host="")
    run.report("a", "failed", 1)
    run.report("b", "failed", 1)
    assert run.report("c").exit_code is None


def test_the_lighthouse_is_not_needed_once_all_machines_have_failed_and_disconnected():
    run = Run()
    run.report("a", "failed", 1)
    assert run.registry.is_needed
    run.report("b", "failed", 1)
    run.disconnect("b")
    assert run.wait(0).summary and not run.registry.is_needed
    assert run.membership.exited == {0, 1}


@pytest.mark.parametrize(
    ("is_killed", "timeout_s"), [(True, CLOSED_TIMEOUT_S), (False, OUTAGE_TIMEOUT_S)]
)
def test_the_run_fails_with_its_last_machine_in_seconds_if_that_is_killed_and_later_if_silent(
    is_killed, timeout_s
):
    run = Run()
    run.report("a", "left", 0)
    if is_killed:
        run.disconnect("b")
    assert run.wait(timeout_s - 1).exit_code is None
    assert "its command was killed or has lost its connection" in run.wait(2).summary
    assert not run.registry.is_needed and run.membership.exited == {0, 1}


def test_a_connection_that_times_out_during_an_outage_is_not_taken_for_a_killed_command():
    run = Run()
    run.report("a", "left", 0)
    run.wait(DEAD_CONNECTION_S)
    run.disconnect("b")
    assert run.wait(2 * CLOSED_TIMEOUT_S).exit_code is None


def test_a_machine_whose_rank_still_trains_has_not_been_killed():
    run = Run()
    run.membership.present = (1,)
    run.disconnect("b")
    run.wait(2 * CLOSED_TIMEOUT_S)
    assert run.report("a", "left", 0).exit_code is None and run.membership.exited == {0}


def test_a_machine_that_reconnects_is_running_again():
    run = Run()
    run.disconnect("b")
    run.wait(2 * CLOSED_TIMEOUT_S)
    run.report("b")
    assert run.report("a", "left", 0).exit_code is None and run.membership.exited == {0}


def test_a_run_that_its_last_machine_has_left_has_not_failed():
    run = Run()
    run.report("b", "failed", 1)
    status = run.report("a", "left", 0)
    assert (status.exit_code, status.summary) == (0, "")


@pytest.mark.parametrize("code", [0, 1, -9])
def test_a_finished_run_succeeds_only_with_the_script_of_its_leader(code):
    run = Run()
    assert run.report("b", "finished", 0, leader=0).exit_code is None
    status = run.report("a", "running", code)
    assert status.exit_code == (code != 0) and ("the leader, rank 0" in status.summary) == (
        code != 0
    )


def test_a_finished_run_fails_if_the_machine_of_its_leader_is_lost():
    run = Run()
    run.report("a", "finished", 0, leader=1)
    run.disconnect("b")
    assert "the leader, rank 1" in run.wait(2 * CLOSED_TIMEOUT_S).summary


def test_a_leader_that_another_launcher_has_started_is_not_waited_for():
    status = Run().report("a", "finished", 0, leader=7)
    assert (status.exit_code, status.summary) == (0, "")


def test_a_machine_that_hangs_after_the_end_keeps_the_lighthouse_only_briefly():
    run = Run()
    run.report("a", "finished", 0, leader=0)
    assert run.registry.is_needed
    run.wait(SILENT_TIMEOUT_S + 1)
    assert not run.registry.is_needed


def test_a_report_that_was_overtaken_by_a_later_one_changes_nothing():
    run = Run()
    run.report("a", "left", 0)
    for state, version in [("finished", 2), ("running", 1)]:
        report = ElasticReport("b" * 16, state=state, version=version)
        run.request("machine", msgspec.json.encode(report))
    assert run.registry.status.exit_code == 0


def test_the_first_machine_names_another_one_that_has_failed():
    run = Run()
    run.report("b", "failed", 1)
    events = [run.registry.events.get() for _ in range(run.registry.events.qsize())]
    assert events == ["b has joined", "b has left, because b has no bananas"]
    assert run.registry.names[1] == "b"


@pytest.mark.parametrize("field", ElasticReport.__struct_fields__)
def test_a_report_with_any_wrong_field_is_rejected(field):
    for wrong in (1.5, {}, [[]], ["x"], "x" * 5000):
        with pytest.raises(RequestRejected):
            Run().request("machine", json.dumps({"connection": "a" * 16, field: wrong}).encode())


class Server:
    """A registry with a virtual clock."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.registry = ElasticRegistry(MembershipService(1), 1, lambda: self.now_s)

    def report(
        self, number: int, host: str = "pc", place: str = "", **fields
    ) -> list[ElasticStatus]:
        """Returns a list that receives the reply."""
        replies = []
        phase = self.registry.status.phase
        report = ElasticReport(f"{number:016x}", host, place, known_phase=phase, **fields)
        payload = msgspec.json.encode(report)
        self.registry.handle_request(
            "machine",
            [VERSION, payload],
            lambda r: replies.append(msgspec.json.decode(r[0], type=ElasticStatus)),
        )
        return replies

    def events_at(self, now_s: float) -> list[str]:
        self.now_s = now_s
        self.registry.tick(now_s)
        return [self.registry.events.get() for _ in range(self.registry.events.qsize())]


def test_names_are_unique_and_a_command_that_is_repeated_keeps_its_name(monkeypatch):
    monkeypatch.setattr("lasgd.launcher.elastic.run_outcome.host_name", lambda: "pc")
    server = Server()
    server.report(1, place="a")
    server.report(2, "laptop")
    server.report(1, place="a", state="left", reason="it has failed")
    server.report(3, place="b")
    server.report(4, place="a")
    assert server.events_at(0) == [
        "pc-2 has joined",
        "laptop has joined",
        "pc-2 has left, because it has failed",
        "pc-3 has joined",
        "pc-2 has joined",
    ]


def test_a_silent_machine_leaves_and_returns():
    server = Server()
    server.report(1, "laptop")
    assert server.events_at(19) == ["laptop has joined"]
    assert server.events_at(21) == ["laptop has left, because it has not answered for 20 s"]
    server.report(1, "laptop")
    assert server.events_at(22) == ["laptop is back"]
