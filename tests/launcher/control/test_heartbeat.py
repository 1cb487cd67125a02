"""When the first machine counts as reachable, although two threads send requests to it."""

import contextlib
import queue
import threading
from concurrent.futures import Future
from unittest import mock

import pytest

from lasgd.launcher.control import heartbeat
from lasgd.launcher.control.heartbeat import Heartbeat, RunStatus, first_report
from lasgd.launcher.elastic.run_outcome import ElasticReport
from lasgd.network.messaging.protocol import PROTOCOL_VERSION

LIMIT_S = 10.0


class ScriptedClient:
    """Answers the test's thread at once, and keeps the background thread's requests open."""

    def __init__(self) -> None:
        self._caller = threading.current_thread()
        self._requests: queue.SimpleQueue[Future[RunStatus]] = queue.SimpleQueue()
        self._open: Future[RunStatus] = Future()

    def request_json(self, *_: object, **__: object) -> RunStatus:
        if threading.current_thread() is self._caller:
            return RunStatus(PROTOCOL_VERSION)
        request: Future[RunStatus] = Future()
        self._requests.put(request)
        return request.result(LIMIT_S)

    def wait_request(self) -> None:
        self._open = self._requests.get(timeout=LIMIT_S)

    def time_out(self) -> None:
        """Fails the open request, and waits for the next one."""
        self._open.set_exception(TimeoutError())
        self.wait_request()

    def close(self) -> None:
        self._open.set_exception(ConnectionError())


@pytest.fixture
def client():
    return ScriptedClient()


@pytest.fixture
def link(client, monkeypatch):
    monkeypatch.setattr(heartbeat, "StoreClient", lambda *_: client)
    monkeypatch.setattr(heartbeat, "RETRY_INTERVAL_S", 0)
    with contextlib.closing(Heartbeat(mock.Mock(), first_report(ElasticReport), RunStatus)) as link:
        link.start()
        client.wait_request()
        yield link


def test_a_lost_request_does_not_count_if_a_later_one_was_answered(client, link):
    link.wait_reported(state="finished")
    client.time_out()
    assert link.is_reachable
    client.time_out()
    assert not link.is_reachable


def test_an_answered_report_ends_an_outage(client, link):
    client.time_out()
    assert not link.is_reachable
    link.wait_reported(state="finished")
    assert link.is_reachable
