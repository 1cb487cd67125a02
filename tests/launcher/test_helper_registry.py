"""How the first machine names the others, and notices that they have left."""

from __future__ import annotations

import json

import msgspec

from lasgd.launcher.helper_registry import HelperRegistry, HelperReport, RunNews


class Server:
    """A registry on a machine called "pc", with a clock that the test sets."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.registry = HelperRegistry("pc", startup_s=100, now_s=lambda: self.now_s)

    def report(self, number: int, host: str = "pc", place: str = "", **fields) -> list[RunNews]:
        """Returns a list that receives the reply."""
        replies = []
        payload = msgspec.json.encode(HelperReport(f"{number:016x}", host, place, **fields))
        self.registry.handle_request(
            "helper", [payload], lambda r: replies.append(msgspec.json.decode(r[0], type=RunNews))
        )
        return replies

    def events_at(self, now_s: float) -> list[str]:
        self.now_s = now_s
        self.registry.tick(now_s)
        return [self.registry.events.get() for _ in range(self.registry.events.qsize())]

    def late(self) -> list[str]:
        replies = []
        self.registry.handle_request("helpers", [b""], replies.extend)
        return [name for name, is_awaited in json.loads(replies[0]).items() if not is_awaited]


def test_names_are_unique_and_a_command_that_is_repeated_keeps_its_name():
    server = Server()
    server.report(1, place="a")
    server.report(2, "laptop")
    server.report(1, farewell="it has failed")
    server.report(3, place="b")
    server.report(4, place="a")
    assert server.events_at(0) == [
        "pc-2 has joined",
        "laptop has joined",
        "pc-2 has left, because it has failed",
        "pc-3 has joined",
        "pc-2 has joined",
    ]


def test_a_silent_machine_leaves_and_returns_and_a_slow_one_is_not_awaited_for_ever():
    server = Server()
    server.report(1, "laptop")
    assert server.events_at(19) == ["laptop has joined"] and not server.late()
    assert server.events_at(21) == ["laptop has left, because it has not answered for 20 s"]
    assert server.late() == ["laptop"]
    server.report(1, "laptop")
    assert server.events_at(22) == ["laptop is back"] and not server.late()
    server.now_s = 101
    server.report(1, "laptop")
    assert server.late() == ["laptop"]


def test_the_end_is_told_at_once_and_machines_that_then_leave_are_no_news():
    server = Server()
    replies = server.report(1)
    server.events_at(1)
    assert not replies
    server.registry.end(3, "")
    server.events_at(1)
    assert replies[0].exit_code == 3
    server.report(1, farewell="the run has ended")
    assert server.events_at(1) == [] and server.registry.present == 0
