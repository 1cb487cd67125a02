"""The generated tables on peers, the phases of a program, the age of means, and collectives."""

from collections.abc import Mapping

from ddp import peers, phases
from shared.markdown import table
from shared.reporting import Result

TASK_LABELS = {"transformer": "transformer", "resnet": "ResNet"}
COMMON_SETTINGS = ("batch_size", "steps", "seed")


def peer_times(results: Mapping[str, Result]) -> str:
    """Tabulates the time in which each method reaches DDP's loss."""
    runs = results[peers.NAME]["figures"]["runs"]
    rows = [["task", "D", "method", "settings", "step, ms", "efficiency", "time to DDP's loss, s"]]
    for task, label in TASK_LABELS.items():
        for method, name in (("ddp", "DDP on an unlimited link"), ("alone", "one machine")):
            step_s = peers.find_estimate(runs, task, method, 0).step_s
            times = f"{1e3 * step_s:.0f}", "1", f"{peers.STEPS * step_s:.1f}"
            rows.append([label, "-", name, "", *times])
        for delay in peers.MIN_SPEEDUPS:
            for method, name in {"lasgd": "**lasgd**", **peers.PEERS}.items():
                found = peers.find_estimate(runs, task, method, delay)
                settings = peers.find_results(runs, task, method, delay)[0]["settings"]
                tuned = [f"{key} {settings[key]:g}" for key in settings.keys() - COMMON_SETTINGS]
                times = [f"{1e3 * found.step_s:.0f}", f"{found.efficiency:.2f}"]
                times.append(f"{found.time_s:.1f}")
                rows.append([label, str(delay), name, ", ".join(sorted(tuned)), *times])
    return table(rows)


def phase_times(results: Mapping[str, Result]) -> str:
    """Tabulates the seconds of each phase, with its limit."""
    return phases.tabulate(results[phases.NAME]["figures"]["runs"])


def ages(results: Mapping[str, Result]) -> str:
    """Tabulates the age of a mean and its parts."""
    columns = {
        "age": "age",
        "copy_to_snapshot": "until the round begins",
        "round": "the round",
        "mean_to_merge": "until the next step boundary",
    }
    rows = [["averages", *columns.values()]]
    for name, run in results["ddp_ages"]["figures"]["runs"].items():
        rows.append([name, *(f"{run[key]:.2f}" for key in columns)])
    return table(rows)


def collectives(results: Mapping[str, Result]) -> str:
    """Tabulates the round trips of each kind of small collective."""
    runs = results["ddp_collectives"]["figures"]["runs"]
    kinds = [kind for kind in runs["2 hosts"] if kind != "commit"]
    rows = [["collective", *runs]]
    rows += [[f"`{kind}`", *(f"{run[kind]:.2f}" for run in runs.values())] for kind in kinds]
    return table(rows)
