"""Compares the sample efficiency of `lasgd.attach` and DistributedDataParallel (DDP) on an
unmodified script.

    python benchmarks/accuracy/own_loop.py                 both optimizers, three seeds
    python benchmarks/accuracy/own_loop.py --quick         smoke test
    python benchmarks/accuracy/own_loop.py --optimizers adamw --late 10 --seeds 0
    python benchmarks/accuracy/own_loop.py --attach '{"wire": "int8"}' --out int8.json

The script is examples/gpt.py, a small character-level GPT. DDP trains its plain version with the
same world size, samples and hyperparameters. The metric is the loss on the whole test text.

`--late 10` makes an all-reduce of the whole model take ten local steps; 0 adds no delay. The result
of DDP does not depend on the delay, so it runs once per seed without one.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from accuracy.own_loop_rank import RankResult, RunConfig
from shared.reporting import Bar, Report, make_parser, result_path, run_card

MAX_LOSS_RATIO = {0: 1.005, 10: 1.02, 25: 1.03}
"""The allowed loss relative to DDP, by delay in local steps."""
LR = {"adamw": 4e-3, "sgd": 0.3}
"""The best learning rates for DDP, among 0.001 and 0.004 for AdamW, and 0.1, 0.3 and 1 for SGD."""
STEPS = 2000
"""Local steps of all ranks together."""
TIMEOUT_S = 900


@dataclass(frozen=True)
class Study:
    """The settings common to all runs of this benchmark."""

    ranks: int
    steps: int
    seeds: Sequence[int]
    attach: dict[str, Any]
    """Settings of `lasgd.attach` that are not the defaults."""

    def losses_with_ddp(self, optimizer: str) -> list[float]:
        """Returns the final loss of DDP for each seed.

        The steps are divided equally among the ranks.
        """
        run_config = RunConfig(
            optimizer, [f"--lr={LR[optimizer]}", f"--steps={self.steps // self.ranks}"], ddp=True
        )
        return [
            run_ranks(replace(run_config, seed=seed), self.ranks)[0].loss for seed in self.seeds
        ]

    def step_s(self, optimizer: str) -> float:
        """Measures the duration of a local step in a short run of all ranks."""
        results = run_ranks(RunConfig(optimizer, [f"--steps={50 * self.ranks}"]), self.ranks)
        return statistics.median(result.step_s for result in results)

    def record(self, optimizer: str, late: int, step_s: float) -> dict[str, Any]:
        """Trains with `lasgd` at a delay of `late` steps and returns the loss and staleness for
        each seed.
        """
        options = [f"--lr={LR[optimizer]}", f"--steps={self.steps}"]
        run_config = RunConfig(
            optimizer, options, round_s=late * step_s or None, attach=self.attach
        )
        results = [run_ranks(replace(run_config, seed=seed), self.ranks) for seed in self.seeds]
        return {
            "optimizer": optimizer,
            "late_steps": late,
            "seeds": self.seeds,
            "loss": [ranks[0].loss for ranks in results],
            "staleness_steps": [
                statistics.fmean(result.staleness_steps for result in ranks) for ranks in results
            ],
            "step_s": step_s,
        }


def run_ranks(run_config: RunConfig, ranks: int) -> list[RankResult]:
    """Runs all ranks with torchrun and returns their results.

    Raises SystemExit with their output on failure.
    """
    with tempfile.TemporaryDirectory(prefix="lasgd-own-loop-") as folder:
        (Path(folder) / "config.json").write_text(json.dumps(asdict(run_config)))
        torchrun = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            f"--nproc-per-node={ranks}",
        ]
        process = subprocess.run(
            [*torchrun, "-m", "accuracy.own_loop_rank", folder],
            cwd=Path(__file__).resolve().parents[1],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        if process.returncode:
            raise SystemExit(
                f"{run_config} ended with {process.returncode}:\n{process.stdout[-4000:]}"
            )
        return [
            RankResult(**json.loads((Path(folder) / f"{rank}.json").read_text()))
            for rank in range(ranks)
        ]


def bar(record: dict[str, Any], ddp_losses: Sequence[float]) -> Bar:
    """Returns the bar on the mean ratio of a run's loss to that of DDP with the same seed."""
    ratios = [loss / ddp_loss for loss, ddp_loss in zip(record["loss"], ddp_losses, strict=True)]
    late = record["late_steps"]
    what = f"{record['optimizer']}, averages {late} steps late: loss relative to DDP"
    return Bar(
        what,
        statistics.fmean(ratios),
        at_most=MAX_LOSS_RATIO[late],
        value_range=(min(ratios), max(ratios)),
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("own_loop", __doc__)
    parser.add_argument("--ranks", type=int, default=2, help="default %(default)s")
    parser.add_argument(
        "--optimizers", nargs="+", choices=LR, default=list(LR), help="default: all"
    )
    parser.add_argument(
        "--late",
        type=int,
        nargs="+",
        choices=MAX_LOSS_RATIO,
        default=list(MAX_LOSS_RATIO),
        help="default: all",
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="default: 0 1 2")
    parser.add_argument(
        "--steps", type=int, default=STEPS, help="of all ranks together; default %(default)s"
    )
    parser.add_argument(
        "--attach", type=json.loads, default={}, help="settings of lasgd.attach to try, as JSON"
    )
    arguments = parser.parse_args(argv)
    study = Study(
        arguments.ranks,
        60 if arguments.quick else arguments.steps,
        arguments.seeds[: 1 if arguments.quick else None],
        arguments.attach,
    )
    report = Report(
        "own_loop", run_card({"quick": arguments.quick, **asdict(study), "lr": LR}, study.seeds)
    )
    report.figures = {"ddp_loss": {}, "records": []}
    for optimizer in arguments.optimizers:
        ddp_losses = report.figures["ddp_loss"][optimizer] = study.losses_with_ddp(optimizer)
        step_s = study.step_s(optimizer)
        print(f"    {optimizer}, DDP: {ddp_losses}; a local step takes {step_s:.4f} s", flush=True)
        for late in arguments.late:
            record = study.record(optimizer, late, step_s)
            print(f"    {record}", flush=True)
            report.figures["records"].append(record)
            report.add(bar(record, ddp_losses))
    is_complete = (
        not arguments.attach
        and {*arguments.optimizers} == {*LR}
        and {*arguments.late} == {*MAX_LOSS_RATIO}
    )
    return report.finish(result_path("own_loop", arguments, is_complete))


if __name__ == "__main__":
    sys.exit(main())
