"""The tables on DistributedDataParallel programs in the results for users."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean

from shared.markdown import paragraph, table, value_range
from shared.reporting import Result, format_value

IMAGENET_LABELS = {
    "reference": "DDP on an unlimited link",
    "lasgd": "lasgd",
    "alone": "one machine",
    "powersgd:4": "DDP with PowerSGD",
    "fp16": "DDP with fp16 (extrapolated)",
    "ddp": "DDP (extrapolated)",
}


def _imagenet_values(results: Mapping[str, Result], method: str, key: str) -> list[float]:
    runs = results["imagenet"]["figures"]["runs"]
    return [run[key] for name, run in runs.items() if name.startswith(f"{method} |")]


def imagenet(results: Mapping[str, Result]) -> str:
    """Tabulates the accuracy and the duration of each seed of ddp/imagenet.py."""
    rows = [["method", "top-1, %", "whole command, s"]]
    for method, label in IMAGENET_LABELS.items():
        columns = [_imagenet_values(results, method, key) for key in ("top1", "command_s")]
        rows.append([label, *(", ".join(f"{each:.1f}" for each in cell) for cell in columns)])
    return table(rows)


def imagenet_headline(results: Mapping[str, Result]) -> str:
    """Describes the README's figure."""
    top1, alone, fp16 = (bar["value"] for bar in results["imagenet"]["bars"])
    reference = fmean(_imagenet_values(results, "reference", "top1"))
    return paragraph(
        "timm's unedited ImageNet script trains a small ResNet on 20 classes of Tiny ImageNet, on",
        "two emulated hosts. An all-reduce takes as long as ten steps. With `lasgd`, the run is",
        f"**{alone:.1f} times as fast as on one machine**, which beats every DDP hook that we",
        f"tried on this link. It is {fp16:.1f} times as fast as the fp16 hook (extrapolated).",
        f"Over three seeds it reaches {top1:.1f} %, and DDP {reference:.1f} %",
        "([details](docs/results/users.md#a-resnet-on-a-slow-link)).",
    )


def trainers(results: Mapping[str, Result]) -> str:
    """Tabulates the mean over the seeds of each kind of run."""
    groups = defaultdict(list)
    for run in results["ddp_trainers"]["figures"]["runs"].values():
        if run["part"] != "tuning":
            name = run["trainer"] + (", padded" if run["part"] == "layouts" else "")
            if run["part"] == "launcher":
                name += ", compared by launcher"
            method = run["method"] + (f", lr {run['lr']:g}" if run["part"] == "hooks" else "")
            groups[name, run["delay"], method, run["layout"]].append(run)
    rows = [["trainer", "hosts x ranks", "method", "D", "result", "training", "whole command"]]
    for (name, delay, method, layout), runs in sorted(groups.items()):
        values = [run["result"] for run in runs]
        result = f"{fmean(values):#.4g}"
        if len(runs) > 1:
            result += f" ({min(values):#.4g} to {max(values):#.4g})"
        label = {"ddp": "alone" if layout == "1x1" else "DDP", "lasgd": "**lasgd**"}
        label["run"] = "**lasgd run**"
        times = [f"{fmean(run[key] for run in runs):.0f} s" for key in ("training_s", "command_s")]
        rows.append([name, layout, label.get(method, method), str(delay or "-"), result, *times])
    return table(rows)


def speeds(results: Mapping[str, Result]) -> str:
    """Tabulates the speed of each run that has followed a reference with the same seed."""
    runs = results["ddp_trainers"]["figures"]["runs"].values()
    links = sorted((run for run in runs if run["part"] == "links"), key=lambda run: run["seed"])
    references = {(run["trainer"], run["seed"]): run for run in links if run["method"] == "ddp"}
    cells = defaultdict(lambda: defaultdict(list))
    for run in links:
        if run["delay"] and (reference := references.get((run["trainer"], run["seed"]))):
            speed = reference["training_s"] / run["training_s"]
            cells[run["trainer"]][run["delay"]].append(f"{100 * speed:.0f} %")
    rows = [[name, ", ".join(row[10]), ", ".join(row[100])] for name, row in sorted(cells.items())]
    return table([["trainer", "D = 10", "D = 100"], *rows])


def launcher_speeds(results: Mapping[str, Result]) -> str:
    """Tabulates the speed of `lasgd run` relative to torchrun."""
    rows = [["trainer, hosts x ranks", "median speed relative to torchrun", "range"]]
    for bar in results["ddp_trainers"]["bars"]:
        name, _, what = bar["what"].partition(": ")
        if what == "speed relative to torchrun":
            extremes = value_range([100 * speed for speed in bar["among"]], 0)
            rows.append([name, f"{100 * bar['value']:.0f} %", f"{extremes} %"])
    return table(rows)


def overhead(results: Mapping[str, Result]) -> str:
    """Tabulates the cost of the wrapper."""
    rows = [[bar["what"], format_value(bar["value"])] for bar in results["ddp_overhead"]["bars"]]
    return table([["what", "measured"], *rows])


def switching(results: Mapping[str, Result]) -> str:
    """Tabulates the checks of the choice between exact DDP and averaging."""
    rows = [["what", "measured", "bar"]]
    for bar in results["ddp_switching"]["bars"]:
        missed = ", missed" if bar["holds"] is False else ""
        rows.append([bar["what"], format_value(bar["value"]) + bar["unit"], bar["bar"] + missed])
    return table(rows)


def cases(results: Mapping[str, Result]) -> str:
    """Tabulates the range of the losses of each hard case over its seeds."""
    by_case: dict[str, list] = {}
    for name, run in results["ddp_cases"]["figures"]["runs"].items():
        by_case.setdefault(re.sub(r",SEED=\d+|\.py", "", name), []).append(run)
    rows = [["program", "seeds", "DDP", "`lasgd`", "steps that were averaged"]]
    for name, runs in sorted(by_case.items()):
        row = [f"`{name}`", str(len(runs))]
        for method in ("ddp", "lasgd"):
            losses = [run[method][0] for run in runs if run[method]]
            row.append(f"{min(losses):.3f} to {max(losses):.3f}" if losses else "stops")
        last_lines = " ".join(line for run in runs for line in run["messages"][0]).replace(",", "")
        steps = sum(map(int, re.findall(r"(\d+) steps took", last_lines)))
        averaged = sum(map(int, re.findall(r"(\d+) were averaged", last_lines)))
        rows.append([*row, f"{100 * averaged / max(1, steps):.0f} %"])
    return table(rows)


def launcher(results: Mapping[str, Result]) -> str:
    """Tabulates the checks of `lasgd run`."""
    bars = results["ddp_launcher"]["bars"] + results["windows_ddp"]["bars"]
    rows = [[bar["what"], format_value(bar["value"]) + bar["unit"]] for bar in bars]
    return table([["what", "measured"], *rows])


def selftest_output(results: Mapping[str, Result]) -> str:
    """Quotes the forecast that `lasgd selftest` has printed on the slow link."""
    report = results["ddp_selftest"]["figures"]["runs"]["10 Mbit/s"]["report"]
    (forecast,) = re.findall(r"The link all-reduces.*as DDP\.", report, re.DOTALL)
    return f"```text\n{forecast}\n```\n"


def devices(results: Mapping[str, Result]) -> str:
    """Tabulates the bars on GPUs, the backend and the self-test that have a number."""
    rows = [["what", "measured", "bar"]]
    for name in ("ddp_devices", "cycle_cost", "backend_rate", "ddp_selftest"):
        for bar in results[name]["bars"]:
            if not (bar["holds"] and bar["value"] is True):
                value = f"{format_value(bar['value'])}{bar['unit']}"
                rows.append([bar["what"], value if bar["holds"] else f"**{value}**", bar["bar"]])
    return table(rows)


def sharded(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency and the speed of FSDP2 and DeepSpeed programs."""
    bars = {bar["what"]: bar for bar in results["ddp_sharded"]["bars"]}

    def cell(bar: Mapping) -> str:
        low, high = bar.get("among") or (0, 0)
        value = f"{bar['value']:.2f}" if bar["holds"] else f"**{bar['value']:.2f}**"
        return value if low == high else f"{value} ({low:.2f} to {high:.2f})"

    rows = [["trainer, link", "statistical efficiency", "speed"]]
    for name in (what.removesuffix(": speed") for what in bars if what.endswith(": speed")):
        rows.append([name, cell(bars[f"{name}: efficiency"]), cell(bars[f"{name}: speed"])])
    runs = results["ddp_sharded"]["figures"]["runs"]
    own_s, hybrid_s, plain_s = (
        runs[f"trl, {name}"]["step_s"] for name in ("lasgd", "hybrid sharding", "plain")
    )
    return (
        f"{table(rows)}\n\nTRL's unedited script fine-tunes DistilGPT2 (82 M parameters) with FSDP2, "
        f"without padding. At D = 10, a step takes {own_s:.1f} s with `lasgd`\nand {hybrid_s:.0f} s "
        f"with exact hybrid sharding. The plain program takes {plain_s:.1f} s on an unlimited link. "
        f"The statistical efficiency is {cell(bars['trl: efficiency'])}."
    )
