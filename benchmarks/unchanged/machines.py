"""Measures `lasgd run` with unchanged programs: the gain from a slow machine, a restart, and the
cost.

Steps are padded with sleep, which no benchmark of the device can foresee. Speed-ups count the time
from the first step until the model is saved, and include validation.

    python benchmarks/unchanged/machines.py
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.program_runs import Cluster, Machine, have_same_weights, program
from shared.reporting import Bar, Report, make_parser, result_path, run_card

STEP_S, SLOWDOWN = 0.02, 3
IDEAL_SPEEDUP = 1 + 1 / SLOWDOWN
REPETITIONS = 3
SIZES, QUICK_SIZES = {"samples": 6400, "epochs": 4}, {"samples": 1600, "epochs": 2}


def training_s(machines: Sequence[Machine]) -> float:
    """Returns the time from the first step of any machine until the first one has saved the final
    model.
    """
    results = [machine.result for machine in machines]
    return min(each["ended_at"] for each in results) - min(
        each["first_step_at"] for each in results
    )


def distinct_fraction(machines: Sequence[Machine], samples: int) -> float:
    """Returns the fraction of the dataset that the worst epoch has covered."""
    epochs = zip(*(machine.result["seen"] for machine in machines), strict=True)
    return min(len({index for seen in epoch for index in seen}) for epoch in epochs) / samples


def measure_unequal(
    folder: Path, name: str, sizes: dict[str, int], gives_speeds: bool
) -> dict[str, float]:
    """Runs a program on a fast and a slow machine, and on the fast one alone."""
    fast, slow = (program(name, step_s=step_s, **sizes) for step_s in (STEP_S, SLOWDOWN * STEP_S))
    with Cluster(folder) as cluster:
        alone = cluster.run_alone(fast)
        machines = cluster.run(
            [["--speed=1", *fast], [f"--speed={1 / SLOWDOWN}", *slow]]
            if gives_speeds
            else [fast, slow]
        )
    return {
        "efficiency": training_s([alone]) / training_s(machines) / IDEAL_SPEEDUP,
        "distinct": distinct_fraction(machines, sizes["samples"]),
    }


def measure_cost(folder: Path, sizes: dict[str, int]) -> dict[str, float]:
    """Compares the program alone with one machine under lasgd at the start, and with two during
    training.
    """
    command = program("plain_loop", step_s=STEP_S, **sizes)
    with Cluster(folder / "one") as cluster:
        alone = cluster.run_alone(command)
        (single,) = cluster.run([program("plain_loop", **sizes | {"epochs": 1, "step_s": 0})])
    with Cluster(folder / "two") as cluster:
        machines = cluster.run([command] * 2)

    def samples_per_s(machine: Machine) -> float:
        return sum(map(len, machine.result["seen"])) / training_s([machine])

    def start_s(machine: Machine) -> float:
        return machine.result["first_step_at"] - machine.started_at

    retention = statistics.mean(map(samples_per_s, machines)) / samples_per_s(alone)
    return {"throughput_loss": 1 - retention, "extra_start_s": start_s(single) - start_s(alone)}


def measure_restart(folder: Path, sizes: dict[str, int]) -> dict[str, bool]:
    """Kills one of three machines after its first epoch, and repeats its command."""
    command = program(
        "plain_loop", step_s=2 * STEP_S, **sizes | {"epochs": 6, "samples": SIZES["samples"]}
    )
    with Cluster(folder) as cluster:
        *machines, killed = cluster.start_run([command] * 3)
        killed.wait_until(lambda: "epoch 0:" in killed.output)
        killed.kill()
        machines.append(cluster.join(killed.folder.name, command))
        has_succeeded = all(machine.process.wait(600) == 0 for machine in machines)
    has_joined = "has joined the run" in machines[-1].output
    return {
        "has_succeeded": has_succeeded and has_joined,
        "is_identical": has_succeeded and have_same_weights(machines),
    }


def median_bar(
    what: str, runs: Sequence[dict[str, Any]], key: str, unit: str = " %", **limit: float
) -> Bar:
    values = [run[key] * (100 if unit == " %" else 1) for run in runs]
    return Bar(
        what, statistics.median(values), unit=unit, value_range=(min(values), max(values)), **limit
    )


def main() -> int:
    arguments = make_parser("unchanged_machines", __doc__).parse_args()
    sizes, repetitions = (QUICK_SIZES, 1) if arguments.quick else (SIZES, REPETITIONS)
    settings = {
        **sizes,
        "step_s": STEP_S,
        "slowdown": SLOWDOWN,
        "repetitions": repetitions,
        "quick": arguments.quick,
    }
    report = Report("unchanged_machines", run_card(settings, [arguments.seed]))
    sizes = sizes | {"seed": arguments.seed}

    def repeat(
        key: str, measure: Any, *values: Any, times: int = repetitions
    ) -> list[dict[str, Any]]:
        report.figures[key] = []
        for _ in range(times):
            with tempfile.TemporaryDirectory(prefix="lasgd-") as folder:
                report.figures[key].append(measure(Path(folder), *values))
        return report.figures[key]

    # Lightning takes no more batches than it has planned, so it shows what a wrong estimate costs.
    for name, gives_speeds in (
        ("plain_loop", False),
        ("lightning_trainer", False),
        ("lightning_trainer", True),
    ):
        what = f"`{name}`, {'with `--speed`' if gives_speeds else 'first run'}"
        runs = repeat(
            what,
            measure_unequal,
            name,
            sizes,
            gives_speeds,
            times=repetitions if name == "plain_loop" else 1,
        )
        report.add(
            median_bar(
                f"{what}: distinct samples in the worst epoch", runs, "distinct", at_least=98
            )
        )
        # otherwise it is fast because it has skipped data
        if all(run["distinct"] > 0.9 for run in runs):
            report.add(
                median_bar(
                    f"{what}: fraction of the ideal speed-up", runs, "efficiency", at_least=90
                )
            )

    runs = repeat("restart", measure_restart, sizes)
    report.add(
        Bar(
            "a killed machine joins again, and all exit with 0",
            all(run["has_succeeded"] for run in runs),
        )
    )
    report.add(Bar("all three save identical weights", all(run["is_identical"] for run in runs)))

    runs = repeat("cost", measure_cost, sizes)
    report.add(
        median_bar("loss of throughput with 20 ms steps", runs, "throughput_loss", at_most=3)
    )
    report.add(
        median_bar(
            "additional time until the first step", runs, "extra_start_s", unit=" s", at_most=3
        )
    )
    return report.finish(result_path("unchanged_machines", arguments))


if __name__ == "__main__":
    sys.exit(main())
