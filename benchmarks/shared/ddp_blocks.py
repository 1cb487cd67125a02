"""The generated blocks on DDP, FSDP2 and DeepSpeed programs."""

import re
from collections import defaultdict
from collections.abc import Mapping

from ddp.public_trainers import TRAINERS
from ddp.trainers import FAR_ROUND_TRIP_S, compare
from shared.markdown import paragraph, table, value_range
from shared.reporting import Result

IMAGENET_LABELS = {
    "reference": "DDP on an unlimited link",
    "lasgd": "lasgd",
    "alone": "one machine",
    "powersgd:4": "DDP with PowerSGD",
    "fp16": "DDP with fp16 (extrapolated)",
    "ddp": "DDP (extrapolated)",
}


def imagenet_values(results: Mapping[str, Result], method: str, key: str) -> list[float]:
    """Returns a field, such as `top1`, for each seed of a method."""
    runs = results["imagenet"]["figures"]["runs"]
    return [run[key] for name, run in runs.items() if name.startswith(f"{method} |")]


def imagenet(results: Mapping[str, Result]) -> str:
    """Tabulates the accuracy and the duration of each seed of ddp/imagenet.py."""
    rows = [["method", "top-1, %", "whole command, s"]]
    for method, label in IMAGENET_LABELS.items():
        columns = [imagenet_values(results, method, key) for key in ("top1", "command_s")]
        rows.append([label, *(", ".join(f"{each:.1f}" for each in cell) for cell in columns)])
    return table(rows)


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
    if run["part"] == "far":
        return f"**lasgd run**, round trip {1000 * FAR_ROUND_TRIP_S:.0f} ms"
    return {"lasgd": "**lasgd**", "run": "**lasgd run**"}[run["method"]]


def trainers(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency and the speed of each method with each DDP trainer."""
    stored = results["ddp_trainers"]["figures"]["runs"]
    groups = defaultdict(list)
    for run in stored.values():
        if run["delay"] or run["part"] == "alone":
            groups[TRAINER_LABELS[run["trainer"]], run["delay"], _method_label(run)].append(run)
    rows = [["trainer", "parameters", "method", "D", "seeds", "statistical efficiency", "speed"]]
    for (name, delay, method), runs in sorted(groups.items()):
        efficiency, speeds = compare(runs, stored)
        cells = [str(delay or "-"), str(len(runs)), f"{efficiency:.2f}", value_range(speeds, 2)]
        size = f"{TRAINERS[runs[0]['trainer']].trained_bytes / 4e6:.1f} M"
        rows.append([name, size, method, *cells])
    return table(rows)


def measured(result: Result) -> dict[str, Mapping]:
    """Returns the values that a benchmark has derived from its runs, by their descriptions."""
    return {bar["what"]: bar for bar in result["bars"]}


LAUNCHER_CHECKS = {
    "capture": "a capture of the traffic shows one port, and nothing readable",
    "backend": "every collective gives the result of Gloo",
    "faults": "after a fault, the exit codes and messages are right, and no process remains",
    "ssh": "a run with `--hosts` ends properly, also after a fault",
}


def launcher(results: Mapping[str, Result]) -> str:
    """Tabulates the checks of `lasgd run`, and describes its run with Windows."""
    runs = results["ddp_launcher"]["figures"]["runs"]
    rows = [["check", "runs", "failed"]]
    for part, label in LAUNCHER_CHECKS.items():
        passed = [all(run["checks"].values()) for key, run in runs.items() if key.startswith(part)]
        rows.append([label, str(len(passed)), str(passed.count(False))])
    averaged, loss = (each["value"] for each in measured(results["windows_ddp"]).values())
    windows = paragraph(
        "With Windows' Python under Wine on one of two machines, a DDP program",
        f"{'is' if averaged else 'is not'} averaged with either system as the first machine. Its",
        f"validation loss is at most {loss:.2f} % above that of two Linux machines.",
    )
    return f"{table(rows)}\n{windows}"


def selftest_output(results: Mapping[str, Result]) -> str:
    """Quotes the forecast that `lasgd selftest` has printed on the slow link."""
    report = results["ddp_selftest"]["figures"]["runs"]["10 Mbit/s"]["report"]
    (forecast,) = re.findall(r"The link carries.*Forecast:[^\n]*", report, re.DOTALL)
    forecast = re.sub(r"(?m)^lasgd: .*\n+", "", forecast)
    return f"```text\n{forecast}\n```\n"


def forecast(results: Mapping[str, Result]) -> str:
    """Tabulates the forecasts of `lasgd selftest --link` beside the speeds of real trainers."""
    rows = [
        ["trainer", "round trip, ms", "padding, s", "collectives per step", "forecast", "measured"]
    ]
    for run in results["ddp_forecast"]["figures"]["runs"].values():
        settings = [f"{run[key]:g}" for key in ("round_trip_ms", "padding_s", "collectives")]
        extremes = f"({min(run['all']):.2f} to {max(run['all']):.2f})"
        speeds = f"{run['forecast']:.2f}", f"{run['measured']:.2f} {extremes}"
        rows.append([TRAINER_LABELS[run["trainer"]], *settings, *speeds])
    return table(rows)


def selftest_forecast(results: Mapping[str, Result]) -> str:
    """Tabulates the forecasts of `lasgd selftest` beside the speed-ups of a real trainer."""
    rows = [["link", "forecast", "measured speed-up", "duration of the self-test, s"]]
    for link, run in results["ddp_selftest"]["figures"]["runs"].items():
        if "forecast" in run:
            speed_ups = [f"{run[key]:.2f}" for key in ("forecast", "speed_up")]
            rows.append([link, *speed_ups, f"{run['duration_s']:.0f}"])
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


def _with_range(measurement: Mapping) -> str:
    """Formats a value, with the range of its seeds if there are several."""
    low, high = measurement["among"] or (0, 0)
    value = f"{measurement['value']:.2f}"
    return value if low == high else f"{value} ({low:.2f} to {high:.2f})"


def sharded(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency and the speed of FSDP2 and DeepSpeed programs."""
    values = measured(results["ddp_sharded"])
    rows = [["trainer", "condition", "statistical efficiency", "speed"]]
    for name in (what.removesuffix(": speed") for what in values if what.endswith(": speed")):
        trainer, condition = name.split(", ")
        cells = [_with_range(values[f"{name}: {what}"]) for what in ("efficiency", "speed")]
        rows.append([SHARDED_LABELS[trainer], condition, *cells])
    return table(rows)


def sharded_trl(results: Mapping[str, Result]) -> str:
    """Describes the fine-tuning with TRL and FSDP2."""
    result = results["ddp_sharded"]
    runs = result["figures"]["runs"]
    names = ("lasgd", "hybrid sharding", "plain")
    own_s, hybrid_s, plain_s = (runs[f"trl, {name}"]["step_s"] for name in names)
    return paragraph(
        "TRL's unedited script fine-tunes DistilGPT2 (82 M parameters) with FSDP2 for 400 steps,",
        f"without padding and with one seed. At D = 10, a step takes {own_s:.1f} s with `lasgd`,",
        f"and {hybrid_s:.0f} s with exact hybrid sharding. The plain program takes {plain_s:.1f} s",
        "on an unlimited link. The statistical efficiency is",
        f"{_with_range(measured(result)['trl: efficiency'])}.",
    )


def sharded_resumed(results: Mapping[str, Result]) -> str:
    """Tabulates the loss of resumed runs, relative to the worst uninterrupted seed."""
    runs = results["ddp_sharded"]["figures"]["runs"]
    rows = [["library", "with a shared folder", "with a folder on each host"]]
    for kind, label in (("fsdp", "FSDP2"), ("zero", "DeepSpeed ZeRO-3")):
        run = runs[f"resume, {kind}"]
        worst = max(run["uninterrupted"])
        excesses = [run[name] / worst - 1 for name in ("shared folder", "own folders")]
        rows.append([label, *(f"{100 * each:+.1f} %" for each in excesses)])
    return table(rows)
