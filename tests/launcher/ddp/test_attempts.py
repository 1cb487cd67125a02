"""The rendezvous of a DDP program, and the comparison of its commands, without processes."""

from __future__ import annotations

import msgspec
import pytest
from lasgd.launcher.ddp.rendezvous import (
    Assignment,
    Machine,
    Outcome,
    Rendezvous,
    RunSettings,
    digest_parts,
    find_differences,
)

from lasgd.common.protocol import PROTOCOL_VERSION, encode
from lasgd.communication.network.key_value_service import RequestRejected

FAILURE = Outcome(3, "rank 1 has failed", restarts=True)


class Run:
    """Agents are numbers, and those that end in 0 belong to the first machine."""

    def __init__(self, machines=2, restarts=0):
        self.now_s = 0.0
        self.service = Rendezvous(RunSettings(machines, restarts, 60), lambda: self.now_s)

    def request(self, operation, message, schema, version=PROTOCOL_VERSION):
        replies = []
        self.service.handle_request(operation, [b"%d" % version, encode(message)], replies.extend)
        return msgspec.json.decode(replies[0], type=schema | None)

    def join(self, agent):
        index = agent % 10
        fields = f"host{index}", "", f"{agent:016}", index + 1, "a:1", {}, False, False
        return self.request("join ddp", Machine(min(index, 1), *fields), Assignment)

    def start(self, *agents):
        return [self.join(agent) for agent in 2 * agents][-1]

    def report(self, agent, own=None):
        return self.request("report ddp", (f"{agent:016}", own, 1800), Outcome)


def test_the_order_of_the_ranks_does_not_depend_on_who_arrives_first():
    expected = [("host0", 1), ("host1", 2), ("host2", 3)]
    for agents in ((0, 1, 2), (2, 1, 0)):
        assert list(Run(3).start(*agents).ranks.items()) == expected


def test_a_machine_that_has_given_up_before_the_start_does_not_count():
    run = Run(3)
    assert run.start(0, 1) is None and run.start(0, 2) is None
    assert run.start(0, 2, 11)


def test_the_next_command_of_a_sweep_does_not_join_the_run_that_is_ending():
    run = Run()
    run.start(0, 1)
    assert run.report(1, Outcome()) is None and run.start(11) is None
    assert run.report(0, Outcome()) == Outcome() and run.start(11) is None


def test_the_first_failure_decides_and_restarts_are_limited():
    run = Run(restarts=1)
    run.start(0, 1)
    assert run.report(1, FAILURE) == run.report(0, Outcome(1, "a consequence")) == FAILURE
    assert run.service.outcome is None and run.start(10, 11).attempt == 1
    assert run.report(11, FAILURE) == run.service.outcome == FAILURE._replace(restarts=False)


@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_silent_machine_is_named_unless_its_ranks_have_succeeded(has_succeeded):
    run = Run()
    run.start(0, 1)
    run.report(1, Outcome() if has_succeeded else None)
    run.now_s = 59
    run.service.tick(59)
    assert run.report(0) is None
    run.service.tick(61)
    assert ("host1 has not responded" in run.report(0, Outcome()).message) != has_succeeded


def test_another_version_is_refused_before_its_message_is_read():
    with pytest.raises(RequestRejected, match="version 999 of the lasgd protocol"):
        Run().request("join ddp", "anything", Assignment, version=999)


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
