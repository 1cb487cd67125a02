"""Measures how the transfers at the start and at membership changes grow with the number of ranks
and with the model. `start` requires root.

python benchmarks/resilience/transfer_scaling.py start|change|join
"""

from __future__ import annotations

import json
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from emulated_runs import emulated_run
from lasgd.library.runtime.membership import broadcast
from lasgd.library.runtime.membership.forwarding import wait_forwarded
from rank_processes import fork_server, launch
from shared.counted_change import change_members
from shared.peak_memory import PeakMemory
from shared.reporting import Bar, Report, load_note, make_parser, result_path, run_card

LINK_MBIT = 2
START_BYTES = 60_000_000
THIN_UPLINK = "+rank=2:up=200kbit"
LATENCIES = {"zeromq": ",latency=25ms", "gloo": ""}
"""Gloo is for clusters, and ZeroMQ for links between sites."""
STAGGER_S_PER_RANK = 6.0
"""The starts wait for their links, so they overlap. They begin apart, which spares the CPU."""

MEAN_BYTES = 128_000_000
STEP_S = 0.5
TENSORS = 50


def make_model(n_bytes: int, seed: int) -> nn.ParameterList:
    """Returns TENSORS random parameters."""
    torch.manual_seed(seed)
    return nn.ParameterList(torch.randn(n_bytes // 4 // TENSORS) for _ in range(TENSORS))


# Different initial weights


def start_rank(path: Path, barrier: Any, transport: str, n_bytes: int, seed: int) -> None:
    """Writes the seconds until this rank can step, those of the transfer, and its checksum."""
    model = make_model(n_bytes, seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    config = lasgd.AveragingConfig(transport=transport)
    transfers_s = []

    def timed(*arguments: Any) -> Iterator[Any]:
        start_s = time.perf_counter()
        yield from wait_forwarded(*arguments)
        transfers_s.append(time.perf_counter() - start_s)

    broadcast.wait_forwarded = timed
    barrier.wait()
    begin_s = time.perf_counter()
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, config=config)
    seconds = time.perf_counter() - begin_s
    path.write_text(
        json.dumps([seconds, sum(transfers_s), sum(each.sum().item() for each in model)])
    )
    barrier.wait()
    averaging.close()


def measure_start(
    ranks: int, transport: str, n_bytes: int, seed: int, extra: str = ""
) -> tuple[float, float]:
    """Returns the times of the start and of its transfer, relative to the model's on one link."""
    condition = f"link={LINK_MBIT}mbit{LATENCIES[transport]}{extra}"
    # An elastic run numbers its ranks as they arrive, so any link could be that of the source.
    is_elastic = transport == "zeromq" and not extra
    with (
        tempfile.TemporaryDirectory() as folder,
        emulated_run(condition, ranks, is_elastic=is_elastic) as run,
    ):
        barrier = run._context.Barrier(ranks)
        paths = [Path(folder, str(link)) for link in range(ranks)]
        for link, path in enumerate(paths):
            run.start(start_rank, path, barrier, transport, n_bytes, seed + link)
        run.wait_finished()
        rows = [json.loads(path.read_text()) for path in paths]
    starts_s, transfers_s, checksums = zip(*rows, strict=True)
    assert len(set(checksums)) == 1, "the ranks start with different weights"
    model_s = 8 * n_bytes / (LINK_MBIT * 1e6)
    return max(starts_s) / model_s, max(transfers_s) / model_s


def add_starts(report: Report, is_quick: bool, seed: int) -> None:
    """Adds the time to the first step with both transports, and with one thin uplink."""
    n_bytes = START_BYTES // 60 if is_quick else START_BYTES
    jobs = {}  # the arguments, by label and bar
    for ranks in (4,) if is_quick else (8, 4):
        for transport in LATENCIES:
            what = f"first step / the model on one link, {ranks} ranks, {transport}"
            jobs[what, 1.4] = (ranks, transport, n_bytes, seed)
    if not is_quick:
        # It would take ten times as long if that rank kept forwarding.
        what = "the same for 4 ranks and a third of the model, one with a tenth of the uplink"
        jobs[what, 4.0] = (4, "zeromq", n_bytes // 3, seed, THIN_UPLINK)

    with ThreadPoolExecutor(len(jobs)) as pool:
        ratios = []
        for arguments in jobs.values():
            ratios.append(pool.submit(measure_start, *arguments))
            wait([ratios[-1]], timeout=STAGGER_S_PER_RANK * arguments[0])
    for (what, limit), ratio in zip(jobs, ratios, strict=True):
        report.add(Bar(what, ratio.result()[0], at_most=limit))
    # The rest of a start needs the CPU, which all ranks share here.
    transfers = [ratio.result()[1] for ratio in ratios]
    report.figures["transfer_ratios"] = transfers
    listed = ", ".join(f"{ratio:.2f}" for ratio in transfers)
    report.notes.append(f"Of these starts, the transfers alone had the ratios {listed}.")


# A membership change


def add_changes(report: Report, is_quick: bool) -> None:
    """Adds how the bytes of the busiest rank grow from a quarter of the ranks to all."""
    few, many = (4, 16) if is_quick else (64, 256)
    traffic = {}
    for ranks in (few, many):
        traffic[ranks] = {
            "one rank is lost": max(change_members(ranks, lost=1)),
            "one rank joins": max(change_members(ranks, joining=1)),
            "half of the ranks join": max(change_members(ranks, joining=ranks // 2)),
        }
    report.figures["change_bytes"] = traffic
    growth = [traffic[many][change] / traffic[few][change] for change in traffic[many]]
    # Linear growth gives 4, and slightly more because ranks have more digits. Quadratic gives 16.
    what = f"bytes of the busiest rank in a membership change, {many} ranks / {few} ranks"
    report.add(Bar(what, max(growth), at_most=4.4, value_range=(min(growth), max(growth))))
    sizes = ", ".join(f"{size / 1e3:.0f} kB if {name}" for name, size in traffic[many].items())
    report.notes.append(f"Among {many} ranks, the busiest one sends and receives {sizes}.")


# A rank that joins compressed rounds


def train(folder: Path, name: str, n_bytes: int, seed: int) -> None:
    """Trains until the file `stop` exists, and writes its peak memory and hashed bytes."""
    model = make_model(n_bytes, seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    gradient = torch.randn_like(model[0])
    memory = PeakMemory()
    config = lasgd.AveragingConfig(wire="int8", fragments=4)
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, config=config)
    runtime = averaging.runtime
    hashed: Counter[int] = Counter()  # by round
    digest = broadcast.digest

    def counting_digest(data: memoryview) -> bytes:
        if threading.current_thread() is not threading.main_thread():
            hashed[runtime.run_state.round] += memoryview(data).nbytes
        return digest(data)

    broadcast.digest = counting_digest
    peak_bytes = 0
    for _ in averaging.batches(range(1000)):
        for parameter in model:
            parameter.grad = gradient
        time.sleep(STEP_S)
        optimizer.step()
        if runtime.run_state.round >= 8 and runtime.replica.is_healthy:
            (folder / f"training-{name}").touch()
        if not (folder / "stop").exists():
            peak_bytes = memory.peak_bytes  # without the buffers of the final average
        else:
            averaging.stop(final_average=True)
    result = {"hashed": max(hashed.values(), default=0), "peak": peak_bytes}
    (folder / name).write_text(json.dumps(result))


def add_join(report: Report, is_quick: bool, seed: int) -> None:
    """Adds what a join costs its source per round, and the joining rank in memory."""
    n_bytes = MEAN_BYTES // 100 if is_quick else MEAN_BYTES
    with tempfile.TemporaryDirectory() as name, launch(fork_server(), 1, is_elastic=True) as run:
        folder = Path(name)
        for offset, role in enumerate(("source", "joining")):
            run.start(train, folder, role, n_bytes, seed + offset)
            run.wait_until((folder / f"training-{role}").exists)
        (folder / "stop").touch()
        run.wait_finished()
        source = json.loads((folder / "source").read_text())
        joining = json.loads((folder / "joining").read_text())
    assert source["hashed"], "the mean was not transferred beside the rounds"
    hashed = max(source["hashed"], joining["hashed"]) / n_bytes
    report.add(Bar("a join: most bytes hashed in one round / mean", hashed, at_most=0.2))
    extra = (joining["peak"] - source["peak"]) / n_bytes
    report.add(Bar("a join: its peak memory above that of its source / mean", extra, at_most=0.25))


def main() -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("transfer_scaling_PART", __doc__)
    parser.add_argument("part", choices=("start", "change", "join"))
    arguments = parser.parse_args()
    settings = {
        "link_mbit": LINK_MBIT,
        "latencies": LATENCIES,
        "start_bytes": START_BYTES,
        "mean_bytes": MEAN_BYTES,
        "quick": arguments.quick,
    }
    name = f"transfer_scaling_{arguments.part}"
    report = Report(name, run_card(settings, [arguments.seed]))
    if arguments.part == "start":
        add_starts(report, arguments.quick, arguments.seed)
        report.notes.append(load_note())
    elif arguments.part == "change":
        add_changes(report, arguments.quick)
    else:
        add_join(report, arguments.quick, arguments.seed)
    return report.finish(result_path(name, arguments))


if __name__ == "__main__":
    sys.exit(main())
