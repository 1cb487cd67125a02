"""Runs tests on a real GPU if there is one, and otherwise on the simulated device.

    @on_devices("cpu", "cuda", "mps")
    def test_the_model_is_averaged(device): ...

    @also_on_devices(wire=["sparse"])
    @pytest.mark.parametrize("wire", ["fp32", "sparse"])
    def test_whose_helpers_use_the_current_device(wire): ...

A test that sets or reads the simulation itself passes `is_simulated=True`. The simulated device
cannot be removed from a process, so a test on it runs with its fixtures in a worker process. It
fails if it leaves a hazard in `simulated_device.hazards`.
"""

import dataclasses
import gc
import os
from collections.abc import Callable, Generator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
import torch

import simulated_device
from lasgd.system import devices
from warm_python import server

TIMEOUT_S = 290.0
"""Longer than the time after which a test prints its stacks, and shorter than its own timeout."""

needs_simulated_device = pytest.mark.skipif(
    simulated_device.unavailable_reason() is not None,
    reason=str(simulated_device.unavailable_reason()),
)


def is_real(kind: str) -> bool:
    """Returns whether this machine has a real device of that kind."""
    return simulated_device.settings.kind is None and devices.accelerator_type() == kind


def on_devices(
    *kinds: str, only: dict[str, list[Any]] | None = None, is_simulated: bool = False
) -> pytest.MarkDecorator:
    """Parametrizes the argument `device`, a `torch.device`. "cpu" runs in pytest's own process."""
    cases = []
    for kind in kinds:
        if kind == "cpu":
            cases.append(pytest.param(torch.device("cpu"), id=kind))
            continue
        marks = [pytest.mark.slow]
        if is_real(kind) and not is_simulated:
            marks.append(pytest.mark.gpu(kind, **only or {}))
        else:
            marks += [needs_simulated_device, pytest.mark.simulated_device(kind, **only or {})]
        cases.append(pytest.param(simulated_device.device_of(kind), marks=marks, id=kind))
    return pytest.mark.parametrize("device", cases)


def also_on_devices(**only: list[Any]) -> Callable[[Any], Any]:
    """Also runs a test with "cuda" and with "mps" as `simulated_device.current_device()`.

    `only` limits that to the listed values of the test's other parameters.
    """

    def decorate(test: Any) -> Any:
        test = pytest.mark.usefixtures("device")(test)
        return on_devices("cpu", "cuda", "mps", only=only)(test)

    return decorate


def describe(hazards: Any) -> str:
    return "\n".join(
        f"{hazard.kind}\n    earlier: {hazard.earlier}\n    later:   {hazard.later}"
        for hazard in sorted(set(hazards))
    )


def assert_used_without_hazards(log_file: Path, *kinds: str) -> None:
    """Checks the log of processes that had the variables of `simulated_device.environment`."""
    log = simulated_device.read_log(log_file)
    assert set(log.kinds) == set(kinds)
    assert not log.hazards, describe(log.hazards)


# In pytest's own process


class _Worker:
    """Runs tests of one file. Collecting a second one would lose the fixtures of conftest.py."""

    def __init__(self, kind: str, config: pytest.Config, path: Path) -> None:
        self.path = path
        folder = config._tmp_path_factory.mktemp(f"simulated-{kind}")
        self._log = folder / "output"
        self._connection, other_end = server.Pipe()
        arguments = (kind, other_end, config.rootpath, folder)
        self._process = server.Process(target=_serve, args=arguments)
        self._process.start()
        other_end.close()

    def run(self, node_id: str) -> tuple[str, str]:
        """Returns "passed", "skipped" or "failed", and the reason."""
        self._connection.send(node_id)
        problem = f"the test has not ended within {TIMEOUT_S} s"
        try:
            if self._connection.poll(TIMEOUT_S):
                return self._connection.recv()
        except EOFError:
            self._process.join(10)
            problem = f"the test's process has ended with code {self._process.exitcode}"
        return "failed", f"{problem}\n{self._log.read_text()}"

    def close(self) -> None:
        self._process.kill()
        self._process.join(10)
        self._connection.close()


_workers: dict[str, _Worker] = {}


def run_in_worker(kind: str, item: pytest.Item) -> None:
    item.config.add_cleanup(_close_workers)
    if kind in _workers and _workers[kind].path != item.path:
        _workers.pop(kind).close()
    if kind not in _workers:
        _workers[kind] = _Worker(kind, item.config, item.path)
    outcome = "failed"
    try:
        outcome, reason = _workers[kind].run(item.nodeid)
    finally:
        if outcome == "failed":  # which may leave threads behind
            _workers.pop(kind).close()
    if outcome == "failed":
        pytest.fail(reason, pytrace=False)
    if outcome == "skipped":
        pytest.skip(reason)


def _close_workers() -> None:
    while _workers:
        _workers.popitem()[1].close()


# In a worker


def _serve(kind: str, connection: Connection, root: Path, folder: Path) -> None:
    with open(folder / "output", "w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    os.chdir(root)
    torch.set_num_threads(1)
    simulated_device.install(kind)
    options = ["-p", "no:cacheprovider", "--tb=short", f"--basetemp={folder / 'tests'}"]
    pytest.main(options, [_RequestedTests(connection)])


class _RequestedTests:
    """A plugin that runs the tests whose IDs it receives, and sends their outcomes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._settings = dataclasses.asdict(simulated_device.settings)
        self._items: dict[str, pytest.Item] = {}
        self._reports: list[pytest.TestReport] = []

    def pytest_collection(self) -> bool:
        return True

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        while True:
            try:
                node_id = self._connection.recv()
            except EOFError:
                return True
            if node_id not in self._items:
                items = session.perform_collect([node_id.partition("::")[0]])
                self._items = {item.nodeid: item for item in items}
            self._reports.clear()
            session.ihook.pytest_runtest_protocol(item=self._items[node_id], nextitem=None)
            self._connection.send(self._outcome())

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        torch.accelerator.synchronize()
        gc.collect()  # frees the device memory of earlier tests
        simulated_device.install(**self._settings)
        simulated_device.reset()
        torch.manual_seed(0)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None]:
        try:
            return (yield)
        finally:
            if simulated_device.hazards:
                pytest.fail(describe(simulated_device.hazards), pytrace=False)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def _outcome(self) -> tuple[str, str]:
        for report in self._reports:
            if not report.passed:
                sections = [f"--- {title}\n{text}" for title, text in report.sections]
                return report.outcome, "\n".join([report.longreprtext, *sections])
        return "passed", ""
