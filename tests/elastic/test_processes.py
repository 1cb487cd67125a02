"""A handful of real ranks; only what holds on any schedule, each with a hard limit."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from ports import free_port
from training_runs import Command, running

SCRIPT = str(Path(__file__).with_name("rank_script.py"))

pytestmark = pytest.mark.processes


class Ranks:
    """Ranks of rank_script.py without a launcher: rank 0 hosts the store."""

    def __init__(
        self,
        cwd: Path,
        behaviour: str,
        world_size: int,
        only: tuple[int, ...] | None = None,
        **environment: str,
    ):
        self.place = {
            "WORLD_SIZE": str(world_size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
        }
        self.place |= environment
        self.processes = {
            rank: Command(behaviour, command=(SCRIPT,), cwd=cwd, RANK=str(rank), **self.place)
            for rank in (only or range(world_size))
        }

    def close(self):
        for process in self.processes.values():
            process.close()  # SIGKILL, also of a stopped one

    def end(self, rank: int) -> tuple[int, str]:
        """Exit code, errors."""
        process = self.processes[rank]
        return process.wait(), process.err


def test_under_torchrun_all_replicas_end_identical_by_digest(tmp_path):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "3")
    with running(Command(SCRIPT, "train", command=torchrun, cwd=tmp_path)) as command:
        assert command.wait() == 0, command.err
    ends = re.findall(r"digest (\w+) rounds (\d+)", command.out)
    assert len(ends) == 3
    assert len(set(ends)) == 1


@pytest.mark.slow
@pytest.mark.smoke
def test_a_rank_that_raises_ends_the_others_within_seconds_with_its_words(tmp_path):
    with running(Ranks(tmp_path, "raise", 3)) as ranks:
        code, errors = ranks.end(1)
        raised_s = time.perf_counter()
        assert code == 1 and "too many bananas" in errors
        for rank in (0, 2):
            code, errors = ranks.end(rank)
            assert code == 1
            assert re.search(
                rf"PeerError: rank {rank} of 3: round \d+: .*Rank 1 left: ValueError: too many",
                errors,
            )
        assert time.perf_counter() - raised_s < 60


@pytest.mark.slow
def test_a_rank_that_raises_without_a_with_block_ends_by_its_error_and_the_others_report_it(
    tmp_path,
):
    with running(Ranks(tmp_path, "raise unclosed", 2, only=(0,))) as ranks:
        environment = os.environ | ranks.place | {"RANK": "1"}
        ended = subprocess.run(  # an interpreter of its own, whose end is what this is about
            [sys.executable, SCRIPT, "raise unclosed"],
            env=environment,
            capture_output=True,
            text=True,
            timeout=240,
        )
        # no abort of the interpreter
        assert ended.returncode == 1 and ended.stderr.strip().endswith(
            "ValueError: too many bananas"
        )
        code, errors = ranks.end(0)
    assert code == 1 and errors.count("Traceback") == 1
    words = (
        r"Rank 1 left: its process ended without closing the averaging, after ValueError: too many "
        r"bananas\."
    )
    assert re.search(rf"PeerError: rank 0 of 2: round \d+: .*{words}", errors), errors


def test_a_script_that_ends_without_the_last_average_says_so(tmp_path):
    script = """
import torch, lasgd
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
averaging = lasgd.attach(model, optimizer, samples=1000, batch_size=1)
for x in torch.ones(3, 1, 1):
    model(x).sum().backward()
    optimizer.step()
"""
    (tmp_path / "train.py").write_text(script)
    with running(Command("train.py", cwd=tmp_path, command=())) as command:
        assert command.wait() == 0
    assert (
        "rank 0 of 1" in command.err
        and "the script ended without averaging.finish(), at 0." in command.err
    )


@pytest.mark.slow
def test_a_rank_that_is_killed_is_named_within_seconds(tmp_path):
    with running(Ranks(tmp_path, "die", 3)) as ranks:
        assert ranks.end(1)[0] == -signal.SIGKILL
        killed_s = time.perf_counter()
        for rank in (0, 2):
            code, errors = ranks.end(rank)
            assert code == 1
            assert "PeerError" in errors and "silent: rank 1" in errors
        assert time.perf_counter() - killed_s < 60


def test_a_port_in_use_is_a_configuration_error(tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with running(
            Ranks(
                tmp_path,
                "train",
                2,
                only=(0,),
                MASTER_PORT=str(taken.getsockname()[1]),
                START_TIMEOUT_S="5",
            )
        ) as ranks:
            code, errors = ranks.end(0)
    assert code == 1
    assert re.search(r"ConfigurationError: rank 0 of 2: port \d+ on 127.0.0.1 is in use", errors), (
        errors
    )


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [0, 1])
def test_a_rank_that_stands_still_is_named_after_the_time_out(tmp_path, stopped):
    # Rank 0 hosts the store, so its silence is the store's too.
    with running(Ranks(tmp_path, f"stop {stopped}", 3)) as ranks:
        for rank in {0, 1, 2} - {stopped}:
            code, errors = ranks.end(rank)
            assert code == 1, errors
            assert "PeerError" in errors
            assert re.search(rf"silent: (rank )?{stopped}\.", errors), errors
