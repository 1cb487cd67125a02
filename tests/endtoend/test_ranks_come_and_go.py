"""Real ranks that die, stall, leave and join while the others continue."""

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import lasgd
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.records.folder.run_info import read_run
from ports import free_port
from run_states import read_progress
from training_runs import wait_until
from warm_python import server

pytestmark = [pytest.mark.slow, pytest.mark.processes]

STEP_S = 0.02
LATEST_S = 90.0


def train(folder: str, name: str, environment: dict[str, str]) -> None:
    """Runs one rank, which records its progress at every step and how it ended."""
    os.environ.update(environment)
    import torch

    import lasgd

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    averaging = lasgd.attach(
        model,
        optimizer,
        samples=10**9,
        batch_size=1,
        run=Path(folder, "run"),
        config=lasgd.AveragingConfig(wire="int8", start_timeout_s=LATEST_S),
    )
    signal.signal(signal.SIGTERM, lambda *_: averaging.leave())
    note = Path(folder, name)
    for (x,) in averaging.batches([(torch.randn(4, 4),)] * 10):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(STEP_S)
        note.with_suffix(".new").write_text(
            json.dumps([averaging.runtime.run_state.round, *averaging.runtime.run_state.members])
        )
        note.with_suffix(".new").replace(note.with_suffix(".now"))
        if Path(folder, "enough").exists():
            break
    averaging.runtime.wait_end()
    result = {
        "rank": averaging.rank,
        "has_joined": averaging.has_joined,
        "end": averaging.runtime.run_state.end.name,
        "samples": averaging.runtime.run_state.samples,
        "model": averaging.runtime.replica.layout.content_digest(),
    }
    note.with_suffix(".tmp").write_text(json.dumps(result))
    note.with_suffix(".tmp").rename(note.with_suffix(".end"))
    averaging.finish()


def connect_and_die(environment: dict[str, str]) -> None:
    """An initial member that is lost while the others still compare their settings."""
    os.environ.update(environment)
    lasgd.connect(
        lasgd.AveragingConfig(lighthouse=environment["LASGD_LIGHTHOUSE"], start_timeout_s=LATEST_S)
    )
    os.kill(os.getpid(), signal.SIGKILL)


class Run:
    """A lighthouse, and ranks as separate processes."""

    def __init__(self, folder: Path, initial_size: int, lost: int = 0):
        """`lost`: further initial members, which die at once."""
        self.folder, self.record = folder, folder / "run"
        self.secret = Secret.generate()
        service = MembershipService(initial_size + lost, is_new=True)
        self.server = StoreServer("127.0.0.1", free_port(), self.secret, [service])
        self.processes = {}
        for rank in range(initial_size):
            self.start(str(rank), rank)
        for rank in range(initial_size, initial_size + lost):
            self.begin(str(rank), connect_and_die, self.environment(rank))

    def start(self, name: str, rank: int | None = None) -> None:
        self.begin(name, train, str(self.folder), name, self.environment(rank))

    def environment(self, rank: int | None) -> dict[str, str]:
        own = {
            "LASGD_LIGHTHOUSE": self.server.address,
            "LASGD_RANK": "" if rank is None else str(rank),
        }
        return self.secret.environment() | own

    def begin(self, name: str, target: Callable[..., None], *arguments: object) -> None:
        self.processes[name] = server.Process(target=target, args=arguments, daemon=True)
        self.processes[name].start()

    def signal(self, name: str, number: int) -> None:
        os.kill(self.processes[name].pid, number)

    def now(self, name: str) -> tuple[int, tuple[int, ...]]:
        """The round and the members that this rank has noted last."""
        try:
            round_, *members = json.loads((self.folder / name).with_suffix(".now").read_text())
        except (OSError, ValueError):
            return 0, ()
        return round_, tuple(members)

    def wait_members(self, name: str, members: tuple[int, ...]) -> None:
        """Until this rank has averaged with exactly these others for some rounds."""
        deadline_s = time.perf_counter() + LATEST_S
        begin: int | None = None
        while begin is None or self.now(name)[0] < begin + 10:
            assert time.perf_counter() < deadline_s, f"{name}: {self.now(name)}, not {members}"
            round_, present = self.now(name)
            if begin is None and present == members:
                begin = round_
            time.sleep(0.01)

    def end(self, *names: str) -> list[dict]:
        """Has all ranks end their loops; returns the results of the named ranks."""
        (self.folder / "enough").touch()
        return [self.ended(name) for name in names]

    def ended(self, name: str) -> dict:
        self.processes[name].join(LATEST_S)
        assert self.processes[name].exitcode == 0, name
        return json.loads((self.folder / name).with_suffix(".end").read_text())

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
        self.server.close()


@pytest.fixture
def run(tmp_path):
    runs = []

    def start(initial_size: int, lost: int = 0) -> Run:
        runs.append(Run(tmp_path, initial_size, lost))
        return runs[-1]

    yield start
    for one in runs:
        one.close()


@pytest.mark.timeout(4 * LATEST_S)
def test_ranks_that_die_stall_leave_and_join_cost_the_others_nothing(run):
    run = run(initial_size=4)
    run.wait_members("1", (0, 1, 2, 3))
    by_rank_0 = wait_until(lambda: read_progress(run.record), "a line by rank 0")[-1]["samples"]

    run.signal("0", signal.SIGKILL)
    run.wait_members("1", (1, 2, 3))

    run.start("joiner")
    run.wait_members("1", (1, 2, 3, 4))

    run.signal("2", signal.SIGSTOP)
    run.wait_members("1", (1, 3, 4))
    run.signal("2", signal.SIGCONT)
    run.wait_members("1", (1, 2, 3, 4))

    run.signal("3", signal.SIGTERM)
    gone = run.ended("3")
    assert gone["end"] == "DEPARTED"
    run.wait_members("1", (1, 2, 4))

    ends = run.end("1", "2", "joiner")
    assert {end["end"] for end in ends} == {"LEFT"}
    assert len({end["model"] for end in ends}) == 1, (
        "all who are there at the end have the same model, bit for bit"
    )
    assert len({end["samples"] for end in ends}) == 1
    assert [end["has_joined"] for end in ends] == [False, False, True]
    assert ends[2]["rank"] == 4, "a joining rank never takes the rank of one that was lost"

    record = read_run(run.record)
    assert (record.status, record.replicas_identical, record.samples) == (
        "finished",
        True,
        ends[0]["samples"],
    )
    assert [rank.rank for rank in record.ranks] == [1, 2, 4]
    # a repeated sample counts once in the latter
    assert sum(record.counted.values()) >= record.samples
    assert (run.record / "model.safetensors").exists()
    samples = [line["samples"] for line in read_progress(run.record)]
    assert samples[0] <= by_rank_0 < samples[-1], "rank 1 continued where rank 0 ended"


@pytest.mark.timeout(3 * LATEST_S)
def test_an_initial_member_that_dies_at_once_and_a_lost_lighthouse_do_not_stop_the_others(run):
    run = run(initial_size=2, lost=1)
    run.wait_members("0", (0, 1))
    host, port = run.server.address.rsplit(":", 1)
    run.server.close()
    before = run.now("0")[0]
    run.start("joiner")
    run.wait_members("0", (0, 1))
    assert run.now("0")[0] > before
    run.server = StoreServer(host, int(port), run.secret, [MembershipService(2)])
    run.wait_members("0", (0, 1, 3))
    assert len({end["model"] for end in run.end("0", "1", "joiner")}) == 1
