"""Machines with several ranks die, join, leave and resume as one member of an elastic run.

Real processes.
"""

import json
import os
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from ports import free_port
from warm_python import Python

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT, SIZE, TIMEOUT_S = str(Path(__file__).with_name("node_script.py")), 1001, 100.0
BATCH_SIZE = 8


class Machine:
    """The ranks of one machine, with the environment that `torchrun --standalone` gives them."""

    def __init__(
        self, folder: Path, environment: dict[str, str], kind: str, size: int, samples: int
    ):
        folder.mkdir(exist_ok=True)
        port, self.folder = free_port(), folder
        environment = environment | {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "OMP_NUM_THREADS": "1",
        }
        environment |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(size))
        self._log = folder / f"{port}.log"
        arguments = (SCRIPT, kind, str(samples))
        self.ranks = [
            Python(
                *arguments, cwd=folder, environment=environment | {"RANK": str(rank)}, out=self._log
            )
            for rank in range(size)
        ]

    def values(self, name: str) -> list[list]:
        """Returns the values that each rank has noted under `name` so far."""
        paths = [self.folder / f"{rank.pid}.jsonl" for rank in self.ranks]
        lines = [path.read_text().split("\n")[:-1] if path.exists() else [] for path in paths]
        return [[row[name] for row in map(json.loads, each) if name in row] for each in lines]

    def only(self, name: str) -> list:
        return [value for [value] in self.values(name)]

    def wait_until(self, is_done: Callable[[], object]) -> None:
        deadline_s = time.perf_counter() + TIMEOUT_S
        while not is_done():
            assert time.perf_counter() < deadline_s and self.ranks[0].wait(0.1) is None, (
                self._log.read_text()
            )

    def wait_steps(self, steps: int, members: int) -> None:
        """Waits until the latest `steps` steps have been taken in a run with so many members."""
        self.wait_until(lambda: self.values("members")[0][-steps:] == [members] * steps)

    def wait_succeeded(self) -> None:
        assert [rank.wait(TIMEOUT_S) for rank in self.ranks] == [0] * len(self.ranks), (
            self._log.read_text()
        )

    def assert_synchronous(self) -> None:
        """Asserts that all ranks had the same weights after every step, and different batches and
        random numbers.
        """
        assert all(len(set(step)) == 1 for step in zip(*self.values("after"), strict=True))
        # Any step, even the first, can be an epoch's remainder, which is padded with repetitions.
        steps = zip(*self.values("indices"), strict=True)
        full_steps = [batches for batches in steps if len(batches[0]) == BATCH_SIZE]
        assert full_steps
        for batches in full_steps:
            assert len(set(map(tuple, batches))) == len(self.ranks)
        assert len(set(self.only("random"))) == len(self.ranks)


@pytest.fixture
def new_run(tmp_path):
    """Starts a lighthouse that waits for so many members, and returns the function that starts a
    machine.
    """
    with ExitStack() as stack:

        def start_run(members: int, samples: int = 10**9) -> Callable[[str, str, int], Machine]:
            secret = Secret.generate()
            server = stack.enter_context(
                StoreServer("127.0.0.1", 0, secret, [MembershipService(members, is_new=True)])
            )
            environment = {**os.environ, **secret.environment(), "LASGD_LIGHTHOUSE": server.address}

            def start(name: str, kind: str, size: int) -> Machine:
                machine = Machine(tmp_path / name, environment, kind, size, samples)
                for rank in machine.ranks:
                    stack.callback(rank.close)
                return machine

            return start

        yield start_run


def test_a_node_dies_with_one_of_its_ranks_joins_again_and_all_end_identical(new_run):
    start = new_run(members=2)
    first, other = start("a", "ddp", 2), start("b", "plain", 1)
    first.wait_steps(30, members=2)
    first.ranks[1].signal(signal.SIGKILL)
    assert first.ranks[0].wait(TIMEOUT_S) == 1
    other.wait_steps(5, members=1)

    second = start("a", "ddp", 2)
    second.wait_steps(30, members=2)
    (second.folder / "finish").touch()
    for machine in (second, other):
        machine.wait_succeeded()

    second.assert_synchronous()
    assert second.only("has_joined") == [True, True]
    assert second.only("is_leader") + other.only("is_leader") == [False, False, True]
    assert len(set(second.only("weights")) - set(first.only("weights"))) == 1, (
        "all start from the run's model"
    )
    assert len(set(second.only("end") + other.only("end") + second.only("mean"))) == 1
    assert len(set(second.only("samples") + other.only("samples"))) == 1
    assert len(set(first.only("rank") + second.only("rank") + other.only("rank"))) == 5
    assert len(set(first.only("random") + second.only("random") + other.only("random"))) == 5


def test_a_node_leaves_on_one_sigterm_and_resumes_with_more_ranks_at_the_next_sample(
    new_run, tmp_path
):
    epochs = 2
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "preempt").touch()
    first = new_run(members=1, samples=epochs * SIZE)("a", "ddp", 2)
    first.wait_succeeded()
    first.assert_synchronous()

    (tmp_path / "a" / "preempt").unlink()
    second = new_run(members=1, samples=epochs * SIZE)("a", "ddp", 3)
    second.wait_succeeded()
    second.assert_synchronous()
    assert all(0 < progress < 1 for progress in second.only("progress"))
    assert second.only("weights") == first.only("last")[:1] * 3
    assert second.only("moments") == first.only("last_moments")[:1] * 3
    assert second.only("samples") == [epochs * SIZE] * 3
    batches = [
        batch for machine in (first, second) for rank in machine.values("indices") for batch in rank
    ]
    seen = Counter(index for batch in batches for index in batch)
    assert len(seen) == SIZE and min(seen.values()) == epochs
    assert seen.total() <= epochs * (SIZE + 5), (
        "an epoch's last step is padded to two samples on each of three ranks"
    )
    assert (second.folder / "run" / "model.safetensors").exists()
