"""Runs tests on the simulated device.

    @on_devices("cpu", "cuda", "mps")
    def test_the_model_is_averaged(device): ...

A device cannot be removed from a process, so such a test runs in a worker process that has it. Its
arguments must be picklable, and it fails if it leaves a hazard in `simulated_device.hazards`.
"""

from __future__ import annotations

import dataclasses
import faulthandler
import gc
import random
import traceback
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import pytest
import torch

from shared import simulated_device
from warm_python import STACKS_SIGNAL, server

TIMEOUT_S = 90.0

needs_simulated_device = pytest.mark.skipif(
    simulated_device.unavailable_reason() is not None,
    reason=str(simulated_device.unavailable_reason()),
)


def on_devices(*kinds: str) -> pytest.MarkDecorator:
    """Parametrizes the argument `device`, a `torch.device`. "cpu" runs in pytest's own process."""
    cases = []
    for kind in kinds:
        marks = []
        if kind != "cpu":
            marks = [pytest.mark.simulated_device(kind), pytest.mark.slow, needs_simulated_device]
        device = torch.device("cpu") if kind == "cpu" else kind
        cases.append(pytest.param(device, marks=marks, id=kind))
    return pytest.mark.parametrize("device", cases)


def describe(hazards: Any) -> str:
    return "\n".join(
        f"{hazard.kind}\n    earlier: {hazard.earlier}\n    later:   {hazard.later}"
        for hazard in sorted(set(hazards))
    )


class _Worker:
    def __init__(self, kind: str) -> None:
        self._connection, other_end = server.Pipe()
        self._process = server.Process(target=_serve, args=(kind, other_end))
        self._process.start()
        other_end.close()

    def run(self, test: Callable[..., None], arguments: dict[str, Any]) -> str | None:
        """Returns why the test has failed, or None."""
        self._connection.send((test, arguments))
        if not self._connection.poll(TIMEOUT_S):
            return f"the test has not ended within {TIMEOUT_S} s"
        try:
            return self._connection.recv()
        except EOFError:
            self._process.join(10)
            return f"the test's process has ended with code {self._process.exitcode}"

    def close(self) -> None:
        self._process.kill()
        self._process.join(10)
        self._connection.close()


_workers: dict[str, _Worker] = {}


def run_test(kind: str, test: Callable[..., None], arguments: dict[str, Any]) -> None:
    # The worker is reused only after a success, since a failure may leave threads behind.
    worker = _workers.pop(kind, None) or _Worker(kind)
    try:
        failure = worker.run(test, arguments)
        if failure is not None:
            pytest.fail(failure, pytrace=False)
    except BaseException:
        worker.close()
        raise
    _workers[kind] = worker


def close_workers() -> None:
    while _workers:
        _workers.popitem()[1].close()


def _serve(kind: str, connection: Connection) -> None:
    faulthandler.enable()
    faulthandler.register(STACKS_SIGNAL)
    torch.set_num_threads(1)
    device = simulated_device.install(kind)
    defaults = dataclasses.asdict(simulated_device.settings)
    while True:
        try:
            test, arguments = connection.recv()
        except EOFError:
            return
        gc.collect()
        torch.accelerator.synchronize()
        simulated_device.install(**defaults)
        simulated_device.reset()
        connection.send(_failure_of(test, arguments | {"device": device}))


def _failure_of(test: Callable[..., None], arguments: dict[str, Any]) -> str | None:
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    failure = ""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            warnings.filterwarnings("ignore", ".*so it is idle until the other ranks finish")
            test(**arguments)
    except BaseException:
        failure = traceback.format_exc()
    finally:
        if "monkeypatch" in arguments:
            arguments["monkeypatch"].undo()
    return failure + describe(simulated_device.hazards) or None
