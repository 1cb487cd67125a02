"""The README's figure: what four ranks, one of them slow, do at the same time over a slow link.

Runs `lasgd train` under `link=20mbit+step=100ms+straggler=last:4x`, stores a few seconds of its timeline with the run
card in benchmarks/results/timeline.json, and draws docs/images/timeline.svg from that file.

    python benchmarks/timeline.py              measure and draw, about half a minute
"""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.run_folder.records import read_run
from shared.drawing import BLUE, IMAGES, ORANGE, pyplot, save
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store

CONDITION = "link=20mbit+step=100ms+straggler=last:4x"
RANKS, SECONDS, BEGIN_S = 4, 3.0, 5.0
SAMPLES = 6400
FIGURE = IMAGES / "timeline.svg"


def measure(folder: Path, seed: int) -> tuple[dict, Path]:
    """One real run; returns what the figure needs of it."""
    out = folder / "run"
    command = [sys.executable, "-m", "lasgd", "train", "--model=cnn4", f"--ranks={RANKS}", f"--samples={SAMPLES}"]
    command += [f"--condition={CONDITION}", f"--seed={seed}", "--batch-size=16", "--evaluations=0", "--checkpoints=0"]
    subprocess.run([*command, f"--out={out}"], check=True, timeout=300, stdout=subprocess.DEVNULL)
    return read_run(out).model_dump(mode="json"), out


def intervals(out: Path) -> list[list]:
    """[rank, kind, begin_s, end_s] within the figure's window."""
    events = json.loads(gzip.decompress((out / "timeline.json.gz").read_bytes()))["traceEvents"]
    found = []
    for event in events:
        if event["ph"] == "X":
            begin_s = event["ts"] / 1e6 - BEGIN_S
            end_s = begin_s + event["dur"] / 1e6
            if end_s > 0 and begin_s < SECONDS:
                found.append([event["pid"], event["name"], round(begin_s, 4), round(end_s, 4)])
    return sorted(found)


def draw(result: Mapping[str, Any]) -> None:
    """A row for each rank: its local steps, and the rounds that run meanwhile."""
    figure, axes = pyplot().subplots(figsize=(8, 3.0), layout="constrained")
    height = 0.36
    for rank, kind, begin_s, end_s in result["figures"]["intervals"]:
        first, last = max(0.0, begin_s), min(SECONDS, end_s)
        top = kind == "compute"
        if kind in ("compute", "round"):
            axes.broken_barh(
                [(first, max(0.0, last - first))],
                (-rank + (0.02 if top else -height - 0.02), height),
                facecolor=BLUE if top else ORANGE,
                edgecolor="white",
                linewidth=0.8,
            )
    axes.set_yticks([-rank for rank in range(RANKS)], [f"rank {rank}" for rank in range(RANKS)])
    axes.set_xlim(0, SECONDS)
    axes.set_xlabel("seconds")
    axes.spines[:].set_visible(False)
    axes.tick_params(axis="y", length=0)
    axes.text(0, 1.04, "local steps", color=BLUE, transform=axes.transAxes, weight="bold")
    axes.text(
        0.17, 1.04, "rounds: one fragment of the vector on the wire", color=ORANGE,
        transform=axes.transAxes, weight="bold",
    )  # fmt: skip
    save(figure, FIGURE, result["figures"]["intervals"])


def main() -> int:
    """Measures, stores and draws; returns the exit code."""
    parser = arguments_for("timeline", __doc__)
    arguments = parser.parse_args()
    store = where_to_store("timeline", arguments)
    settings = {"condition": CONDITION, "ranks": RANKS, "model": "cnn4", "samples": SAMPLES, "window_s": SECONDS}
    report = Report("timeline", run_card(settings, [arguments.seed]))
    with tempfile.TemporaryDirectory(prefix="lasgd-timeline-") as name:
        run, out = measure(Path(name), arguments.seed)
        report.figures = {
            "link_emulation": run["link_emulation"],
            "fragments": run["fragments"],
            "steps": [rank["local_steps"] for rank in run["ranks"]],
            "waited_share": max(rank["waited_s"] for rank in run["ranks"]) / run["wall_s"],
            "intervals": intervals(out),
        }
    report.add(Bar("waited_s / wall_s, worst rank", report.figures["waited_share"], at_most=0.005))
    report.add(Bar("replicas identical at the end", run["replicas_identical"]))
    code = report.finish(store)
    if store is not None and not arguments.quick:
        draw(report.as_json())
    return code


if __name__ == "__main__":
    sys.exit(main())
