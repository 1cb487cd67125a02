"""What it costs the others when a rank dies, stands still, comes back or joins.

Four real ranks take local steps of 100 ms. One is killed, another joins, one is stopped for some seconds, and the
lighthouse is stopped and started again. Every rank notes when its steps and its rounds ended. The last part repeats the
joining with a model of 25 million parameters.

    python benchmarks/resilience/members.py            three times, about 4 minutes
    python benchmarks/resilience/members.py --quick    does it work?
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

from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.rendezvous.membership_service import MembershipService
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

STEP_S = 0.1
PAUSE_S = 4.0
"""Between two events."""
HANG_S = 6.0
SMALL, LARGE = 100_000, 25_000_000
"""Parameters."""

processes = get_context("forkserver")


@dataclass(frozen=True)
class Noted:
    """What one rank has noted, in seconds of time.monotonic()."""

    attached_s: float  # how long `attach` has taken
    began_s: float
    steps_s: list[float]
    rounds_s: list[float]
    model: str

    def gap_s(self, begin_s: float, end_s: float) -> float:
        """The longest time without an average that began between two moments."""
        times = [begin_s, *(at for at in self.rounds_s if begin_s < at)]
        return max(after - before for before, after in pairwise(times) if before < end_s)


def train(folder: str, name: str, environment: dict[str, str], parameters: int) -> None:
    """One rank, until the file `enough` is there."""
    os.environ.update(environment)
    import torch

    import lasgd

    torch.set_num_threads(1)
    model = torch.nn.Linear(100, parameters // 100, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    called_s, rounds_s, steps_s = time.monotonic(), [], []
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1)
    averaging.on_record(lambda kind, begin_s, end_s: rounds_s.append(end_s) if kind == "round" else None)
    began_s = time.monotonic()
    x, enough = torch.randn(1, 100), Path(folder, "enough")
    while not (averaging.finished or enough.exists()):
        begin_s = time.monotonic()
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, begin_s + STEP_S - time.monotonic()))
        steps_s.append(time.monotonic())
        if len(steps_s) == 5:
            Path(folder, f"{name}.on").touch()
    warnings.simplefilter("ignore")  # of a budget that nobody has used
    averaging.wait_end()
    digest = averaging.replica.layout.content_digest()
    Path(folder, f"{name}.json").write_text(json.dumps([began_s - called_s, began_s, steps_s, rounds_s, digest]))
    averaging.finish()


class Run:
    """Ranks and their lighthouse."""

    def __init__(self, folder: Path, ranks: int, parameters: int):
        self.folder, self.parameters = folder, parameters
        self.secret = Secret.generate()
        self.server = StoreServer("127.0.0.1", 0, self.secret, [MembershipService(ranks)])
        self.started: dict[str, Any] = {}
        for rank in range(ranks):
            self.start(str(rank))
        self.wait_on(*self.started)

    def start(self, name: str) -> None:
        """Starts one more rank."""
        environment = self.secret.environment() | {"LASGD_LIGHTHOUSE": self.server.address}
        process = processes.Process(target=train, args=(str(self.folder), name, environment, self.parameters))
        process.start()
        self.started[name] = process

    def wait_on(self, *names: str) -> None:
        """Until these ranks have taken their first steps."""
        deadline_s = time.monotonic() + 120
        while not all((self.folder / f"{name}.on").exists() for name in names):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"ranks {names} do not train")
            time.sleep(0.05)

    def signal(self, name: str, number: int) -> float:
        """Sends a signal; returns when."""
        os.kill(self.started[name].pid, number)
        return time.monotonic()

    def end(self, *names: str) -> list[Noted]:
        """Ends the run; returns what these ranks have noted."""
        (self.folder / "enough").touch()
        for process in self.started.values():
            process.join(60)
            process.kill()
        self.server.close()
        return [Noted(*json.loads((self.folder / f"{name}.json").read_text())) for name in names]


def events() -> dict[str, float]:
    """One run with everything that can happen; returns the figures."""
    with tempfile.TemporaryDirectory() as folder:
        run = Run(Path(folder), 4, SMALL)
        time.sleep(PAUSE_S)
        killed_s = run.signal("1", signal.SIGKILL)
        time.sleep(PAUSE_S)
        run.start("joiner")
        run.wait_on("joiner")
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
        "without averages when the lighthouse is started again, s": gap_s(closed_s, closed_s + 2 * PAUSE_S - 1),
        "usually without averages, s": gap_s(killed_s - 3, killed_s - 0.5),
        "identical": float(len({rank.model for rank in (*survivors, joiner, stopped)}) == 1),
    }


def joining(parameters: int) -> dict[str, float]:
    """Two ranks with a large model, and one that joins."""
    with tempfile.TemporaryDirectory() as folder:
        run = Run(Path(folder), 2, parameters)
        time.sleep(PAUSE_S)
        run.start("joiner")
        run.wait_on("joiner")
        first, joiner = run.end("0", "joiner")
    return {"attach, s": joiner.attached_s, "identical": float(first.model == joiner.model)}


def main() -> int:
    arguments = arguments_for("members", __doc__).parse_args()
    processes.set_forkserver_preload(["torch", "torch._dynamo", "lasgd.api"])
    repeats = 1 if arguments.quick else 3
    found = [events() for _ in range(repeats)]
    large = [joining(SMALL if arguments.quick else LARGE) for _ in range(repeats)]
    figures = {name: spread([each[name] for each in found]) for name in found[0]}
    report = Report("members", run_card({"step_s": STEP_S, "ranks": 4, "repeats": repeats}, [arguments.seed]))
    report.figures = figures | {"joining with 25 M parameters, s": spread([each["attach, s"] for each in large])}

    def bar(what: str, name: str, at_most: float) -> None:
        values = report.figures[name]
        report.add(Bar(what, values["median"], at_most=at_most, unit=" s", among=(values["min"], values["max"])))

    bar("longest step of a survivor, of 0.1 s", "longest step, s", STEP_S + 0.1)
    bar("averages resume after a kill", "without averages after a kill, s", 2.0)
    bar("averages resume after a hang", "without averages after a hang, s", 3.0)
    usual_s = figures["usually without averages, s"]["median"]
    cost_s = figures["without averages when a rank joins, s"]["median"] - usual_s
    report.add(Bar("what a join costs the others", cost_s, at_most=0.2, unit=" s of averages"))
    bar("a rank with 25 M parameters is in", "joining with 25 M parameters, s", 5.0)
    missed_s = figures["without averages when the lighthouse is started again, s"]["median"] - usual_s
    report.add(Bar("what a new lighthouse costs", missed_s, at_most=0.2, unit=" s of averages"))
    report.add(Bar("all who are there at the end have the same model", all(e["identical"] for e in (*found, *large))))
    return report.finish(where_to_store("members", arguments))


if __name__ == "__main__":
    sys.exit(main())
