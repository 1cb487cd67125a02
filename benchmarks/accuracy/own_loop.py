"""Does an untouched script learn as much from a sample with `lasgd.attach` as with DistributedDataParallel?

    python benchmarks/accuracy/own_loop.py                          both optimizers, three seeds
    python benchmarks/accuracy/own_loop.py --quick                  does it work?
    python benchmarks/accuracy/own_loop.py --optimizers adamw --late 10 --seeds 0
    python benchmarks/accuracy/own_loop.py --attach '{"wire": "int8"}' --out int8.json

The script is examples/gpt.py, a small GPT that reads characters. DistributedDataParallel (DDP) trains its plain twin,
with as many ranks and samples and the same hyperparameters. Both are judged by their loss on the whole test text.

`--late 10` makes an all-reduce of the whole model take as long as ten local steps; 0 leaves it as fast as it is. What
DDP learns does not depend on that, so it runs once for each seed, without a delay.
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

from shared.own_loop_rank import Answer, Asked
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store

AT_MOST = {0: 1.005, 10: 1.02, 25: 1.03}
"""The loss over that of DDP, by how many local steps late averages are."""
LR = {"adamw": 4e-3, "sgd": 0.3}
"""With which DDP learns best, of 0.001 and 0.004 for AdamW, and of 0.1, 0.3 and 1 for SGD."""
STEPS = 2000
"""Local steps of all ranks together."""
LIMIT_S = 900


@dataclass(frozen=True)
class Study:
    """What all runs have in common."""

    ranks: int
    steps: int
    seeds: Sequence[int]
    attach: dict[str, Any]
    """Settings of `lasgd.attach` that are not the defaults."""

    def losses_with_ddp(self, optimizer: str) -> list[float]:
        """By seed. Each rank takes its share of the steps."""
        asked = Asked(optimizer, [f"--lr={LR[optimizer]}", f"--steps={self.steps // self.ranks}"], ddp=True)
        return [answers(replace(asked, seed=seed), self.ranks)[0].loss for seed in self.seeds]

    def step_s(self, optimizer: str) -> float:
        """Seconds of a local step while all ranks train, from a short run."""
        found = answers(Asked(optimizer, [f"--steps={50 * self.ranks}"]), self.ranks)
        return statistics.median(answer.step_s for answer in found)

    def record(self, optimizer: str, late: int, step_s: float) -> dict[str, Any]:
        """What `lasgd` comes to with each seed. Its ranks share out the steps among themselves."""
        options = [f"--lr={LR[optimizer]}", f"--steps={self.steps}"]
        asked = Asked(optimizer, options, round_s=late * step_s or None, attach=self.attach)
        found = [answers(replace(asked, seed=seed), self.ranks) for seed in self.seeds]
        return {
            "optimizer": optimizer,
            "late_steps": late,
            "seeds": self.seeds,
            "loss": [ranks[0].loss for ranks in found],
            "staleness_steps": [statistics.fmean(answer.staleness_steps for answer in ranks) for ranks in found],
            "step_s": step_s,
        }


def answers(asked: Asked, ranks: int) -> list[Answer]:
    """What the ranks of one run say. Raises SystemExit with their output if one fails."""
    with tempfile.TemporaryDirectory(prefix="lasgd-own-loop-") as folder:
        (Path(folder) / "asked.json").write_text(json.dumps(asdict(asked)))
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
        ended = subprocess.run(
            [*torchrun, "-m", "shared.own_loop_rank", folder],
            cwd=Path(__file__).resolve().parents[1],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LIMIT_S,
        )
        if ended.returncode:
            raise SystemExit(f"{asked} ended with {ended.returncode}:\n{ended.stdout[-4000:]}")
        return [Answer(**json.loads((Path(folder) / f"{rank}.json").read_text())) for rank in range(ranks)]


def bar(record: dict[str, Any], ddp_losses: Sequence[float]) -> Bar:
    """Mean and range over the seeds, each against DDP with the same seed."""
    ratios = [ours / theirs for ours, theirs in zip(record["loss"], ddp_losses, strict=True)]
    late = record["late_steps"]
    what = f"{record['optimizer']}, averages {late} steps late: loss over that of DDP"
    return Bar(what, statistics.fmean(ratios), at_most=AT_MOST[late], among=(min(ratios), max(ratios)))


def main(argv: Sequence[str] | None = None) -> int:
    """Trains, judges, stores; returns the exit code."""
    parser = arguments_for("own_loop", __doc__)
    parser.add_argument("--ranks", type=int, default=2, help="default %(default)s")
    parser.add_argument("--optimizers", nargs="+", choices=LR, default=list(LR), help="default: all")
    parser.add_argument("--late", type=int, nargs="+", choices=AT_MOST, default=list(AT_MOST), help="default: all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="default: 0 1 2")
    parser.add_argument("--steps", type=int, default=STEPS, help="of all ranks together; default %(default)s")
    parser.add_argument("--attach", type=json.loads, default={}, help="settings of lasgd.attach to try, as JSON")
    given = parser.parse_args(argv)
    study = Study(
        given.ranks, 60 if given.quick else given.steps, given.seeds[: 1 if given.quick else None], given.attach
    )
    report = Report("own_loop", run_card({"quick": given.quick, **asdict(study), "lr": LR}, study.seeds))
    report.figures = {"ddp_loss": {}, "records": []}
    for optimizer in given.optimizers:
        theirs = report.figures["ddp_loss"][optimizer] = study.losses_with_ddp(optimizer)
        step_s = study.step_s(optimizer)
        print(f"    {optimizer}, DDP: {theirs}; a local step takes {step_s:.4f} s", flush=True)
        for late in given.late:
            record = study.record(optimizer, late, step_s)
            print(f"    {record}", flush=True)
            report.figures["records"].append(record)
            report.add(bar(record, theirs))
    is_complete = not given.attach and {*given.optimizers} == {*LR} and {*given.late} == {*AT_MOST}
    return report.finish(where_to_store("own_loop", given, is_complete))


if __name__ == "__main__":
    sys.exit(main())
