"""Checks the virtual times of converged.py against short runs of eight real ranks on shaped links.
Needs root.

    python benchmarks/accuracy/converged_real.py --data cifar10.tar.xz

Steps and links are ten times slower than in that study, so that two cores can carry all ranks.
`sync_sgd` is DistributedDataParallel, and `powersgd` is DistributedDataParallel with PyTorch's
hook.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from accuracy.converged import LINKS, STUDIES, make_condition, simulate
from lasgd.library.run_folder.records import read_metrics
from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card
from shared.synchronous_variants import MATRIX_RANK

TIME_SCALE = 10
SAMPLES = {"lasgd": 24_000, "ad_psgd": 24_000, "powersgd": 5_120, "sync_sgd": 2_560}
"""Budgets for two to three minutes of training."""


def train(entry: str, values: dict[str, Any]) -> list[dict[str, Any]]:
    """Trains real ranks, and returns the lines of their metrics.jsonl."""
    program = ["-m", "lasgd", "train", f"--algorithm={entry}", "--checkpoints=0"]
    if entry == "powersgd":
        program = [
            str(FOLDER / "peers" / "run.py"),
            "torch_powersgd",
            f"--matrix-rank={MATRIX_RANK}",
        ]
    condition = make_condition(LINKS["cifar10"], values["batch_size"], values["ranks"], TIME_SCALE)
    with tempfile.TemporaryDirectory() as folder:
        options = values | {"condition": condition, "out": folder, "start_timeout_s": 600}
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        subprocess.run([sys.executable, *program, *flags], check=True, timeout=1800)
        return read_metrics(Path(folder) / "metrics.jsonl")


def seconds_per_sample(curve: list[dict[str, Any]], clock: str) -> float:
    """Returns the pace between the first and the last snapshot, which excludes the hook's
    uncompressed steps.
    """
    first, last = curve[0], curve[-2]
    return (last[clock] - first[clock]) / (last["samples"] - first["samples"])


def main() -> int:
    parser = make_parser("converged_real", __doc__)
    parser.add_argument("--data", required=True)
    arguments = parser.parse_args()
    shared = {key: value for key, value in STUDIES["cifar10"].items() if key != "epochs"}
    shared |= {"lr": 0.4, "evaluations": 5, "workers": 0, "seed": arguments.seed}
    shared |= {"ranks": 2} if arguments.quick else {}
    report = Report(
        "converged_real", run_card(shared | {"quick": arguments.quick}, [arguments.seed])
    )
    for entry, samples in ({"lasgd": 2_000} if arguments.quick else SAMPLES).items():
        values = shared | {"data": arguments.data, "samples": samples}
        real = train(entry, values)
        virtual = simulate(LINKS["cifar10"], entry, values, TIME_SCALE)["curve"]
        report.figures[entry] = {"real": real, "virtual": virtual}
        ratio = seconds_per_sample(real, "wall_s") / seconds_per_sample(virtual, "virtual_s")
        # The comparison is fair if the simulation neither favors lasgd nor slows down a baseline.
        limit = {"at_most": 1.1} if entry == "lasgd" else {"at_least": 0.9}
        report.add(Bar(f"{entry}: real time per sample relative to virtual time", ratio, **limit))
        if samples >= SAMPLES["lasgd"]:
            real_top1, virtual_top1 = (100 * curve[-1]["top1"] for curve in (real, virtual))
            what = (
                f"{entry}: difference between real top-1 ({real_top1:.1f} %) and simulated "
                f"({virtual_top1:.1f} %)"
            )
            report.add(Bar(what, abs(real_top1 - virtual_top1), at_most=3, unit=" points"))
    return report.finish(result_path("converged_real", arguments))


if __name__ == "__main__":
    sys.exit(main())
