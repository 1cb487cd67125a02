"""Checks the choice between exact DDP and averaging, and what a run prints. Needs root.

changes    links that become slower or faster, and a slow first epoch
speed      programs that gain nothing or little from averaging, and the cost of recording
ordinary   ten kinds of program with three seeds: false alarms, and the printed durations

Only the steps of `conv` and `transformer` are real compute alone. The others also sleep.
"""

import functools
import json
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import NOT_AVERAGED, PROGRAMS, UNLIMITED, run_on_hosts
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_switching"
REPEATS = 3
CHANGES = {  # the settings, and the step at which the change happens
    "a link becomes 10 times slower": ("STEP_MS=30 LINKS=0:1gbit,100:100mbit", 100),
    "a slow first epoch ends": ("STEP_MS=30 COLD_STEPS=30 LINKS=0:20mbit STEPS=80", 30),
    "a link becomes 100 times faster": ("STEP_MS=30 LINKS=0:600kbit,100:60mbit STEPS=2500", 100),
}
SPEEDS = {  # the settings, and the methods that are compared with lasgd
    "sparse gradients": ("MODEL=sparse STEP_MS=30 LINKS=0:1gbit STEPS=200", ["ddp"]),
    "a hidden all-reduce": ("MODEL=conv LINKS=0:300mbit STEPS=80", ["ddp"]),
    "jitter": ("STEP_MS=30 JITTER=0.15 STEPS=300", ["LASGD_DDP=exact", "LASGD_DDP=averaging"]),
    "recording": ("STEP_MS=45 LINKS=0:20mbit STEPS=200", ["LASGD_RUN=run LOG_STATS=1"]),
}
ORDINARY = {
    "AdamW": "STEP_MS=30 LINKS=0:20mbit",
    "SGD with BatchNorm": "MODEL=batch_norm STEP_MS=30 LINKS=0:6mbit",
    "a convolutional network": "MODEL=conv LINKS=0:30mbit STEPS=80",
    "a transformer": "MODEL=transformer LINKS=0:50mbit",
    "accumulation": "ACCUMULATE=4 STEP_MS=30 LINKS=0:20mbit",
    "two forward passes": "FORWARDS=2 STEP_MS=30 LINKS=0:20mbit",
    "a GAN": "MODEL=gan STEP_MS=30 LINKS=0:20mbit",
    "1,024 samples": "SAMPLES=1024 STEP_MS=30 LINKS=0:20mbit",
    "2,560 samples on a thin link": "SAMPLES=2560 STEP_MS=30 LINKS=0:1mbit",
    "jitter on a slow link": "JITTER=0.15 STEP_MS=30 LINKS=0:20mbit",
}
DDP_S = 8
"""Plain DDP runs for about this long, in addition to its first steps."""


def run(settings: str, method: str = "lasgd") -> dict:
    variables = dict(setting.split("=") for setting in settings.split())
    with tempfile.TemporaryDirectory() as folder:
        program = [PROGRAMS / "varied.py"]
        outcome = run_on_hosts(method, program, Path(folder), UNLIMITED, (2, 1), variables, False)
    result = json.loads(re.findall("RESULT (.*)", outcome.logs[0] + "RESULT {}")[0])
    return result | {"messages": outcome.timing()["messages"]}


def compare_speeds(settings: str, others: list[str]) -> dict:
    results = {method: [] for method in ("lasgd", *others)}
    for repeat in range(REPEATS):
        for method, own in results.items():
            extra = method if "=" in method else ""
            own.append(run(f"{settings} SEED={repeat} {extra}", "lasgd" if extra else method))
    return {"results": results}


def run_ordinary(settings: str, seed: int) -> dict:
    result = run(f"{settings} SEED={seed}")
    if seed == 0:
        stats = result["stats"]
        result["estimate_s"] = result["step_s"] * (
            1 + stats["lasgd/saved_s"] / stats["lasgd/elapsed_s"]
        )
        steps = max(4, round(DDP_S / result["estimate_s"]))
        result["ddp_s"] = run(f"{settings} STEPS={steps}", "ddp")["step_s"]
        result["unlimited_s"] = run(f"{settings} STEPS={max(steps, 50)} LINKS=", "ddp")["step_s"]
    return result


def change_bar(name: str, result: Mapping) -> Bar:
    _, step = CHANGES[name]
    changes = {int(key): value for key, value in result["changes"].items() if int(key) >= step}
    if "faster" in name:
        state, last_s = changes[max(changes)]
        delay_s = float("inf") if state == "sparse" else last_s - changes[step][1]
        return Bar(f"{name}: dense or exact for good after", delay_s, at_most=120, unit=" s")
    steps = [key for key, (state, _) in changes.items() if state != "exact"]
    return Bar(
        f"{name}: averaging after", min(steps, default=1e9) - step, at_most=30, unit=" steps"
    )


def speed_bars(name: str, results: Mapping[str, list[dict]]) -> Iterator[Bar]:
    own, *others = ([each["step_s"] for each in repeats] for repeats in results.values())
    ratio = max(median(a / b for a, b in zip(own, other, strict=True)) for other in others)
    if name == "recording":
        yield Bar("recording and stats(): time / without them", 1 / ratio, at_most=1.01)
        return
    reference = "DDP's" if "ddp" in results else "the faster forced mode's"
    yield Bar(f"{name}: time / {reference}", ratio, at_most=1.03)
    if "hidden" in name:
        ours, theirs = ([each["digest"] for each in repeats] for repeats in results.values())
        yield Bar(f"{name}: bit-identical", ours == theirs)


def ordinary_bars(runs: Runs) -> Iterator[Bar]:
    texts = ["\n".join(run["messages"]) for run in runs.values()]
    label = f"{len(runs)} ordinary runs"
    yield Bar(
        f"{label}: false alarms",
        sum(bool(re.search(NOT_AVERAGED, text)) for text in texts),
        at_most=0,
    )
    yield Bar(f"{label}: false slow ranks", sum("was slower" in text for text in texts), at_most=0)
    switches = [len(re.findall("averaging in the back|continuing as", text)) for text in texts]
    yield Bar(f"{label}: most switches", max(switches), at_most=2)
    totals = []
    waits = []
    for run in runs.values():
        if "ddp_s" in run:
            totals.append(abs(run["estimate_s"] / run["ddp_s"] - 1))
            value, unit = re.findall(r"waits about (\S+) (m?s)", run["messages"][0])[0]
            wait_s = float(value) / (1000 if unit == "ms" else 1)
            waits.append(abs(wait_s / (run["ddp_s"] - run["unlimited_s"]) - 1))
    yield Bar(
        f"{len(totals)} programs: worst error of DDP's printed time",
        max(totals, default=None),
        at_most=0.25,
    )
    yield Bar(
        f"{len(waits)} programs: worst error of the printed wait",
        max(waits, default=None),
        at_most=0.25,
    )


def bars(runs: Runs) -> Iterator[Bar]:
    for name, result in runs.items():
        if name in CHANGES:
            yield change_bar(name, result)
        elif name in SPEEDS:
            yield from speed_bars(name, result["results"])
    if ordinary := {name: run for name, run in runs.items() if " | seed " in name}:
        yield from ordinary_bars(ordinary)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--matching", default="", help="a pattern for the names of the runs")
    arguments = parser.parse_args()
    runs = {}
    for name, (settings, _) in CHANGES.items():
        runs[name] = functools.partial(run, f"{settings} LOG_STATS=1")
    for name, comparison in SPEEDS.items():
        runs[name] = functools.partial(compare_speeds, *comparison)
    for seed in range(REPEATS):
        for name, settings in ORDINARY.items():
            runs[f"{name} | seed {seed}"] = functools.partial(run_ordinary, settings, seed)
    stored = StoredRuns(NAME, arguments, run_card({}, list(range(REPEATS))), bars)
    stored.measure(
        {name: each for name, each in runs.items() if re.search(arguments.matching, name)}
    )
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
