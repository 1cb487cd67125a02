"""Measures how membership changes affect the remaining ranks of an elastic run.

Four real ranks take local steps of 100 ms. One is killed, another joins, one is suspended for
several seconds, and the lighthouse is restarted. Every rank records when its steps and rounds end.
A second run measures the time to join with a model of 25 million parameters.

    python benchmarks/resilience/members.py            three repetitions, about 4 minutes
    python benchmarks/resilience/members.py --quick    smoke test
"""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import time
import warnings
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.communication.network.secret import Secret
from lasgd.communication.network.store_server import StoreServer
from lasgd.communication.rendezvous.membership_service import MembershipService
from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread

STEP_S = 0.1
PAUSE_S = 4.0
"""The time between two injected events."""
HANG_S = 6.0
SMALL, LARGE = 100_000, 25_000_000
"""The parameter counts of the two models."""

processes = get_context("forkserver")


@dataclass(frozen=True)
class RankTimestamps:
    """The timestamps of one rank, from `time.monotonic()`, and the digest of its final model."""

    attached_s: float  # how long `attach` has taken
    began_s: float
    steps_s: list[float]
    rounds_s: list[float]
    model: str

    def gap_s(self, begin_s: float, end_s: float) -> float:
        """Returns the longest interval without a completed round that starts between `begin_s` and
        `end_s`.
        """
        times = [begin_s, *(at for at in self.rounds_s if begin_s < at)]
        return max(after - before for before, after in pairwise(times) if before < end_s)


def train(folder: str, name: str, environment: dict[str, str], parameters: int) -> None:
    """Trains one rank until the file `stop` exists, and writes its timestamps to `folder`."""
    os.environ.update(environment)
    import torch

    import lasgd

    torch.set_num_threads(1)
    model = torch.nn.Linear(100, parameters // 100, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    called_s, rounds_s, steps_s = time.monotonic(), [], []
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1)
    averaging.runtime.on_record(
        lambda kind, begin_s, end_s: rounds_s.append(end_s) if kind == "round" else None
    )
    began_s = time.monotonic()
    x, stop_file = torch.randn(1, 100), Path(folder, "stop")
    while not (averaging.finished or stop_file.exists()):
        begin_s = time.monotonic()
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, begin_s + STEP_S - time.monotonic()))
        steps_s.append(time.monotonic())
        if len(steps_s) == 5:
            Path(folder, f"{name}.on").touch()
    warnings.simplefilter("ignore")  # the run deliberately stops before its budget
    averaging.runtime.wait_end()
    digest = averaging.runtime.replica.layout.content_digest()
    Path(folder, f"{name}.json").write_text(
        json.dumps([began_s - called_s, began_s, steps_s, rounds_s, digest])
    )
    averaging.finish()


class ElasticRun:
    """A lighthouse and the local rank processes of one elastic run."""

    def __init__(self, folder: Path, ranks: int, parameters: int):
        self.folder, self.parameters = folder, parameters
        self.secret = Secret.generate()
        self.server = StoreServer("127.0.0.1", 0, self.secret, [MembershipService(ranks)])
        self.rank_processes: dict[str, Any] = {}
        for rank in range(ranks):
            self.start(str(rank))
        self.wait_training(*self.rank_processes)

    def start(self, name: str) -> None:
        """Starts one more rank."""
        environment = self.secret.environment() | {"LASGD_LIGHTHOUSE": self.server.address}
        process = processes.Process(
            target=train, args=(str(self.folder), name, environment, self.parameters)
        )
        process.start()
        self.rank_processes[name] = process

    def wait_training(self, *names: str) -> None:
        """Waits until the named ranks have taken their first steps."""
        deadline_s = time.monotonic() + 120
        while not all((self.folder / f"{name}.on").exists() for name in names):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"ranks {names} do not train")
            time.sleep(0.05)

    def signal(self, name: str, number: int) -> float:
        """Sends a signal to a rank and returns the current time."""
        os.kill(self.rank_processes[name].pid, number)
        return time.monotonic()

    def end(self, *names: str) -> list[RankTimestamps]:
        """Stops the run and returns the timestamps of the named ranks."""
        (self.folder / "stop").touch()
        for process in self.rank_processes.values():
            process.join(60)
            process.kill()
        self.server.close()
        return [
            RankTimestamps(*json.loads((self.folder / f"{name}.json").read_text()))
            for name in names
        ]


def measure_events() -> dict[str, float]:
    """Injects every kind of membership event into one run and returns the measurements."""
    with tempfile.TemporaryDirectory() as folder:
        run = ElasticRun(Path(folder), 4, SMALL)
        time.sleep(PAUSE_S)
        killed_s = run.signal("1", signal.SIGKILL)
        time.sleep(PAUSE_S)
        run.start("joiner")
        run.wait_training("joiner")
        time.sleep(PAUSE_S)
        stopped_s = run.signal("2", signal.SIGSTOP)
        time.sleep(HANG_S)
        back_s = run.signal("2", signal.SIGCONT)
        time.sleep(PAUSE_S)
        host, port = run.server.address.rsplit(":", 1)
        run.server.close()
        closed_s = time.monotonic()
        time.sleep(PAUSE_S)
        run.server = StoreServer(host, int(port), run.secret, [MembershipService(4)])
        time.sleep(PAUSE_S)
        first, last, joiner, stopped = run.end("0", "3", "joiner", "2")
    survivors = [first, last]

    def gap_s(begin_s: float, end_s: float) -> float:
        return max(rank.gap_s(begin_s, end_s) for rank in survivors)

    joined_s = joiner.began_s
    steps = [after - before for rank in survivors for before, after in pairwise(rank.steps_s)]
    return {
        "longest step, s": max(steps),
        "without averages after a kill, s": gap_s(killed_s, killed_s + PAUSE_S),
        "without averages after a hang, s": gap_s(stopped_s, stopped_s + HANG_S),
        "without averages when it is back, s": gap_s(back_s, back_s + 2),
        "without averages when a rank joins, s": gap_s(joined_s - 2, joined_s + 0.5),
        "without averages when the lighthouse is started again, s": gap_s(
            closed_s, closed_s + 2 * PAUSE_S - 1
        ),
        "usually without averages, s": gap_s(killed_s - 3, killed_s - 0.5),
        "identical": float(len({rank.model for rank in (*survivors, joiner, stopped)}) == 1),
    }


def measure_join(parameters: int) -> dict[str, float]:
    """Measures how long a third rank takes to join two ranks with a model of the given size."""
    with tempfile.TemporaryDirectory() as folder:
        run = ElasticRun(Path(folder), 2, parameters)
        time.sleep(PAUSE_S)
        run.start("joiner")
        run.wait_training("joiner")
        first, joiner = run.end("0", "joiner")
    return {"attach, s": joiner.attached_s, "identical": float(first.model == joiner.model)}


def main() -> int:
    arguments = make_parser("members", __doc__).parse_args()
    processes.set_forkserver_preload(["torch", "torch._dynamo", "lasgd.api.attach"])
    repeats = 1 if arguments.quick else 3
    results = [measure_events() for _ in range(repeats)]
    large = [measure_join(SMALL if arguments.quick else LARGE) for _ in range(repeats)]
    figures = {name: spread([result[name] for result in results]) for name in results[0]}
    report = Report(
        "members", run_card({"step_s": STEP_S, "ranks": 4, "repeats": repeats}, [arguments.seed])
    )
    report.figures = figures | {
        "joining with 25 M parameters, s": spread([result["attach, s"] for result in large])
    }

    def bar(what: str, name: str, at_most: float) -> None:
        values = report.figures[name]
        report.add(
            Bar(
                what,
                values["median"],
                at_most=at_most,
                unit=" s",
                value_range=(values["min"], values["max"]),
            )
        )

    bar("longest step of a survivor, of 0.1 s", "longest step, s", STEP_S + 0.1)
    bar("averages resume after a kill", "without averages after a kill, s", 2.0)
    bar("averages resume after a hang", "without averages after a hang, s", 3.0)
    usual_s = figures["usually without averages, s"]["median"]
    cost_s = figures["without averages when a rank joins, s"]["median"] - usual_s
    report.add(Bar("averaging pause when a rank joins", cost_s, at_most=0.2, unit=" s"))
    bar("time to join with 25 M parameters", "joining with 25 M parameters, s", 5.0)
    missed_s = (
        figures["without averages when the lighthouse is started again, s"]["median"] - usual_s
    )
    report.add(
        Bar("averaging pause when the lighthouse restarts", missed_s, at_most=0.2, unit=" s")
    )
    report.add(
        Bar(
            "all final members have the same model", all(e["identical"] for e in (*results, *large))
        )
    )
    return report.finish(result_path("members", arguments))


if __name__ == "__main__":
    sys.exit(main())
