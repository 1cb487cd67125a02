"""What every test may take for granted of the process that it runs in."""

import gc
import os
import random
import signal
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# A shell that starts the tests in the background may have them ignore Ctrl-C; what they start would
# inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Until all tests are found nothing is garbage, and each search for some goes through all that is
# there already.
gc.disable()

# Before torch is imported: its threads then sleep while they wait for each other, and leave the
# cores to other tests.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# Every run draws the same examples; `pytest --hypothesis-profile default` draws new ones. How long
# an example takes says more about what else the machine does than about the code.
settings.register_profile(
    "repeatable", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("repeatable")

_LINUX_MODULES = {
    "test_attacks",
    "test_data_coverage",
    "test_ddp_on_devices",
    "test_device_costs",
    "test_gpu_steps",
    "test_linux_and_windows",
    "test_network_namespaces",
    "test_networks",
    "test_on_one_card",
    "test_random_faults",
    "test_fuzz",
    "test_selftest",
    "test_simulated_device",
    "test_stored_results",
}


class _LinuxModule(pytest.Module):
    def collect(self) -> list[pytest.Item]:
        pytest.skip("needs Linux", allow_module_level=True)


def pytest_pycollect_makemodule(
    module_path: Path, parent: pytest.Collector
) -> pytest.Module | None:
    """Skips the tests of Linux's tools elsewhere, where they might not even be imported."""
    if module_path.stem in _LINUX_MODULES and sys.platform != "linux":
        return _LinuxModule.from_parent(parent, path=module_path)
    return None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="a file that gets each outcome as it occurs")


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("--outcomes")
    if path and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_OutcomeLog(path))


class _OutcomeLog:
    """Pytest explains failures only at its end, which a run on a rented machine may not reach."""

    def __init__(self, path: Path):
        self._path = path
        path.write_text("")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            with self._path.open("a", encoding="utf-8") as file:
                print(f"{report.outcome} {report.nodeid} in {report.duration:.0f} s", file=file)
                if not report.passed:
                    print(report.longreprtext, file=file)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test on the operating systems that its marks exclude."""
    if item.get_closest_marker("linux") and sys.platform != "linux":
        pytest.skip("needs Linux")
    if item.get_closest_marker("posix") and sys.platform == "win32":
        pytest.skip("needs Linux or macOS")


@pytest.fixture(autouse=True)
def skip_without_hash_store() -> Iterator[None]:
    """Skips a test when it creates a HashStore, as those of Gloo do, if PyTorch has none."""
    import torch.distributed as dist

    def skip() -> None:
        pytest.skip("PyTorch for Windows has no HashStore")

    # The fixture `monkeypatch` would make a test's own patches outlast its other fixtures.
    with pytest.MonkeyPatch.context() as patches:
        if not hasattr(dist, "HashStore"):
            patches.setattr(dist, "HashStore", skip, raising=False)
        yield


@pytest.fixture(autouse=True)
def seeded_generators() -> None:
    """Gives a test the same random numbers, whichever tests its worker has run before."""
    import numpy as np
    import torch

    random.seed(0)
    np.random.seed(0)
    # `torch.manual_seed` also records a stack trace for every kind of device
    torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True)
def real_device(request: pytest.FixtureRequest) -> Iterator[None]:
    """Makes a real GPU the `current_device` of the tests that `on_devices` runs on it."""
    marker = request.node.get_closest_marker("gpu")
    with pytest.MonkeyPatch.context() as patches:
        if marker and marker.args:
            from simulated_device import device_of

            patches.setattr("simulated_device.state.real_device", device_of(marker.args[0]))
        yield


@pytest.fixture
def equal_speeds(monkeypatch) -> None:
    """Makes all ranks in this process count as equally fast.

    Threads run at arbitrary speeds, so a test of their weights or learning rates needs it.
    """
    monkeypatch.setattr("lasgd.elastic.progress.weighting.EQUAL_SPEED", 0.0)


@pytest.fixture
def with_local_sgd(monkeypatch) -> None:
    """Registers the custom algorithm "local_sgd" for one test."""
    from lasgd.algorithms import registry
    from local_sgd import LOCAL_SGD

    monkeypatch.setattr(registry, "_ALGORITHMS", dict(registry._ALGORITHMS))
    registry.add(LOCAL_SGD)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    gc.enable()
    gc.freeze()
    gc.set_threshold(20_000)  # simulations make objects by the million, and hardly any circles


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Hands the cases of `simulated_devices.on_devices` to a process that has the device."""
    marker = pyfuncitem.get_closest_marker("simulated_device")
    if marker is None:
        return None
    import simulated_device
    import simulated_devices

    if simulated_device.settings.kind is not None:  # this is that process
        return None
    simulated_devices.run_in_worker(marker.args[0], pyfuncitem)
    return True


def _is_wanted_on_its_device(item: pytest.Item) -> bool:
    marker = item.get_closest_marker("simulated_device") or item.get_closest_marker("gpu")
    limits = marker.kwargs if marker else {}
    return all(item.callspec.params[name] in values for name, values in limits.items())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Files that start processes come first in each worker's part of the tests: what is left at the
    end is short, so that all workers have something to do until then.
    """
    items[:] = filter(_is_wanted_on_its_device, items)
    if config.getoption("markexpr") == "gpu":  # whose order is that of their importance
        return
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    files = [list(tests) for _, tests in groupby(items, lambda item: item.path)]
    is_long = [any(test.get_closest_marker("processes") for test in tests) for tests in files]
    long = [tests for tests, is_it in zip(files, is_long, strict=True) if is_it]
    short = [
        test for tests, is_it in zip(files, is_long, strict=True) if not is_it for test in tests
    ]
    parts = [
        [test for tests in long[worker::workers] for test in tests] for worker in range(workers)
    ]
    size = -(-len(items) // workers)  # pytest-xdist gives each worker as many
    items.clear()
    for part in parts:
        room = max(0, size - len(part))
        items += part + short[:room]
        short = short[room:]
    items += short
