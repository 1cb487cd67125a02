"""The attempts of a DDP program, and the comparison of its commands, without processes."""

from __future__ import annotations

import msgspec
import pytest

from lasgd.launcher.control.machine_registry import MAX_MACHINES
from lasgd.launcher.ddp.attempts import (
    ROOT_CAUSE_S,
    AttemptRegistry,
    AttemptReport,
    AttemptStatus,
    Offer,
    Outcome,
    RunSettings,
)
from lasgd.launcher.ddp.command_digests import digest_parts, find_differences
from lasgd.network.messaging.protocol import PROTOCOL_VERSION

FAILURE = Outcome(3, "rank 1 has failed", restarts=True)


class Run:
    """Agents are numbers, and those that end in 0 belong to the first machine."""

    def __init__(self, machines=2, restarts=0):
        self.now_s = 0.0
        self.service = AttemptRegistry(RunSettings(machines, restarts, 60), lambda: self.now_s)

    def request(self, agent, version=PROTOCOL_VERSION, **fields) -> AttemptStatus:
        report = AttemptReport(f"{agent:016}", **{"host": f"host{agent % 10}"} | fields)
        replies = []
        arguments = [b"%d" % version, msgspec.json.encode(report)]
        self.service.handle_request("attempt", arguments, replies.extend)
        return msgspec.json.decode(replies[0], type=AttemptStatus)

    def join(self, agent, ticket="", **fields):
        index = agent % 10
        ticket = self.service.tickets[0] if index == 0 else ticket
        offer = Offer(ticket, index + 1, f"host{index}:1", {}, False)
        return self.request(agent, offer=offer, **fields).assignment

    def start(self, *agents):
        return [self.join(agent) for agent in 2 * agents][-1]

    def report(self, agent, own=None, **fields):
        if own is not None:
            fields["state"] = "failed" if own.exit_code else "finished"
            fields |= {"exit_code": own.exit_code, "reason": own.message, "restarts": own.restarts}
        return self.request(agent, **fields).outcome

    def disconnect(self, agent):
        self.service.handle_request("disconnected", [b"%016d" % agent], len)


def test_the_order_of_the_ranks_does_not_depend_on_who_arrives_first():
    expected = [("host0", 1), ("host1", 2), ("host2", 3)]
    for agents in ((0, 1, 2), (2, 1, 0)):
        assert list(Run(3).start(*agents).ranks.items()) == expected


@pytest.mark.parametrize("ticket", ["", "0" * 16])
def test_a_machine_that_joins_can_neither_take_rank_0_nor_choose_the_master_address(ticket):
    run = Run()
    assert run.join(1, ticket, host="") is None and run.join(2, ticket, host="") is None
    assignment = run.join(0)
    assert next(iter(assignment.ranks)) == "host0" and assignment.master_address == "host0:1"


def test_a_machine_that_has_given_up_before_the_start_does_not_count():
    run = Run(3)
    assert run.start(0, 1) is None
    run.disconnect(1)
    assert run.start(0, 2) is None
    assert run.start(0, 2, 11)


def test_the_next_command_of_a_sweep_does_not_join_the_run_that_is_ending():
    run = Run()
    run.start(0, 1)
    assert run.report(1, Outcome()) is None and run.start(11) is None
    assert run.report(0, Outcome()) == Outcome() and run.start(11) is None


def test_a_machine_of_the_previous_command_is_told_that_its_run_has_ended():
    assert "has begun another one" in Run().report(1).message


def test_the_first_failure_decides_and_restarts_are_limited():
    run = Run(restarts=1)
    run.start(0, 1)
    assert run.report(1, FAILURE) == run.report(0, Outcome(1, "a consequence")) == FAILURE
    assert run.service.outcome is None and run.start(10, 11).attempt == 1
    assert run.report(11, FAILURE) == run.service.outcome == FAILURE._replace(restarts=False)


def test_more_restarts_are_possible_than_the_registry_has_room_for_connections():
    run = Run(restarts=MAX_MACHINES)
    for first in range(0, 10 * MAX_MACHINES, 10):
        assert run.start(first, first + 1) and run.report(first, FAILURE).restarts
        run.disconnect(first)
        run.disconnect(first + 1)


@pytest.mark.parametrize("has_cause", [False, True])
def test_a_peer_error_decides_only_if_no_other_failure_follows(has_cause):
    run = Run()
    run.start(0, 1)
    assert run.report(0, Outcome(1, "a consequence"), is_peer_error=True) is None
    run.report(1, FAILURE if has_cause else None)
    run.now_s = ROOT_CAUSE_S + 1
    assert run.report(1).message == (FAILURE.message if has_cause else "a consequence")


@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_silent_machine_is_named_unless_its_ranks_have_succeeded(has_succeeded):
    run = Run()
    run.start(0, 1)
    run.report(1, Outcome() if has_succeeded else None)
    run.now_s = 59
    assert run.report(0) is None
    run.now_s = 61
    assert ("host1 has not responded" in run.report(0, Outcome()).message) != has_succeeded


def test_a_closed_connection_does_not_end_an_attempt_before_the_timeout():
    run = Run()
    run.start(0, 1)
    run.disconnect(1)
    run.now_s = 59
    assert run.report(0) is None and run.report(1) is None


def test_a_machine_with_another_version_learns_ours_and_does_not_join():
    run = Run()
    offer = Offer("", 1, "host1:1", {}, False)
    assert run.request(1, version=999, offer=offer) == AttemptStatus(PROTOCOL_VERSION)
    assert run.start(0) is None


@pytest.mark.parametrize(
    ("first", "second", "names"),
    [
        ("trl sft --token ab=c --lr 1", "trl sft --lr=1 --token de=f", ["--token"]),
        ("trl sft -pabc", "trl dpo -pdef --fp16", ["argument 1", "-p", "--fp16"]),
        ("yolo lr=1 epochs=2", "yolo lr=2 epochs=2", ["lr"]),
        ("x --betas 0.9 -0.5", "x --betas 0.9 -0.6", ["--betas"]),
        ("/usr/bin/python3.11 a/train.py", "python.exe b/train.py", []),
        ("python a/train.py", "python c/train.py", ["the script train.py"]),
        ("x --config a/c.json", "x --config c/c.json", ["--config"]),
        ("x --config a/c.json", "x --config b/c.json", []),
        ("python -m a.train", "python -m c.train", ["-m"]),
    ],
)
def test_differences_are_named_without_their_values(first, second, names, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, content in (("a", b"x\n"), ("b", b"x\r\n"), ("c", b"y\n")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "train.py").write_bytes(content)
        (tmp_path / folder / "c.json").write_bytes(content)
    parts = [digest_parts(command.split(), is_module=False) for command in (first, second)]
    assert find_differences(*parts) == names
