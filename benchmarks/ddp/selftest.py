"""Checks `lasgd selftest`: its forecast against a real trainer, and planted defects. Needs root.

    python benchmarks/ddp/selftest.py

Lightning trains a character transformer on two hosts, without padding, under DDP and under lasgd.
The self-test gets the size of that model and its step time on one machine, and nothing else.
"""

import re
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import planted_defects
from ddp.hosts import PROGRAMS, UNLIMITED, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.char_lm import WIDTH, CharTransformer, help_tokens
from shared.reporting import FOLDER, Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_selftest"
LINKS = {"10 Mbit/s": Link(1.25e6, 1.25e6), "unlimited": UNLIMITED}
TRAINER = [PROGRAMS / "lightning_lm.py", "--lr=0.01", "--seed=0", "--batch-size=48", "--steps=400"]
STEPS = 300
SLOW_STEPS = 25
"""The steps of DDP on the slow link."""
MAX_ERROR = 0.25
MAX_DURATION_S = 300


def time_trainer(method: str, steps: int, link: Link = UNLIMITED, hosts: int = 2) -> float:
    """Returns the seconds per step."""
    with tempfile.TemporaryDirectory() as folder:
        variables = {"PYTHONPATH": str(FOLDER), "MAX_STEPS": str(steps)}
        timing = run_on_hosts(method, TRAINER, Path(folder), link, (hosts, 1), variables).timing()
    return timing["training_s"] / timing["steps"]


def measure_forecast(link: Link) -> dict:
    model = CharTransformer(int(help_tokens().max()) + 1, WIDTH)
    parameters = sum(each.numel() for each in model.parameters())
    step_s = time_trainer("unpatched", STEPS // 3, hosts=1)
    ddp_s = time_trainer("ddp", STEPS if link == UNLIMITED else SLOW_STEPS, link)
    with tempfile.TemporaryDirectory() as folder:
        options = [f"--parameters={parameters}", f"--step-time={step_s}"]
        outcome = run_on_hosts(
            "unpatched", ["-m", "lasgd", "selftest", *options], Path(folder), link
        )
        report = Path(folder, "0", "lasgd-selftest.txt").read_text()
    return {
        "passed": not any(outcome.exit_codes),
        "duration_s": outcome.command_s,
        "forecast": read_step_s("DDP", report) / read_step_s("lasgd", report),
        "speed_up": ddp_s / time_trainer("lasgd", STEPS, link),
        "report": report,
    }


def read_step_s(method: str, report: str) -> float:
    ((number, unit),) = re.findall(rf"^{method}.*?  ([\d.]+) (m?s) ", report, re.MULTILINE)
    return float(number) / (1000 if unit == "ms" else 1)


def measure_locally(defect: str = "") -> dict:
    begin_s = time.perf_counter()
    with tempfile.TemporaryDirectory() as folder:
        outcome = planted_defects.run(Path(folder), defect, on_device=not defect)
    record = {"passed": not any(outcome.codes), "duration_s": time.perf_counter() - begin_s}
    if defect:
        expected = planted_defects.DEFECTS[defect].expected
        record["says_where"] = bool(re.search(expected, outcome.report, re.DOTALL))
        record["lines"] = re.findall("FAILED.*", outcome.report)
    return record


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if "says_where" in run:
            yield Bar(f"{name}: fails, and says where", not run["passed"] and run["says_where"])
            continue
        yield Bar(f"{name}: passes", run["passed"])
        yield Bar(f"{name}: duration", run["duration_s"], at_most=MAX_DURATION_S, unit=" s")
        if "forecast" in run:
            error = abs(run["forecast"] / run["speed_up"] - 1)
            yield Bar(f"{name}: error of the forecast", error, at_most=MAX_ERROR)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    arguments = parser.parse_args()
    runs = {"simulated device": measure_locally}
    if not arguments.quick:
        runs |= {name: partial(measure_forecast, link) for name, link in LINKS.items()}
        runs |= {name: partial(measure_locally, name) for name in planted_defects.DEFECTS}
    stored = StoredRuns(NAME, arguments, run_card({"steps": STEPS}, [0]), bars)
    stored.measure(runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
