"""Measures lasgd with default settings on links so slow that the model needs hundreds of steps to
travel. Needs root.

    python benchmarks/accuracy/slow_links.py loss
        against DDP and one machine, for every delay
    python benchmarks/accuracy/slow_links.py loss --delays 400 --seeds 0
        one of those runs
    python benchmarks/accuracy/slow_links.py link_drop
        the links drop to a tenth and recover
    python benchmarks/accuracy/slow_links.py codec
        the speed of the sparse codecs on one core
    python benchmarks/accuracy/slow_links.py loss --quick
        smoke test

Four ranks train a character transformer with AdamW, and every step lasts 0.1 s. The delay D is the
number of steps that one fp32 all-reduce of the model takes. Each run is added to the stored result
when it ends, and is not repeated without --again. The runs of DDP and of one machine alone are
computed in one process, and are never repeated.
"""

from __future__ import annotations

import math
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import torch

from emulated_runs import EmulatedRun
from lasgd.core.collectives import codecs
from shared import stored_runs
from shared.char_lm import CharTask
from shared.paced_runs import MAX_STEP_RATIO, RANKS, Plan, link_bytes_per_s, measure, train_lasgd
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

STEPS, DELAYS, SEEDS = 800, (10, 100, 400, 1600, 10000), (0, 1, 2)
MAX_EXCESS_PERCENT = {100: 2.5, 400: 5.0, 1600: 11.0}
"""The bars for the loss above that of DDP at equal samples, by delay."""
ALONE_LR = 4e-3
DROP_DELAY, DROP_FACTOR, PHASE_S = 100, 10, 30.0
MAX_ROUND_STEPS = 5
SETTLED_RATIO = 1.5
"""A round is back at its length, or at its size, if it is within this factor of the median before
the drop."""


def measure_loss(plan: Plan) -> dict[str, Any]:
    """Runs lasgd, and adds the number of steps that one machine would take in the same wall time,
    rounded up.
    """
    record = measure(plan)
    del record["round_log"]
    alone_steps = 10 * math.ceil(record["wall_s"] / plan.task.step_s / 10)
    return record | {
        "delay": plan.delay,
        "seed": plan.seed,
        "alone": f"alone steps={alone_steps} seed={plan.seed}",
    }


def measure_references(stored: StoredRuns, task: CharTask, steps: int) -> None:
    """Computes the runs of DDP and of one machine that the runs of lasgd are compared with."""

    def reference(*arguments: Any) -> dict[str, float]:
        return {"loss": task.train_in_one_process(*arguments)}

    for run in [run for name, run in stored.runs.items() if name.startswith("loss ")]:
        alone_steps = int(run["alone"].split()[1].removeprefix("steps="))
        references = {
            f"ddp seed={run['seed']}": partial(reference, run["seed"], steps, RANKS),
            run["alone"]: partial(reference, run["seed"], alone_steps, 1, ALONE_LR),
        }
        stored.measure(references, keep=True)


def measure_link_drop(plan: Plan) -> dict[str, Any]:
    """Runs lasgd for three phases, in the second of which all links are slower, and returns the
    rounds of each.
    """
    rate, changes_s = link_bytes_per_s(plan.task, plan.delay), []

    def change_links(run: EmulatedRun) -> None:
        for factor in (DROP_FACTOR, 1):
            time.sleep(plan.settings["seconds"] / 3)
            run.set_bandwidth(rate / factor)
            changes_s.append(time.monotonic())

    record = measure(plan, change_links)
    phases: list[list[tuple[float, float]]] = [[], [], []]  # the steps and the bytes of every round
    for before, (rounds, steps, at_s, n_bytes) in pairwise(record.pop("round_log")[:-1]):
        count, phase = rounds - before[0], sum(at_s > change_s for change_s in changes_s)
        phases[phase] += [((steps - before[1]) / count, (n_bytes - before[3]) / count)] * count
    return record | {"phases": phases}


def measure_codecs(elements: int) -> dict[str, float]:
    """Returns the millions of elements per second that each sparse codec encodes and then decodes;
    median of three.
    """
    rates, values = {}, torch.empty(elements)
    for bits in range(codecs.MIN_INDEX_BITS, codecs.MAX_INDEX_BITS + 1):
        codec, durations_s = codecs.find_codec("sparse", bits), []
        assert codec is not None
        codes = torch.empty(-(-elements // codec.block), codec.block_bytes, dtype=torch.uint8)
        for _ in range(3):
            values.normal_()
            begin_s = time.perf_counter()
            codec.encode(values, codes)
            codec.add_decoded(codes.unsqueeze(0), values)
            durations_s.append(time.perf_counter() - begin_s)
        rates[f"{bits} index bits"] = elements / statistics.median(durations_s) / 1e6
    return rates


def rounds_to_settle(is_settled: Sequence[bool]) -> float:
    """Returns how many rounds precede the first five in a row that are settled, or all rounds if
    there are none.
    """
    starts = (index for index in range(len(is_settled) - 4) if all(is_settled[index : index + 5]))
    return next(starts, math.inf)


def _mean_bar(what: str, values: Sequence[float], **bound: Any) -> Bar:
    if not values:
        return Bar(what, None, **bound)
    return Bar(what, statistics.fmean(values), value_range=(min(values), max(values)), **bound)


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the bars. Those without runs are not measured."""
    complete = [
        run
        for run in runs.values()
        if run.get("alone") in runs and f"ddp seed={run['seed']}" in runs
    ]
    by_delay = {delay: [run for run in complete if run["delay"] == delay] for delay in DELAYS}
    for delay, limit in MAX_EXCESS_PERCENT.items():
        excess = [
            100 * (run["loss"] / runs[f"ddp seed={run['seed']}"]["loss"] - 1)
            for run in by_delay[delay]
        ]
        yield _mean_bar(
            f"D = {delay:,}: loss above DDP's at equal samples", excess, at_most=limit, unit=" %"
        )
    for delay, seeds in by_delay.items():
        alone = [runs[run["alone"]]["loss"] for run in seeds]
        differences = [run["loss"] - loss for run, loss in zip(seeds, alone, strict=True)]
        what = (
            f"D = {delay:,}: loss minus one machine's in the same time; the bar is its spread over "
            "seeds"
        )
        yield _mean_bar(
            what, differences, at_most=round(max(alone, default=0) - min(alone, default=0), 3)
        )
    shares = [100 * (run["start_s"] + run["end_s"]) / run["wall_s"] for run in by_delay[400]]
    yield _mean_bar("D = 400: start and end, as a share of the run", shares, at_most=10, unit=" %")
    after_drop = after_recovery = until_steady = slow_length = None
    if "link_drop" in runs:
        before, slow, recovered = runs["link_drop"]["phases"]
        length, size = map(
            statistics.median, zip(*before[len(before) // 2 :] or [(0, math.inf)], strict=True)
        )
        after_drop = rounds_to_settle([steps <= SETTLED_RATIO * length for steps, _ in slow])
        slow_length = statistics.median(
            [steps for steps, _ in slow[len(slow) // 2 :]] or [math.inf]
        )
        until_steady = rounds_to_settle([steps <= SETTLED_RATIO * slow_length for steps, _ in slow])
        after_recovery = rounds_to_settle(
            [
                steps <= SETTLED_RATIO * length and n_bytes >= size / SETTLED_RATIO
                for steps, n_bytes in recovered
            ]
        )
    yield Bar("rounds until they are back at their length after the drop", after_drop, at_most=10)
    yield Bar("rounds until they have a steady length after the drop", until_steady, at_most=10)
    yield Bar("that steady length", slow_length, at_most=MAX_ROUND_STEPS, unit=" steps")
    yield Bar(
        "rounds until they are back at their length and size after the recovery",
        after_recovery,
        at_most=10,
    )
    rates = [rate for name, rate in runs.get("codec", {}).items() if name != "commit"]
    yield Bar(
        "encoding plus decoding, slowest sparsity",
        min(rates, default=None),
        at_least=50,
        unit=" M/s",
    )
    real = [run for run in runs.values() if "step_ratio" in run]
    yield Bar(
        "after a final average, all ranks have the same bits",
        all(run["is_identical"] for run in real) if real else None,
    )
    slowest = max((run["step_ratio"] for run in real), default=None)
    yield Bar(
        "duration of a step relative to its padded duration, in the worst run",
        slowest,
        at_most=MAX_STEP_RATIO,
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("slow_links", __doc__)
    parser.add_argument("part", choices=("loss", "link_drop", "codec"))
    parser.add_argument("--delays", type=int, nargs="+", default=DELAYS, metavar="D")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument(
        "--static", action="store_true", help="use a fixed set of ranks and Gloo, not a lighthouse"
    )
    stored_runs.add_options(parser)
    arguments = parser.parse_args(argv)
    torch.set_num_threads(1)
    task = CharTask()
    steps = STEPS
    phase_s = PHASE_S
    delays = arguments.delays
    seeds = arguments.seeds
    if arguments.quick:
        task = CharTask(width=32, held_out_batches=(1, 64))
        steps = 30
        phase_s = 3.0
        delays = [10]
        seeds = [0]
    settings = {
        "quick": arguments.quick,
        "steps": steps,
        "step_s": task.step_s,
        "elastic": not arguments.static,
    }
    stored = StoredRuns("slow_links", arguments, run_card(settings, seeds), bars)
    plan = partial(Plan, task, train_lasgd, is_elastic=not arguments.static)
    if arguments.part == "loss":
        budget = {"samples": steps * RANKS * task.batch_size}
        plans = [plan(budget, delay, seed) for seed in seeds for delay in delays]
        stored.measure(
            {f"loss D={each.delay} seed={each.seed}": partial(measure_loss, each) for each in plans}
        )
        measure_references(stored, task, steps)
    elif arguments.part == "codec":
        stored.measure({"codec": partial(measure_codecs, 10**5 if arguments.quick else 2 * 10**7)})
    else:
        delay = 1 if arguments.quick else DROP_DELAY
        stored.measure(
            {"link_drop": partial(measure_link_drop, plan({"seconds": 3 * phase_s}, delay))}
        )
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
