"""Measures what four ranks send besides their payload, and how long they take to start and end, on
very thin links.

Bytes are counted on the wire, with Ethernet, IP and TCP headers, for the rank and the direction
with the most. The ranks sleep instead of computing. Requires root.

    python benchmarks/resilience/thin_links.py   about 4 minutes, with little CPU load
    python benchmarks/resilience/thin_links.py --only overhead
"""

import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from emulated_runs import emulated_run
from lasgd.averaging.interface.status import HEADER_COLUMNS
from lasgd.network.transport.base import Segment
from shared.reporting import Bar, Report, make_parser, result_path, run_card

RANKS, LINK = 4, "link={}kbit,latency=10ms"
ROW_BYTES, ROUNDS, IDLE_S, TRAINING_S = 500, 40, 20.0, 10.0
MAX_START_AND_END_S = {516: 4.0, 130: 6.0, 20: None}
"""By the rate of the links in kbit/s."""


def wire_bytes() -> torch.Tensor:
    """Returns the bytes that this network namespace has sent to others and received from them."""
    rows = [line.split() for line in Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]]
    return torch.tensor([[int(row[9]), int(row[1])] for row in rows if row[0] != "lo:"]).sum(0)


def wait_round(group: lasgd.RankGroup, row_bytes: int, number: int) -> float:
    """Runs a round with a status header in which as much changes as in training.

    Returns its duration.
    """
    header, begin_s = torch.zeros(RANKS, HEADER_COLUMNS, dtype=torch.float64), time.monotonic()
    changing = [32 * number, number, random.getrandbits(48), *(random.random() for _ in range(6))]
    header[group.members.index(group.rank), : len(changing)] = torch.tensor(
        changing, dtype=torch.float64
    )
    outgoing, incoming, gathered = torch.zeros(3, RANKS, row_bytes, dtype=torch.uint8)
    return (
        group.wait_scatter_gather(header, [Segment(outgoing, incoming, lambda: None, gathered)], 60)
        - begin_s
    )


def exchange_rows(barrier: Any, rounds: int, idle_s: float) -> dict[str, float]:
    """Runs rounds without a pause, and then waits."""
    group = lasgd.connect()
    for number in range(rounds // 2):
        wait_round(group, ROW_BYTES, number)
    before = wire_bytes()
    seconds = [wait_round(group, ROW_BYTES, number) for number in range(rounds)]
    overhead = (wire_bytes() - before).max().item() / rounds - 2 * (RANKS - 1) * ROW_BYTES
    time.sleep(idle_s / 10)
    before = wire_bytes()
    time.sleep(idle_s)
    idle = (wire_bytes() - before).max().item() / idle_s
    barrier.wait()
    group.leave()
    return {"overhead": overhead, "idle": idle, "round_s": statistics.fmean(seconds)}


def train(barrier: Any, training_s: float) -> dict[str, Any]:
    """Trains a model so small that its start and its end consist of control messages only."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(25)))
    optimizer, steps = torch.optim.SGD(model.parameters(), lr=0.01), round(RANKS * training_s / 0.1)
    barrier.wait()
    begin_s, before = time.monotonic(), wire_bytes()
    averaging = lasgd.attach(model, optimizer, samples=steps, batch_size=1)
    figures = {
        "start_s": time.monotonic() - begin_s,
        "start_bytes": (wire_bytes() - before).max().item(),
    }
    generations = set()
    for _ in averaging.batches(range(steps)):
        optimizer.zero_grad()
        model(torch.randn(2) + averaging.rank).square().sum().backward()
        time.sleep(0.1)
        generations.add(averaging.runtime.group.rendezvous.generation)
        begin_s, before = time.monotonic(), wire_bytes()
        optimizer.step()
    averaging.finish()
    figures |= {
        "end_s": time.monotonic() - begin_s,
        "end_bytes": (wire_bytes() - before).max().item(),
    }
    return figures | {"membership changes": len(generations) - 1}


def _store(path: Path, function: Callable[..., Any], *arguments: Any) -> None:
    path.write_text(json.dumps(function(*arguments)))


def measure(
    link: str, is_elastic: bool, function: Callable[..., Any], *arguments: Any
) -> dict[str, float]:
    """Runs `function(barrier, *arguments)` on all ranks, and returns the largest of each figure."""
    with (
        tempfile.TemporaryDirectory() as folder,
        emulated_run(link, RANKS, is_elastic=is_elastic) as run,
    ):
        barrier = run._context.Barrier(RANKS)
        paths = [Path(folder, str(rank)) for rank in range(RANKS)]
        for path in paths:
            run.start(_store, path, function, barrier, *arguments)
        run.wait_finished()
        results = [json.loads(path.read_text()) for path in paths]
    return {name: max(result[name] for result in results) for name in results[0]}


def overhead(report: Report, kind: str, is_quick: bool) -> None:
    """Adds the bytes per round beyond the payload, and the bytes per second without rounds."""
    arguments = (6, 1.0) if is_quick else (ROUNDS, IDLE_S)
    figures = report.figures[kind] = measure(
        LINK.format(130), kind == "elastic", exchange_rows, *arguments
    )
    report.add(
        Bar(
            f"130 kbit/s, {kind}: overhead of a round", figures["overhead"], at_most=1200, unit=" B"
        )
    )
    report.add(
        Bar(
            f"130 kbit/s, {kind}: traffic without rounds", figures["idle"], at_most=300, unit=" B/s"
        )
    )


def start_and_end(report: Report, kind: str, is_quick: bool) -> None:
    """Adds the time for the start and the end of a run with equal initial weights."""
    for rate, limit_s in list(MAX_START_AND_END_S.items())[: 1 if is_quick else None]:
        name, seconds = f"{rate} kbit/s, {kind}", 1.0 if is_quick else TRAINING_S
        figures = report.figures[name] = measure(
            LINK.format(rate), kind == "elastic", train, seconds
        )
        if limit_s:
            report.add(
                Bar(
                    f"{name}: start and end",
                    figures["start_s"] + figures["end_s"],
                    None,
                    limit_s,
                    " s",
                )
            )
        else:
            report.add(Bar(f"{name}: membership changes", figures["membership changes"], at_most=0))
            report.notes.append(
                f"At {name}, the start took {figures['start_s']:.1f} s and the end "
                f"{figures['end_s']:.1f} s."
            )


def main() -> int:
    """Runs the benchmark and returns the exit code."""
    cases = {case.__name__: case for case in (overhead, start_and_end)}
    parser = make_parser("thin_links", __doc__)
    parser.add_argument("--only", choices=cases)
    arguments = parser.parse_args()
    settings = {"links": LINK.format("RATE "), "bytes per row": ROW_BYTES, "quick": arguments.quick}
    report = Report("thin_links", run_card(settings, [arguments.seed]))
    for name in [arguments.only] if arguments.only else cases:
        for kind in ("elastic", "static"):
            cases[name](report, kind, arguments.quick)
    return report.finish(result_path("thin_links", arguments, is_complete=arguments.only is None))


if __name__ == "__main__":
    sys.exit(main())
