"""Measures the bytes and the time that ranks need to start and to join on slow links. Requires
root.

python benchmarks/resilience/transfers.py
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from emulated_runs import emulated_run
from shared.reporting import Bar, Report, make_parser, result_path, run_card

START_LINK, JOIN_LINK = "link=500kbit,latency=100ms", "link=20mbit,latency=25ms"
START_BYTES, ADAPTER_BYTES, FROZEN_BYTES = 1_700_000, 400_000, 16_000_000
STEP_S, BASELINE_S, TENSORS = 0.05, 5.0, 50


def make_model(trained_bytes: int, frozen_bytes: int, seed: int) -> nn.ParameterList:
    """Returns TENSORS trainable and as many frozen parameters."""
    torch.manual_seed(seed)
    sizes = [(trained_bytes, True), (frozen_bytes, False)]
    return nn.ParameterList(
        nn.Parameter(torch.randn(n // 4 // TENSORS), is_trained)
        for n, is_trained in sizes * TENSORS
    )


def sent_bytes() -> int:
    """Returns the bytes that this network namespace has sent to others."""
    rows = [line.split() for line in Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]]
    return sum(int(row[9]) for row in rows if row[0] != "lo:")


def start_rank(path: Path, barrier: Any, seed: int) -> None:
    """Writes the seconds and the bytes until the first step."""
    model = make_model(START_BYTES, 0, seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    barrier.wait()
    begin_s, before = time.monotonic(), sent_bytes()
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1)
    path.write_text(json.dumps([time.monotonic() - begin_s, sent_bytes() - before]))
    barrier.wait()
    averaging.close()


def measure_start(folder: Path, is_elastic: bool, seed: int) -> tuple[float, float]:
    """Returns the seconds until all ranks can step, and the most that one has sent, in percent of
    the model.
    """
    with emulated_run(START_LINK, 4, is_elastic=is_elastic) as run:
        barrier = run._context.Barrier(4)
        paths = [folder / f"start-{is_elastic}-{link}" for link in range(4)]
        for path in paths:
            run.start(start_rank, path, barrier, seed)
        run.wait_finished()
    seconds, sizes = zip(*(json.loads(path.read_text()) for path in paths), strict=True)
    return max(seconds), 100 * max(sizes) / START_BYTES


def train(folder: Path, link: int, seed: int) -> None:
    """Trains until the file `stop` exists, and writes the time and wire format of each round."""
    model, rounds = make_model(ADAPTER_BYTES, FROZEN_BYTES, seed), {}
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.01)
    config = lasgd.AveragingConfig(wire="int8", fragments=4)
    (folder / f"attaching-{link}").touch()
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, config=config)

    def record() -> None:
        while not averaging.finished:
            rounds.setdefault(
                averaging.runtime.run_state.round,
                (time.monotonic(), averaging.runtime.run_state.wire),
            )
            time.sleep(0.005)

    threading.Thread(target=record, daemon=True).start()
    for _ in averaging.batches(range(1000)):
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad = torch.randn_like(parameter)
        time.sleep(STEP_S)
        optimizer.step()
        (folder / f"training-{link}").touch()
        if (folder / "stop").exists():
            averaging.stop(final_average=True)
    assert averaging.runtime.replica.latest_mean is not None
    digest = sum(
        hash(tuple(each.tolist()))
        for each in [*model, averaging.runtime.replica.latest_mean.values]
    )
    (folder / f"result-{link}").write_text(json.dumps([digest, list(rounds.values())]))


def measure_joins(folder: Path, report: Report, seed: int) -> None:
    """Lets a rank with equal frozen weights join, and then one with different ones, whose sender is
    killed.
    """
    with emulated_run(JOIN_LINK, 3, joining_ranks=2) as run:

        def wait_file(name: str) -> float:
            run.wait_until((folder / name).exists)
            return time.monotonic()

        for link in range(3):
            run.start(train, folder, link, seed)
        wait_file("training-0")
        time.sleep(2 + BASELINE_S)
        run.start(train, folder, 3, seed)
        equal = wait_file("attaching-3"), wait_file("training-3")
        equal_bytes, before = run.traffic(3)[1], [run.traffic(link)[0] for link in range(4)]
        run.start(train, folder, 4, seed + 1)
        begin_s = wait_file("attaching-4")
        while (killed_bytes := run.traffic(4)[1]) < FROZEN_BYTES / 2:
            run.wait_until(lambda: time.sleep(0.2) or True)
        killed_s = time.monotonic()
        sender = max(range(4), key=lambda link: run.traffic(link)[0] - before[link])
        run.processes[sender].kill()
        end_s, different_bytes = wait_file("training-4"), run.traffic(4)[1]
        (folder / "stop").touch()
        run.wait_finished()
    results = [json.loads(path.read_text()) for path in sorted(folder.glob("result-*"))]
    times_s = [time_s for time_s, _ in results[0][1]]

    def rate(from_s: float, to_s: float) -> float:
        return sum(from_s <= at_s < to_s for at_s in times_s) / (to_s - from_s)

    usual = rate(equal[0] - BASELINE_S, equal[0])
    gaps_s = [b - a for a, b in itertools.pairwise(times_s) if equal[0] < b < killed_s]
    report.figures |= {
        "rounds_per_s": usual,
        "join_s": {"equal": equal[1] - equal[0], "different": end_s - begin_s},
    }
    report.figures["frozen_bytes_per_s"] = killed_bytes / (killed_s - begin_s)
    report.add(
        Bar(
            "equal frozen weights: bytes received / frozen bytes",
            equal_bytes / FROZEN_BYTES,
            at_most=0.15,
        )
    )
    report.add(
        Bar(
            "equal frozen weights: others' rounds per second / usual",
            rate(*equal) / usual,
            at_least=0.6,
        )
    )
    report.add(
        Bar(
            "other frozen weights: others' rounds per second / usual",
            rate(begin_s, killed_s) / usual,
            0.4,
        )
    )
    report.add(
        Bar("longest interval between rounds during the joins", max(gaps_s), at_most=1.0, unit=" s")
    )
    report.add(
        Bar(
            "sender killed: bytes received / frozen bytes",
            different_bytes / FROZEN_BYTES,
            at_most=1.25,
        )
    )
    report.add(
        Bar(
            "four ranks end with one model and reference",
            [each[0] for each in results] == [results[0][0]] * 4,
        )
    )


def main() -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("transfers", __doc__)
    parser.add_argument("--only", choices=("start", "join"))
    arguments = parser.parse_args()
    settings = {"start": START_LINK, "join": JOIN_LINK, "step_s": STEP_S, "quick": arguments.quick}
    report = Report("transfers", run_card(settings, [arguments.seed]))
    with tempfile.TemporaryDirectory() as folder:
        for kind in (
            ("elastic", "static")[: 1 if arguments.quick else 2] if arguments.only != "join" else ()
        ):
            seconds, percent = measure_start(Path(folder), kind == "elastic", arguments.seed)
            report.add(
                Bar(
                    f"equal weights, {kind}: bytes sent / model's bytes",
                    percent,
                    at_most=1.0,
                    unit=" %",
                )
            )
            report.add(
                Bar(
                    f"equal weights, {kind}: time to the first step",
                    seconds,
                    at_most=5.0,
                    unit=" s",
                )
            )
        if arguments.only != "start" and not arguments.quick:
            measure_joins(Path(folder), report, arguments.seed)
    return report.finish(result_path("transfers", arguments, is_complete=arguments.only is None))


if __name__ == "__main__":
    sys.exit(main())
