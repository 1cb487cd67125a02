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
    """Describes the README's figure with that figure's own numbers."""
    runs = results["imagenet"]["figures"]["runs"]

    def end(method: str) -> str:
        seconds, top1 = runs[f"{method} | 1"]["curve"][-1]
        return f"{top1:.1f} % in {seconds / 60:.1f} min"

    own, reference = (fmean(_imagenet_values(results, m, "top1")) for m in ("lasgd", "reference"))
    return paragraph(
        "timm's unedited ImageNet script trains a ResNet of **0.3 M parameters** on two emulated",
        f"hosts with a link of **{runs['lasgd | 1']['mbit']:.0f} Mbit/s**. An all-reduce takes ten",
        "steps, as it would for 100 M parameters on 1 Gbit/s with steps of 0.3 s. `lasgd` reaches",
        f"{end('lasgd')}, one machine {end('alone')}, and DDP {end('ddp')} (extrapolated). The",
        f"figure has our worst seed. Over three seeds, `lasgd` has {own:.1f} % and DDP",
        f"{reference:.1f} % ([details](docs/results/users.md#a-resnet-on-a-slow-link)).",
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


SHARDED_LABELS = {
    "fsdp": "FSDP2, a plain loop",
    "zero2": "DeepSpeed ZeRO-2",
    "zero3": "DeepSpeed ZeRO-3",
    "lightning": "Lightning, FSDP2",
    "transformers": "Trainer, `DistributedConfig`",
    "trainer-fsdp": "Trainer, FSDP2",
    "trainer-zero2": "Trainer, ZeRO-2",
}


def _bar_cell(bar: Mapping) -> str:
    """Formats a value with its range, in bold if it misses its bar."""
    low, high = bar["among"] or (0, 0)
    value = f"{bar['value']:.2f}" if bar["holds"] else f"**{bar['value']:.2f}**"
    return value if low == high else f"{value} ({low:.2f} to {high:.2f})"


def sharded(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency and the speed of FSDP2 and DeepSpeed programs."""
    bars = {bar["what"]: bar for bar in results["ddp_sharded"]["bars"]}
    rows = [["trainer", "condition", "statistical efficiency", "speed"]]
    for name in (what.removesuffix(": speed") for what in bars if what.endswith(": speed")):
        trainer, condition = name.split(", ")
        cells = [_bar_cell(bars[f"{name}: {what}"]) for what in ("efficiency", "speed")]
        rows.append([SHARDED_LABELS[trainer], condition, *cells])
    return table(rows)


def sharded_summary(results: Mapping[str, Result]) -> str:
    """Tabulates the means of the sharded trainers at D = 10, for the README."""
    bars = {bar["what"]: bar["value"] for bar in results["ddp_sharded"]["bars"]}
    runs = results["ddp_sharded"]["figures"]["runs"]
    rows = [["unedited trainer", "parameters", "speed", "statistical efficiency"]]
    speed = runs["trl, plain"]["step_s"] / runs["trl, lasgd"]["step_s"]
    rows.append(["TRL, FSDP2", "82 M", f"{speed:.2f}", f"{bars['trl: efficiency']:.2f}"])
    for trainer in ("trainer-fsdp", "trainer-zero2", "lightning", "zero3"):
        values = [bars[f"{trainer}, D = 10: {what}"] for what in ("speed", "efficiency")]
        rows.append([SHARDED_LABELS[trainer], "0.1 M, padded", *(f"{each:.2f}" for each in values)])
    return table(rows)


def sharded_checks(results: Mapping[str, Result]) -> str:
    """Describes the fine-tuning with TRL, and tabulates the cost of a rank and resumed runs."""
    result = results["ddp_sharded"]
    runs = result["figures"]["runs"]
    bars = {bar["what"]: bar for bar in result["bars"]}
    names = ("lasgd", "hybrid sharding", "plain")
    own_s, hybrid_s, plain_s = (runs[f"trl, {name}"]["step_s"] for name in names)
    text = paragraph(
        "TRL's unedited script fine-tunes DistilGPT2 (82 M parameters) with FSDP2 for 400 steps,",
        f"without padding and with one seed. At D = 10, a step takes {own_s:.1f} s with `lasgd`,",
        f"and {hybrid_s:.0f} s with exact hybrid sharding. The plain program takes {plain_s:.1f} s",
        "on an unlimited link. The statistical efficiency is",
        f"{_bar_cell(bars['trl: efficiency'])}.",
    )
    rows = [["what", "measured", "bar"]]
    rows += [[what, _bar_cell(bar), bar["bar"]] for what, bar in bars.items() if "<=" in bar["bar"]]
    return f"{text}\n{table(rows)}"
