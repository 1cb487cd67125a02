"""Measures what `lasgd run` costs a program that gets no helper.

The plain command and `lasgd run` take turns. A step sleeps for 20 ms, and all work adds to that.

    python benchmarks/unchanged/no_helper.py
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from program_runs import Cluster, have_same_weights
from shared.reporting import Bar, Report, make_parser, result_path, run_card

PROGRAM = [sys.executable, str(Path(__file__).with_name("programs") / "plain_loop.py")]
LAUNCHERS = {
    "plain": [],
    "lasgd": [sys.executable, "-m", "lasgd", "run", "--host=127.0.0.1", "--port=0", "--"],
}


def main() -> int:
    arguments = make_parser("no_helper", __doc__).parse_args()
    pairs = 1 if arguments.quick else 5
    settings = {"pairs": pairs, "quick": arguments.quick}
    report = Report("no_helper", run_card(settings, [arguments.seed]))
    command = [*PROGRAM, "--epochs=1", f"--seed={arguments.seed}"]
    steps_s = report.figures["step_s"] = {name: [] for name in LAUNCHERS}
    machines = []
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder)) as cluster:
        for pair in range(pairs):
            for name in sorted(LAUNCHERS, reverse=bool(pair % 2)):
                machines.append(cluster.start(f"{name} {pair}", [*LAUNCHERS[name], *command]))
                machines[-1].wait_succeeded()
                steps_s[name].append(machines[-1].result["step_s"])
        report.add(Bar("the weights are bitwise equal", have_same_weights(machines)))

    costs = [100 * (own / plain - 1) for plain, own in zip(*steps_s.values(), strict=True)]
    cost = statistics.median(costs)
    value_range = min(costs), max(costs)
    report.add(Bar("a step is slower by", cost, at_most=1, unit=" %", value_range=value_range))
    return report.finish(result_path("no_helper", arguments))


if __name__ == "__main__":
    sys.exit(main())
