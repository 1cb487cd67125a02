"""Compares four ranks, one of which has a tenth of the uplink, with the three others alone.
Requires root.

    python benchmarks/accuracy/thin_uplink.py
        both runs
    python benchmarks/accuracy/thin_uplink.py --equal-shares
        also four ranks that all send the same amount
    python benchmarks/accuracy/thin_uplink.py --quick
        smoke test

A character transformer with 0.43 M parameters learns Python's help texts with AdamW, in an elastic
run with default settings. Steps are padded to 0.1 s, and all runs have the same time budget,
which the final average follows.
"""

from __future__ import annotations

import json
import math
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from shared.char_lm import WIDTH, CharTask
from shared.reporting import Bar, Report, make_parser, result_path, run_card

ALONE, THIN, EQUAL = "three alone", "with a thin rank", "with a thin rank and equal shares"


def train(
    folder: Path, index: int, seed: int, seconds: float, task: CharTask, has_equal_shares: bool
) -> None:
    """Trains as the rank behind link `index`, and writes its record to `folder`."""
    import lasgd
    from lasgd.library.core import upload_shares

    if has_equal_shares:
        upload_shares.THIN_RATIO = math.inf
    model, generator, history = task.model(seed), task.generator(seed, index), []
    optimizer = task.optimizer(model)
    with lasgd.attach(model, optimizer, seconds=seconds, batch_size=task.batch_size) as averaging:
        state, begin_s = averaging.runtime.run_state, time.monotonic()
        while not averaging.finished:
            due_s = time.monotonic() + task.step_s
            task.loss(model, generator, task.batch_size).backward()
            task.update(model, optimizer, averaging.progress)
            history.append(
                (
                    state.round,
                    state.fragments,
                    max(state.round_format.shares.periods.values(), default=1),
                )
            )
            time.sleep(max(0.0, due_s - time.monotonic()))
    record = {"steps": len(history), "wall_s": time.monotonic() - begin_s}
    cycles = sum((after[0] - before[0]) / before[1] for before, after in pairwise(history))
    record |= {"cycle_s": seconds / cycles, "periods": [period for _, _, period in history[::10]]}
    record["weights"] = sum(
        parameter.detach().double().abs().sum().item() for parameter in model.parameters()
    )
    if index == 0:
        record["loss"] = task.held_out_loss(model)
    (folder / f"{index}.json").write_text(json.dumps(record))


def measure(name: str, condition: str, seed: int, seconds: float, task: CharTask) -> dict[str, Any]:
    """Runs one training, and returns the record of the first rank and whether all ranks end with
    its weights.
    """
    from emulated_runs import emulated_run

    ranks, condition = (3, condition.partition("+")[0]) if name == ALONE else (4, condition)
    with tempfile.TemporaryDirectory() as folder, emulated_run(condition, ranks) as run:
        for index in range(ranks):
            run.start(train, Path(folder), index, seed, seconds, task, name == EQUAL)
        run.wait_finished()
        records = [json.loads(Path(folder, f"{index}.json").read_text()) for index in range(ranks)]
    result = records[0] | {"is_identical": len({record.pop("weights") for record in records}) == 1}
    print(
        f"    {name}: loss {result['loss']:.4f}, a cycle of rounds in {result['cycle_s']:.2f} s",
        flush=True,
    )
    return result


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("thin_uplink", __doc__)
    parser.add_argument(
        "--condition", default="link=10mbit+rank=3:up=1mbit", help="the links of the four ranks"
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="the training time of each run")
    parser.add_argument(
        "--step-s",
        type=float,
        default=CharTask.step_s,
        help="the padded duration of a step; raise it if four ranks are short of CPU time",
    )
    parser.add_argument(
        "--equal-shares", action="store_true", help="add a run in which no rank counts as thin"
    )
    arguments = parser.parse_args(argv)
    seconds, width = (4.0, WIDTH // 4) if arguments.quick else (arguments.seconds, WIDTH)
    task = CharTask(width, step_s=arguments.step_s)
    settings = {
        "quick": arguments.quick,
        "condition": arguments.condition,
        "seconds": seconds,
        "step_s": task.step_s,
    }
    report = Report("thin_uplink", run_card(settings, [arguments.seed]))
    names = [ALONE, THIN, *[EQUAL] * arguments.equal_shares]
    runs = report.figures = {
        name: measure(name, arguments.condition, arguments.seed, seconds, task) for name in names
    }
    alone, thin = runs[ALONE], runs[THIN]
    report.add(
        Bar(
            "loss with a thin rank, relative to three alone",
            thin["loss"] / alone["loss"],
            at_most=1.0,
        )
    )
    report.add(
        Bar(
            "time with the final average, relative to alone",
            thin["wall_s"] / alone["wall_s"],
            at_most=1.03,
        )
    )
    report.add(
        Bar(
            "time to average the model, relative to three alone",
            thin["cycle_s"] / alone["cycle_s"],
            at_most=2,
        )
    )
    report.add(
        Bar(
            "undisturbed: steps of the first rank, relative to three alone",
            thin["steps"] / alone["steps"],
            at_least=0.97,
        )
    )
    report.add(Bar("equal links keep equal shares", set(alone["periods"]) == {1}))
    report.add(
        Bar(
            "all ranks end with the same weights", all(run["is_identical"] for run in runs.values())
        )
    )
    return report.finish(result_path("thin_uplink", arguments))


if __name__ == "__main__":
    sys.exit(main())
