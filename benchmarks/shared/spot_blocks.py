"""The generated blocks on jobs whose machines come and go."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from census.runs import efficiency
from shared.markdown import paragraph, table
from shared.reporting import Result
from shared.stored_runs import Runs

TRAINER_LABELS = {
    "ddp": "Trainer, DDP",
    "fsdp": "Trainer, FSDP2",
    "zero2": "Trainer, ZeRO-2",
    "lightning": "Lightning",
}


def spot(results: Mapping[str, Result]) -> str:
    """Describes all parts of ddp/spot.py."""
    runs = results["ddp_spot"]["figures"]["runs"]
    parts = _trainers, _schedules, _restarts, _speed, _sizes
    return "\n".join(part(runs) for part in parts)


def resizing(results: Mapping[str, Result]) -> str:
    """Describes ddp/resizing.py."""
    rows = [
        [
            "run",
            "starts at the steps",
            "samples seen once",
            "batches and schedule",
            "statistical efficiency",
        ]
    ]
    for name, run in sorted(results["ddp_resizing"]["figures"]["runs"].items()):
        is_same = run["has_same_batches"] and run["has_same_schedule"]
        rows.append(
            [
                name,
                ", ".join(step for step, _ in run["starts"]),
                f"{run['seen_once']:,} of {run['samples']:,}",
                "the same" if is_same else "different",
                f"{efficiency([run['loss']], [run['whole']], [run['half']]):.2f}",
            ]
        )
    return table(rows)


def folder_histories(results: Mapping[str, Result]) -> str:
    """Describes resilience/folder_histories.py."""
    runs = results["folder_histories"]["figures"]["runs"].values()
    blocks = [run for run in runs if "histories" in run]
    events = sum((Counter(run["events"]) for run in blocks), Counter())
    violations = sum(len(run["violations"]) for run in blocks)
    detected = [run["first_seed"] is not None for run in runs if "first_seed" in run]
    return paragraph(
        f"Of {sum(run['histories'] for run in blocks):,} histories with {events['kill']:,} kills",
        f"and {events['power loss']:,} power losses, {violations or 'none'} lost a file, went back",
        "at a start or mixed two checkpoints.",
        f"The same test detects {sum(detected)} of {len(detected)} planted faults.",
    )


def _trainers(runs: Runs) -> str:
    rows = [["program", "resumed from the steps", "statistical efficiency"]]
    for name, label in TRAINER_LABELS.items():
        run = runs[f"{name}, seed 0"]
        steps = ", ".join(step for step, _ in run["starts"][1:])
        rows.append(
            [label, steps, f"{efficiency([run['loss']], [run['whole']], [run['half']]):.2f}"]
        )
    return table(rows)


def _schedules(runs: Runs) -> str:
    schedules = {name: run for name, run in runs.items() if name.startswith("schedule")}
    with_ddp = sum("light" not in name for name in schedules)
    violations = sum("violation" in run for run in schedules.values())
    lost = [each["lost_steps"] for run in schedules.values() for each in run.get("events", ())]
    return paragraph(
        f"{len(schedules)} seeded schedules have {len(lost)} such faults, also during a save, a",
        "transfer or a restart. Their program checks every checkpoint that it loads.",
        f"It trains with DDP in {with_ddp} of them, and only takes its steps in the others.",
        f"In {violations or 'none'}, a checkpoint was damaged, a file was lost or the job hung.",
        f"After {sum(map(bool, lost))} faults, the job resumed from an earlier checkpoint than its",
        f"latest, by at most {max(lost)} steps. It saves every 60 steps, which take about 2 s.",
    )


def _restarts(runs: Runs) -> str:
    rows = [["from the fault to the program's first line, s", "`lasgd run`", "torchrun"]]
    for fault in ("a killed rank", "a lost machine"):
        own, other = (runs[f"{name} after {fault}"] for name in ("restart", "torchrun"))
        rows.append([fault, f"{own['restart_s']:.1f}", f"{other['restart_s']:.1f}"])
    method = paragraph(
        "Ours is the median of three restarts, and torchrun's is one, with a shared folder. The",
        "lost machine's connections are closed. One that falls silent costs `--timeout` too.",
    )
    return f"{table(rows)}\n{method}"


def _speed(runs: Runs) -> str:
    speed, link, files = (
        100 * runs["speed"][key] for key in ("speed", "link_during", "files_during")
    )
    return paragraph(
        f"While a checkpoint travels at D = 10, training keeps {speed:.0f} % of its speed.",
        f"The link is then {link:.0f} % busy, and the files get {files:.0f} % of it.",
        "The launcher's costs for a large folder are these, on an unlimited link:",
    )


def _sizes(runs: Runs) -> str:
    titles = "first start, s", "restart, s", "peak memory, MB", "read for two checkpoints, MB"
    rows = [["unchanged files in the folder", *titles]]
    for name in ("20 MB", "2 GB", "20,000 files"):
        keys = "first_start_s", "restart_s", "peak_mb", "read_mb"
        rows.append([name, *(f"{runs[name][key]:.1f}" for key in keys)])
    return table(rows)
