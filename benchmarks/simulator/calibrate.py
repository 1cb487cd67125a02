r"""Compares the simulator's predictions with real runs.

    network    all-reduces among 4 ranks on emulated links of 20 and 100 Mbit/s     within 10 %
    messages   point-to-point messages that compete for one such link               within 10 %
    time       local steps per second and round interval, 4 ranks, cnn4, batch 16   within 10 %
    learning   top-1 after 60,000 samples of CIFAR-10, mean of 3 seeds              within 2 points

A prediction uses only the condition, the model size and the batch size. No simulator constant was
fitted to these runs, with two exceptions: the growth of the congestion window and the unfairness
between flows were chosen after seeing earlier runs of `parameter_server` on a slow link.

    python benchmarks/simulator/calibrate.py --data cifar10.tar.xz --runs runs
        everything; reuses finished runs
    python benchmarks/simulator/calibrate.py --part network,messages,time
        without accuracy
    python benchmarks/simulator/calibrate.py --part time --quick --algorithms lasgd
        smoke test
    python benchmarks/simulator/calibrate.py --part messages,time \
        --algorithms ad_psgd,parameter_server --out FILE
"""

from __future__ import annotations

import argparse
import contextlib
import gzip
import json
import math
import shutil
import statistics
import subprocess
import sys
import tempfile
from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))


from lasgd.algorithms import registry
from lasgd.core.status.header import RankStatusField
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.emulation.cluster.spec import parse_condition
from lasgd.lab.simulator.bandwidth_sharing import NetworkFlowSimulator
from lasgd.storage.run_folder.records import RunRecord, read_lines, read_run
from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread
from shared.timed_runs import MAX_PADDING_OVERRUN, make_images
from simulator import all_reduces, messages

PARTS = ("network", "messages", "time", "learning")
RANKS, MODEL, BATCH_SIZE = 4, "cnn4", 16
ALGORITHMS = ("lasgd", "local_sgd", "sync_sgd", "ad_psgd", "parameter_server")
STEPS_PER_ROUND = {"local_sgd": 10}
CONDITIONS = ("link=20mbit+step=100ms", "straggler=last:4x+step=100ms")
LEARNING_CONDITION = CONDITIONS[0]
LEARNING_SAMPLES = 60_000
LINKS = ("20mbit", "100mbit")
VECTOR_BYTES = (100_000, 400_000, 1_565_864)
"""The sizes of the isolated all-reduces. The last is the size of cnn4."""
PAUSE_S = 0.3
"""Long enough to refill the token bucket of the emulated link."""
SEND_OFFSETS = {
    "one": (0.0,),
    "two at once": (0.0, 0.0),
    "one half a message after the other": (0.0, 0.5),
    "three at once": (0.0, 0.0, 0.0),
    "three, a third of a message apart": (0.0, 1 / 3, 2 / 3),
}
"""The send times of messages to one rank, in units of the transfer time on an idle link."""
MAX_ERROR, MAX_ERROR_POINTS = 0.10, 2.0

Intervals = Mapping[int, Sequence[tuple[str, float, float]]]
"""By rank: (kind, begin_s, end_s) since the first local step's begin, as in timeline.json.gz."""


# Statistics, computed identically for real and simulated runs


@dataclass(frozen=True)
class RunStats:
    """The throughput, round timing and staleness of one real or simulated run."""

    steps_per_s: float
    """The total local steps per second, from the global sample count at the end of the run."""
    steps_per_s_of_rank: list[float]
    s_per_round: float
    """The mean round interval in the second half of the run, when it has stabilized.

    `sync_sgd` uses the whole run, because its timeline has one round per bucket. Point-to-point
    algorithms use the interval between the exchanges of a rank, also over the whole run.
    """
    all_reduce_s: float | None
    """The mean time from the last rank's arrival to the end of a round, multiplied by the number of
    fragments, which may differ by one between simulation and reality. None if rounds carry no
    parameters."""
    fragments: int | None
    waited_share: float
    """The fraction of the time for which ranks were blocked, averaged over ranks."""
    staleness_mean: float
    staleness_max: float
    """Local steps between a fragment's snapshot and its merge, as the ranks count them."""
    staleness: dict[int, int]
    """A histogram of the staleness in steps over all ranks and rounds. Empty for blocking
    algorithms."""


def compute_stats(
    algorithm: str,
    intervals: Intervals,
    *,
    wall_s: float,
    samples: int,
    rounds: int,
    local_steps: Sequence[int],
    waited_s: Sequence[float],
    exchanges: Sequence[int] = (),
    staleness_steps: Sequence[tuple[float, float]],
    fragments: int | None,
) -> RunStats:
    """Computes the statistics of a real or simulated run from its timeline and counters.

    `wall_s` spans the first local step to the end of the run. `staleness_steps` holds (mean, max)
    for each rank.
    """
    spec = registry.find(algorithm)
    settled = rounds_within(intervals, wall_s / 2, wall_s)
    gaps = [later - earlier for (earlier, _), (later, _) in pairwise(settled)]
    in_buckets = algorithm == "sync_sgd"
    between = [wall_s / count for count in exchanges if count] if spec.uses_p2p else None
    means, maxima = zip(*staleness_steps, strict=True)
    return RunStats(
        steps_per_s=samples / BATCH_SIZE / wall_s,
        steps_per_s_of_rank=[steps / wall_s for steps in local_steps],
        s_per_round=_mean(between)
        if between is not None
        else wall_s / rounds
        if in_buckets
        else _mean(gaps),
        all_reduce_s=None
        if in_buckets or spec.uses_p2p
        else _mean([seconds for _, seconds in settled]) * (fragments or 1),
        fragments=fragments,
        waited_share=statistics.fmean(min(seconds / wall_s, 1.0) for seconds in waited_s),
        staleness_mean=statistics.fmean(means),
        staleness_max=max(maxima),
        staleness=staleness(intervals, wall_s) if spec.supports_fragments else {},
    )


def rounds_within(intervals: Intervals, begin_s: float, end_s: float) -> list[tuple[float, float]]:
    """Returns (end time, duration) of the rounds that overlap the interval from `begin_s` to
    `end_s`.

    The duration is the shortest over all ranks, that of the last rank to arrive. This avoids
    comparing the timelines of different ranks, whose origins agree only to about 0.1 s.
    """
    by_rank = [
        [(b, e) for kind, b, e in rank_intervals if kind == "round"]
        for rank_intervals in intervals.values()
    ]
    return [
        (spans[0][1], min(e - b for b, e in spans))
        for spans in zip(*by_rank, strict=False)
        if begin_s <= spans[0][1] and spans[0][0] < end_s  # excludes the final average
    ]


def staleness(intervals: Intervals, wall_s: float) -> dict[int, int]:
    """Returns a histogram of the steps between snapshot and merge, for rounds merged before the end
    of the run.

    The snapshot is taken when a round begins, and merged at the first step boundary after the round
    ends.
    """
    counts: Counter[int] = Counter()
    for rank_intervals in intervals.values():
        boundaries = sorted(end_s for kind, _, end_s in rank_intervals if kind == "compute")
        for kind, begin_s, end_s in rank_intervals:
            if kind == "round":
                merge = bisect_right(boundaries, end_s)
                if merge < len(boundaries) and boundaries[merge] <= wall_s:
                    counts[merge + 1 - bisect_right(boundaries, begin_s)] += 1
    return dict(sorted(counts.items()))


def distance(first: Mapping[int, int], second: Mapping[int, int]) -> float:
    """Returns the total variation distance between two histograms, from 0 to 1."""
    n_first, n_second = sum(first.values()), sum(second.values())
    return (
        sum(abs(first.get(k, 0) / n_first - second.get(k, 0) / n_second) for k in {*first, *second})
        / 2
    )


def deviation(predicted: float, measured: float) -> float:
    """Returns the relative error of a prediction."""
    return predicted / measured - 1 if measured else math.nan


def _mean(values: Sequence[float]) -> float:
    return statistics.fmean(values) if values else math.nan


# Simulated and real runs


def command_options(algorithm: str, condition: str, samples: int, seed: int) -> dict[str, Any]:
    """Returns the command-line options common to `lasgd train` and `lasgd simulate`."""
    return {
        "model": MODEL,
        "algorithm": algorithm,
        "ranks": RANKS,
        "batch-size": BATCH_SIZE,
        "samples": samples,
        "condition": condition,
        "steps-per-round": STEPS_PER_ROUND.get(algorithm, 1),
        "seed": seed,
        "evaluations": 0,
        "checkpoints": 0,
        "device": "cpu",
    }


def measure_stats(run: RunRecord, out: Path) -> RunStats:
    """Returns the statistics of the real or simulated run in the folder `out`."""
    timeline = (out / "timeline.json.gz").read_bytes()
    intervals: dict[int, list[tuple[str, float, float]]] = {
        rank: [] for rank in range(run.world_size)
    }
    for event in json.loads(gzip.decompress(timeline))["traceEvents"]:
        if event["ph"] == "X":
            begin_s = event["ts"] * 1e-6
            intervals[event["pid"]].append((event["name"], begin_s, begin_s + event["dur"] * 1e-6))
    return compute_stats(
        run.algorithm,
        intervals,
        wall_s=run.virtual_s or run.wall_s,
        samples=run.samples,
        rounds=run.ranks[0].rounds,
        local_steps=[rank.local_steps for rank in run.ranks],
        waited_s=[rank.waited_s for rank in run.ranks],
        exchanges=[rank.rounds for rank in run.ranks],
        staleness_steps=[
            (rank.staleness_steps.mean or 0.0, rank.staleness_steps.max or 0.0)
            for rank in run.ranks
        ],
        fragments=run.fragments,
    )


def run_cached(
    command: str, out: Path, options: Mapping[str, Any], commit: str | None
) -> RunRecord:
    """Runs `lasgd train` or `lasgd simulate`, unless `out` already holds a run with the same
    options.

    Returns the run's record. Raises SystemExit with the end of the output on failure.
    """
    request = {"command": command} | {key: str(value) for key, value in options.items()}
    note = out / "calibrate.json"
    with contextlib.suppress(OSError, ValueError):
        if json.loads(note.read_text(encoding="utf-8"))["asked"] == request:
            print(f"{out.name}: reusing the existing run", flush=True)
            return read_run(out)
    if out.exists():
        shutil.rmtree(out)
    flags = [f"--{key}={value}" for key, value in options.items()]
    process = subprocess.run(
        [sys.executable, "-m", "lasgd", command, *flags, f"--out={out}"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if process.returncode != 0:
        raise SystemExit(
            f"{out.name}: lasgd {command} ended with {process.returncode}:\n"
            f"{process.stdout[-4000:]}"
        )
    run = read_run(out)
    if run.status != "finished":
        raise SystemExit(f"{out.name}: lasgd {command} is {run.status}: {run.error}")
    note.write_text(json.dumps({"asked": request, "commit": commit}) + "\n", encoding="utf-8")
    return run


def cached_commits(folder: Path) -> list[str]:
    """Returns the commits at which the cached runs in `folder` were made."""
    notes = [
        json.loads(path.read_text(encoding="utf-8")) for path in folder.glob("*/calibrate.json")
    ]
    return sorted({note["commit"] or "unknown" for note in notes})


# Calibration stages


def calibrate_network(report: Report, repeats: int) -> None:
    """Compares all-reduce times, back to back and after a pause that refills the link's token
    bucket.
    """
    from lasgd.emulation.network_namespaces import namespaces_unavailable_reason

    table = _Table("link", "vector", "quantity", unit="s")
    skip_reason = namespaces_unavailable_reason(world_size=RANKS)
    if skip_reason is not None:
        report.notes.append(f"Network: not measured, because {skip_reason}.")
    header_bytes = RANKS * len(RankStatusField) * 8
    figures = report.figures["network"] = {}
    for link in LINKS:
        condition = parse_condition(f"link={link}+step=100ms")
        assert condition.link is not None
        network = condition.network_model(RANKS)
        timings = {}
        if skip_reason is None:
            for pause_s in (0.0, PAUSE_S):
                timings[pause_s] = all_reduces.measure(
                    condition.link.down_bytes_per_s, RANKS, VECTOR_BYTES, repeats, pause_s
                )
        for n_bytes in VECTOR_BYTES:
            name = f"network: {link}, all-reduce of {n_bytes / 1e6:.3g} MB, back to back"
            predicted_s = network.all_reduce_s(n_bytes + header_bytes)
            if skip_reason is not None:
                report.add(_bar(name, None))
                continue
            seconds = spread(all_reduces.all_reduce_durations_s(timings[0.0][n_bytes]))
            after_pause = spread(all_reduces.all_reduce_durations_s(timings[PAUSE_S][n_bytes]))
            figures[f"{link}, {n_bytes}"] = {
                "predicted_s": predicted_s,
                "measured_s": seconds,
                "after_a_pause_s": after_pause,
            }
            report.add(_bar(name, [deviation(predicted_s, value) for value in seconds["values"]]))
            size = f"{n_bytes / 1e6:.3g} MB"
            table.add((link, size, "back to back"), predicted_s, seconds["median"])
            table.add((link, size, "after a pause"), predicted_s, after_pause["median"])
    if skip_reason is None:
        report.notes += [
            *table.lines,
            "After a pause an emulated link is quicker than a link of its speed: its token bucket "
            "lets 10 ms through at once. The simulator does not model the bucket.",
        ]


def calibrate_messages(report: Report, repeats: int) -> None:
    """Compares the transfer times of concurrent model-sized messages to one rank."""
    from lasgd.emulation.network_namespaces import namespaces_unavailable_reason

    world_size, n_bytes = 1 + max(map(len, SEND_OFFSETS.values())), VECTOR_BYTES[-1]
    table = _Table("link", "messages", "which", unit="s")
    skip_reason = namespaces_unavailable_reason(world_size=world_size)
    if skip_reason is not None:
        report.notes.append(f"Messages: not measured, because {skip_reason}.")
    figures = report.figures["messages"] = {}
    for link in LINKS:
        condition = parse_condition(f"link={link}+step=100ms")
        assert condition.link is not None
        network = condition.network_model(world_size)
        alone_s = n_bytes / network.capacity(("down", 0))
        cases = {
            name: [fraction * alone_s for fraction in fractions]
            for name, fractions in SEND_OFFSETS.items()
        }
        timings = None
        if skip_reason is None:
            timings = messages.measure(
                condition.link.down_bytes_per_s, n_bytes, list(cases.values()), alone_s, repeats
            )
        for k, (name, begins_s) in enumerate(cases.items()):
            what = f"messages: {link}, {name}, last arrival"
            if timings is None:
                report.add(_bar(what, None))
                continue
            predicted_s = [
                took_s
                for _, took_s in sorted(simulate_messages(network, begins_s, n_bytes).items())
            ]
            figures[f"{link}, {name}"] = {"predicted_s": predicted_s, "measured_s": timings[k]}
            last_s = max(map(sum, zip(begins_s, predicted_s, strict=True)))
            measured_last_s = [
                max(map(sum, zip(begins_s, took_s, strict=True))) for took_s in timings[k]
            ]
            report.add(_bar(what, [deviation(last_s, value) for value in measured_last_s]))
            for index, took_s in enumerate(zip(*timings[k], strict=True)):
                table.add(
                    (link, name, str(index + 1)), predicted_s[index], statistics.fmean(took_s)
                )
    report.notes += table.lines


def simulate_messages(
    network: NetworkModel, begins_s: Sequence[float], n_bytes: int
) -> dict[int, float]:
    """Simulates messages from ranks 1, 2, ... to rank 0 and returns their durations, by index in
    `begins_s`.
    """
    flows, took_s = NetworkFlowSimulator(network), {}
    for sender, begin_s in enumerate(begins_s, start=1):
        flows.start(begin_s, sender, 0, n_bytes)
    while (turn := flows.next_event()) is not None:
        for at_s, flow in flows.advance(turn[0]):
            took_s[flow] = at_s - begins_s[flow]
    return took_s


def calibrate_timing(
    report: Report,
    algorithms: Sequence[str],
    conditions: Sequence[str],
    seeds: Sequence[int],
    seconds: float,
    folder: Path,
) -> None:
    """Compares throughput, round interval, staleness and wait time in runs of about `seconds`."""
    data = folder / "noise"
    if not data.exists():
        make_images(data)
    table = _Table("algorithm", "condition", "quantity")
    for algorithm in algorithms:
        for condition in conditions:
            # fp32 makes the size of the rounds independent of timing.
            extra_options = {"data": data, "lr": 0.01, "wire": "fp32"}
            options = command_options(algorithm, condition, RANKS * BATCH_SIZE * 100, 0)
            out = folder / f"pace-{algorithm}-{condition}"
            run = run_cached("simulate", out, options | extra_options, report.card["commit"])
            steps = math.ceil(measure_stats(run, out).steps_per_s * seconds)
            samples = BATCH_SIZE * max(RANKS, steps)
            pairs, overrun = [], 0.0
            for seed in seeds:
                options = command_options(algorithm, condition, samples, seed) | extra_options
                pair = []
                for command in ("simulate", "train"):
                    out = folder / f"time-{command}-{algorithm}-{condition}-{seed}"
                    run = run_cached(command, out, options, report.card["commit"])
                    pair.append(measure_stats(run, out))
                    overrun = max(overrun, run.padding_overrun)
                pairs.append(tuple(pair))
            name = f"{algorithm}, {condition}"
            report.figures[name] = {
                "predicted": [vars(prediction) for prediction, _ in pairs],
                "measured": [vars(measurement) for _, measurement in pairs],
                "padding_overrun": overrun,
                "samples": samples,
            }
            for bar in time_bars(name, pairs):
                report.add(bar)
            report.add(
                Bar(
                    f"{name}: steps that outlast their padding",
                    overrun,
                    at_most=MAX_PADDING_OVERRUN,
                )
            )
            for quantity, values in quantities(pairs).items():
                table.add((algorithm, condition, quantity), *map(_mean, zip(*values, strict=True)))
            if pairs[0][0].staleness:
                variation = statistics.median(
                    distance(prediction.staleness, measurement.staleness)
                    for prediction, measurement in pairs
                )
                report.figures[name]["staleness_distance"] = variation
                table.add(
                    (algorithm, condition, "staleness histogram, total variation"), variation, None
                )
    report.notes += table.lines


Pairs = Sequence[tuple[RunStats, RunStats]]
"""(predicted, measured) of each seed."""


def quantities(pairs: Pairs) -> dict[str, list[tuple[float, float]]]:
    """Returns the (predicted, measured) values of each seed, keyed by the name of the quantity."""
    first, _ = pairs[0]
    values = {
        "local steps/s, all ranks": [
            (prediction.steps_per_s, measurement.steps_per_s) for prediction, measurement in pairs
        ]
    }
    for rank in range(len(first.steps_per_s_of_rank)):
        values[f"local steps/s, rank {rank}"] = [
            (prediction.steps_per_s_of_rank[rank], measurement.steps_per_s_of_rank[rank])
            for prediction, measurement in pairs
        ]
    values["time per round, s"] = [
        (prediction.s_per_round, measurement.s_per_round) for prediction, measurement in pairs
    ]
    if first.all_reduce_s:
        values["all-reduces of the vector, s"] = [
            (prediction.all_reduce_s or 0.0, measurement.all_reduce_s or 0.0)
            for prediction, measurement in pairs
        ]
    if first.staleness:
        values["staleness, mean steps"] = [
            (prediction.staleness_mean, measurement.staleness_mean)
            for prediction, measurement in pairs
        ]
        values["staleness, max steps"] = [
            (prediction.staleness_max, measurement.staleness_max)
            for prediction, measurement in pairs
        ]
        values["fragments"] = [
            (prediction.fragments or 0, measurement.fragments or 0)
            for prediction, measurement in pairs
        ]
    values["wait fraction"] = [
        (prediction.waited_share, measurement.waited_share) for prediction, measurement in pairs
    ]
    return values


CHECKED_QUANTITIES = (
    "local steps/s, all ranks",
    "time per round, s",
    "all-reduces of the vector, s",
)


def time_bars(name: str, pairs: Pairs) -> list[Bar]:
    """Returns bars on the error in total and worst-rank throughput, round interval and all-reduce
    time.
    """
    compared = quantities(pairs)
    by_rank = {
        key: values for key, values in compared.items() if key.startswith("local steps/s, rank")
    }
    bars = [
        _bar(f"{name}: {key}", [deviation(*pair) for pair in compared[key]])
        for key in CHECKED_QUANTITIES
        if key in compared
    ]
    worst = max(
        by_rank.values(),
        key=lambda values: abs(statistics.median(deviation(*pair) for pair in values)),
    )
    bars.insert(1, _bar(f"{name}: local steps/s, worst rank", [deviation(*pair) for pair in worst]))
    return bars


def calibrate_accuracy(
    report: Report,
    algorithms: Sequence[str],
    seeds: Sequence[int],
    data: Path | None,
    samples: int,
    extra_options: Mapping[str, Any],
    folder: Path,
) -> None:
    """Compares the final top-1 accuracy of simulated and real runs, and stores their curves."""
    if data is None:
        report.notes.append("Learning: not measured, because no `--data` was given.")
    table = _Table("algorithm", "quantity")
    for algorithm in algorithms:
        name = f"learning: {algorithm}, {LEARNING_CONDITION}: top-1 after {samples:,} samples"
        if data is None:
            report.add(Bar(f"{name}, error", None, at_most=MAX_ERROR_POINTS, unit=" points"))
            continue
        curves: dict[str, list[list[dict[str, Any]]]] = {"simulate": [], "train": []}
        for seed in seeds:
            options = command_options(algorithm, LEARNING_CONDITION, samples, seed) | {
                "data": data,
                "evaluations": 5,
            }
            for command, seed_curves in curves.items():
                out = folder / f"learning-{command}-{algorithm}-{seed}"
                run_cached(command, out, options | extra_options, report.card["commit"])
                seed_curves.append(read_lines(out / "metrics.jsonl"))
        final = {
            command: spread([curve[-1]["top1"] for curve in seed_curves])
            for command, seed_curves in curves.items()
        }
        report.figures[name] = {"final_top1": final, "metrics": curves}
        report.add(top1_bar(name, final["simulate"]["values"], final["train"]["values"]))
        means = [statistics.fmean(final[command]["values"]) for command in ("simulate", "train")]
        table.add((algorithm, "top-1, mean of the seeds"), *means)
    if data is not None:
        report.notes += table.lines


def top1_bar(name: str, simulated_top1: Sequence[float], real_top1: Sequence[float]) -> Bar:
    """Returns a bar on the difference in mean top-1 between simulated and real runs, in points."""
    points = 100 * abs(statistics.fmean(simulated_top1) - statistics.fmean(real_top1))
    return Bar(f"{name}, error", points, at_most=MAX_ERROR_POINTS, unit=" points")


# Reporting


def _bar(what: str, deviations: Sequence[float] | None) -> Bar:
    """Returns a bar on the absolute value of the median relative error, in percent."""
    if deviations is None:
        return Bar(f"{what}, error", None, at_most=100 * MAX_ERROR, unit=" %")
    percent = [100 * value for value in deviations]
    value_range = min(map(abs, percent)), max(map(abs, percent))
    return Bar(
        f"{what}, error",
        abs(statistics.median(percent)),
        at_most=100 * MAX_ERROR,
        unit=" %",
        value_range=value_range,
    )


class _Table:
    """Builds a Markdown table of predicted and measured values, and prints each row."""

    def __init__(self, *columns: str, unit: str = "") -> None:
        self._unit = f", {unit}" if unit else ""
        self._columns = columns
        self._rows: list[str] = []

    def add(self, names: Sequence[str], predicted: float, measured: float | None) -> None:
        values = [f"{predicted:.4g}", "-", "-"]
        if measured is not None:
            off = f"{100 * deviation(predicted, measured):+.1f} %" if measured else "-"
            values = [f"{predicted:.4g}", f"{measured:.4g}", off]
        self._rows.append(f"| {' | '.join([*names, *values])} |")
        print(
            f"    {', '.join(names)}: {values[0]} predicted, {values[1]} measured, {values[2]}",
            flush=True,
        )

    @property
    def lines(self) -> list[str]:
        """The table as a list with one report note, or an empty list if it has no rows."""
        head = [*self._columns, f"predicted{self._unit}", f"measured{self._unit}", "off"]
        return (
            ["\n".join([f"| {' | '.join(head)} |", f"|{'---|' * len(head)}", *self._rows])]
            if self._rows
            else []
        )


def _from_json(fields: Mapping[str, Any]) -> RunStats:
    return RunStats(
        **dict(fields) | {"staleness": {int(steps): n for steps, n in fields["staleness"].items()}}
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the chosen parts; returns the exit code."""
    parser = make_parser("calibrate", __doc__)
    parser.add_argument(
        "--part",
        type=_subset_parser(PARTS),
        default=PARTS,
        help=f"some of {','.join(PARTS)}; default all",
    )
    parser.add_argument(
        "--algorithms",
        type=_subset_parser(ALGORITHMS),
        default=ALGORITHMS,
        help="algorithms for `time`; default all",
    )
    parser.add_argument(
        "--conditions",
        type=_conditions,
        default=CONDITIONS,
        help="comma-separated conditions for `time`",
    )
    parser.add_argument(
        "--learning",
        type=_subset_parser(ALGORITHMS),
        default=("lasgd",),
        help="algorithms of the part `learning`",
    )
    parser.add_argument(
        "--seeds", type=_numbers, help="comma-separated; default 0,1,2, and 0 alone with --quick"
    )
    parser.add_argument(
        "--seconds", type=float, help="length of a run of the part `time`; default 60"
    )
    parser.add_argument(
        "--samples", type=int, help=f"sample budget for `learning`; default {LEARNING_SAMPLES:,}"
    )
    parser.add_argument(
        "--lr", type=float, help="learning rate for `learning`; default that of `lasgd train`"
    )
    parser.add_argument(
        "--data", type=Path, help="CIFAR-10, a folder or an archive in ImageNet layout"
    )
    parser.add_argument(
        "--runs", type=Path, help="folder for the runs; finished runs in it are reused"
    )
    arguments = parser.parse_args(argv)
    quick = arguments.quick
    seeds = arguments.seeds or ([arguments.seed] if quick else [0, 1, 2])
    seconds = arguments.seconds or (10.0 if quick else 60.0)
    samples = arguments.samples or (4_000 if quick else LEARNING_SAMPLES)
    settings = {
        "quick": quick,
        "parts": list(arguments.part),
        "ranks": RANKS,
        "model": MODEL,
        "batch_size": BATCH_SIZE,
        "seconds": seconds,
        "samples": samples,
        "steps_per_round": "10 of local_sgd, else 1",
        "data": arguments.data.name if arguments.data else "random noise, 32x32 JPEG, 10 classes",
    }
    report = Report("calibrate", run_card(settings, seeds))
    extra_options = {} if arguments.lr is None else {"lr": arguments.lr}
    with tempfile.TemporaryDirectory(prefix="lasgd-calibrate-") as name:
        folder = arguments.runs or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        if "network" in arguments.part:
            calibrate_network(report, 5 if quick else 15)
        if "messages" in arguments.part:
            calibrate_messages(report, 3 if quick else 10)
        if "time" in arguments.part:
            calibrate_timing(
                report, arguments.algorithms, arguments.conditions, seeds, seconds, folder
            )
        if "learning" in arguments.part:
            calibrate_accuracy(
                report, arguments.learning, seeds, arguments.data, samples, extra_options, folder
            )
        commits = cached_commits(folder)
    if commits not in ([], [report.card["commit"] or "unknown"]):
        report.notes.append(f"Runs were kept from commits {', '.join(commits)}.")
    is_whole = set(arguments.part) == set(PARTS) and {*arguments.algorithms} == {*ALGORITHMS}
    is_complete = is_whole and tuple(arguments.conditions) == CONDITIONS
    store = result_path("calibrate", arguments, is_complete)
    code = report.finish(store)
    return code


def _subset_parser(known: Sequence[str]) -> Any:
    def parse_subset(text: str) -> tuple[str, ...]:
        names = tuple(dict.fromkeys(text.split(",")))
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(
                f"{unknown[0]!r} is not known; known: {', '.join(known)}"
            )
        return names

    return parse_subset


def _conditions(text: str) -> tuple[str, ...]:
    conditions = tuple(dict.fromkeys(text.split(",")))
    for condition in conditions:
        if parse_condition(condition).step_s is None:
            raise argparse.ArgumentTypeError(f"{condition!r} needs a step time, such as step=100ms")
    return conditions


def _numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
