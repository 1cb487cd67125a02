"""What the lighthouse concludes from the reports of the launchers, in virtual time."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from lasgd.launcher.machine_registry import (
    CLOSED_TIMEOUT_S,
    MAX_REPORT_INTERVAL_S,
    SILENT_TIMEOUT_S,
    MachineRegistry,
    MachineReport,
    RunStatus,
)
from lasgd.library.common.errors import MalformedMessageError
from lasgd.library.communication.network.authentication import DEAD_CONNECTION_S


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
        self.registry = MachineRegistry(self.membership, machines, lambda: self.now_s)
        self.registry.set_host(host * 16)
        self.report("a")
        self.report("b")

    def request(self, operation: str, argument: bytes) -> bytes:
        replies: list[bytes] = []
        self.registry.handle_request(operation, [argument], replies.extend)
        return replies[0]

    def report(
        self, name: str, state: Any = "running", code: int | None = None, leader: int | None = None
    ):
        self.now_s += 0.01
        failure = f"{name} has no bananas" if state == "failed" else ""
        report = MachineReport(name * 16, state, {"abcd".index(name): code}, failure, leader)
        return RunStatus.decode(self.request("machine", report.encode()))

    def disconnect(self, name: str) -> None:
        self.now_s += 0.01
        self.request("disconnected", name.encode() * 16)

    def wait(self, seconds: float) -> RunStatus:
        self.now_s += seconds
        self.registry.tick(self.now_s)
        return self.registry.status


@pytest.mark.parametrize(("failing", "waiting"), ["ab", "ba"])
def test_a_machine_that_fails_before_the_start_ends_those_that_would_wait_for_it(failing, waiting):
    run = Run(has_started=False)
    run.report(failing, "failed", 1)
    failure = run.report(waiting).failure
    assert (
        failure == f"the run cannot start, because a machine has failed: {failing} has no bananas"
    )


def test_a_machine_that_arrives_after_the_failure_is_ended_too():
    run = Run(machines=3, has_started=False)
    run.report("a", "failed", 1)
    run.report("b", "left", -15)
    assert "cannot start" in run.report("c").failure


def test_the_run_starts_without_a_failed_machine_if_enough_others_are_there():
    run = Run(has_started=False)
    run.report("c")
    assert not run.report("b", "failed", 1).is_decided


def test_the_start_keeps_waiting_for_a_machine_that_was_killed():
    run = Run(has_started=False)
    run.disconnect("b")
    assert not run.wait(2 * CLOSED_TIMEOUT_S).is_decided


def test_a_lighthouse_without_ranks_of_its_own_serves_another_attempt():
    run = Run(has_started=False, host="")
    run.report("a", "failed", 1)
    run.report("b", "failed", 1)
    assert not run.report("c").is_decided


def test_the_lighthouse_is_not_needed_once_all_machines_have_failed_and_disconnected():
    run = Run()
    run.report("a", "failed", 1)
    assert run.registry.is_needed
    run.report("b", "failed", 1)
    run.disconnect("b")
    assert not run.registry.is_needed and run.registry.status.failure
    assert run.membership.exited == {0, 1}


@pytest.mark.parametrize(
    ("is_killed", "timeout_s"), [(True, CLOSED_TIMEOUT_S), (False, SILENT_TIMEOUT_S)]
)
def test_the_run_fails_with_its_last_machine_in_seconds_if_that_is_killed_and_later_if_silent(
    is_killed, timeout_s
):
    run = Run()
    run.report("a", "left", 0)
    if is_killed:
        run.disconnect("b")
    assert not run.wait(timeout_s - 1).is_decided
    assert "its command was killed or has lost its connection" in run.wait(2).failure
    assert not run.registry.is_needed and run.membership.exited == {0, 1}


def test_a_connection_that_times_out_during_an_outage_is_not_taken_for_a_killed_command():
    run = Run()
    run.report("a", "left", 0)
    run.wait(DEAD_CONNECTION_S)
    run.disconnect("b")
    assert not run.wait(2 * CLOSED_TIMEOUT_S).is_decided


def test_a_machine_whose_rank_still_trains_has_not_been_killed():
    run = Run()
    run.membership.present = (1,)
    run.disconnect("b")
    run.wait(2 * CLOSED_TIMEOUT_S)
    assert [report.state for report in run.registry.others] == ["running"]


def test_a_machine_that_reconnects_is_running_again():
    run = Run()
    run.disconnect("b")
    run.wait(2 * CLOSED_TIMEOUT_S)
    run.report("b")
    assert not run.report("a", "left", 0).is_decided and run.membership.exited == {0}


def test_a_run_that_its_last_machine_has_left_has_not_failed():
    run = Run()
    run.report("b", "failed", 1)
    status = run.report("a", "left", 0)
    assert (status.is_decided, status.failure) == (True, "")


@pytest.mark.parametrize(("code", "state"), [(0, b"succeeded"), (1, b"failed"), (-9, b"failed")])
def test_a_finished_run_succeeds_only_with_the_script_of_its_leader(code, state):
    run = Run()
    assert not run.report("b", "finished", 0, leader=0).is_decided
    assert run.request("script_state", b"0") == b"running"
    status = run.report("a", "running", code)
    assert status.is_decided and ("the leader, rank 0" in status.failure) == (code != 0)
    assert run.request("script_state", b"0") == state


def test_a_finished_run_fails_if_the_machine_of_its_leader_is_lost():
    run = Run()
    run.report("a", "finished", 0, leader=1)
    run.disconnect("b")
    assert "the leader, rank 1" in run.wait(2 * CLOSED_TIMEOUT_S).failure


def test_a_leader_that_another_launcher_has_started_is_not_waited_for():
    status = Run().report("a", "finished", 0, leader=7)
    assert (status.is_decided, status.failure) == (True, "")


def test_a_machine_that_hangs_after_the_end_keeps_the_lighthouse_only_briefly():
    run = Run()
    run.report("a", "finished", 0, leader=0)
    assert run.registry.is_needed
    run.wait(MAX_REPORT_INTERVAL_S + 1)
    assert not run.registry.is_needed


@pytest.mark.parametrize(
    "message",
    [MachineReport("a" * 16, "failed", {0: 1, 2: None}, "why", 3), RunStatus(failure="why")],
)
def test_a_message_with_any_wrong_field_is_rejected(message):
    assert message.decode(message.encode()) == message
    fields = json.loads(message.encode())
    payloads = [b"", b"\xff", b"{}", b"[" * 100_000, json.dumps(fields[1:]).encode()]
    for index in range(len(fields)):
        for wrong in (1.5, {}, [[]], ["x"], "x" * 5000):
            payloads.append(json.dumps([*fields[:index], wrong, *fields[index + 1 :]]).encode())
    for payload in payloads:
        with pytest.raises(MalformedMessageError):
            message.decode(payload)
