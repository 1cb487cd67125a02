"""The tables on DistributedDataParallel programs in the results for users."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean

from ddp.public_trainers import TRAINERS
from ddp.trainers import compare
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
        f"figure has one seed. Over three seeds, `lasgd` has {own:.1f} % and DDP",
        f"{reference:.1f} % ([details](docs/results/users.md#a-resnet-on-a-slow-link)).",
    )


TRAINER_LABELS = {
    "timm": "timm",
    "trl": "TRL",
    "trl-lora": "TRL, LoRA",
    "lightning": "Lightning",
    "diffusers": "diffusers",
}


def _method_label(run: Mapping) -> str:
    if run["part"] == "alone":
        return "one machine"
    if run["part"] == "hooks":
        return f"{run['method']}, lr {run['lr']:g}"
    return {"lasgd": "**lasgd**", "run": "**lasgd run**"}[run["method"]]


def trainers(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency and the speed of each method with each DDP trainer."""
    stored = results["ddp_trainers"]["figures"]["runs"]
    groups = defaultdict(list)
    for run in stored.values():
        if run["delay"] or run["part"] == "alone":
            groups[TRAINER_LABELS[run["trainer"]], run["delay"], _method_label(run)].append(run)
    rows = [["trainer", "method", "D", "seeds", "statistical efficiency", "speed"]]
    for (name, delay, method), runs in sorted(groups.items()):
        efficiency, speeds = compare(runs, stored)
        cells = [str(delay or "-"), str(len(runs)), f"{efficiency:.2f}", value_range(speeds, 2)]
        rows.append([name, method, *cells])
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


def trainers_summary(results: Mapping[str, Result]) -> str:
    """Tabulates the public trainers at D = 10, for the README."""

    def cell(result: str, what: str) -> str:
        (bar,) = (bar for bar in results[result]["bars"] if bar["what"] == what)
        return f"{bar['value']:.2f}"

    def cells(result: str, name: str) -> list[str]:
        return [cell(result, f"{name}, D = 10: {what}") for what in ("speed", "efficiency")]

    rows = [["unedited trainer", "trained parameters", "speed", "statistical efficiency"]]
    for name, label in TRAINER_LABELS.items():
        size = f"{TRAINERS[name].trained_bytes / 4e6:.1f} M"
        rows.append([f"{label}, DDP", size, *cells("ddp_trainers", name)])
    runs = results["ddp_sharded"]["figures"]["runs"]
    speed = runs["trl, plain"]["step_s"] / runs["trl, lasgd"]["step_s"]
    rows.append(["TRL, FSDP2", "82 M", f"{speed:.2f}", cell("ddp_sharded", "trl: efficiency")])
    for name in ("trainer-fsdp", "trainer-zero2"):
        rows.append([SHARDED_LABELS[name], "0.1 M, padded steps", *cells("ddp_sharded", name)])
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
