"""How much sooner have sixteen ranks behind links of 20 Mbit/s the final accuracy of synchronous SGD?

`lasgd simulate` trains `cnn4` on CIFAR-10, with the learning rate that is best for synchronous SGD. What that learns
does not depend on the links, so its accuracy is the one that `learning.py many` has stored. Only its time is simulated.

    python benchmarks/sooner.py --data cifar10.tar.xz        five minutes
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

from lasgd.lab.simulator.recipe_run import run_simulation
from lasgd.recipe.settings import SimulationSettings
from lasgd.run_folder.records import read_run
from learning import Study
from shared.learning_trials import MANY, restored
from shared.reporting import Bar, Report, arguments_for, read_results, run_card, where_to_store


def simulated(settings: dict[str, Any]) -> tuple[float, float | None]:
    """Virtual seconds of a run, and its final top-1 in per cent if it has gradients."""
    with tempfile.TemporaryDirectory() as folder:
        run_simulation(SimulationSettings.model_validate(settings), Path(folder))
        run = read_run(Path(folder))
    return run.virtual_s, run.final and 100 * run.final.top1


def main() -> int:
    parser = arguments_for("sooner", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10, folder or archive")
    arguments = parser.parse_args()
    study = Study(restored(read_results()["learning"]["figures"]["trials"]))
    target = max(study.top1(MANY, "synchronous").values())
    settings = {
        "model": MANY.model,
        "ranks": MANY.ranks,
        "batch_size": MANY.batch_size,
        "samples": 2000 if arguments.quick else MANY.samples,
        "condition": "link=20mbit+step=100ms",
        "lr": study.best(MANY, "synchronous"),
    }
    report = Report("sooner", run_card(settings, [arguments.seed]))
    settings |= {"data": str(arguments.data), "seed": arguments.seed, "evaluations": 1, "checkpoints": 0}
    theirs_s, _ = simulated(settings | {"algorithm": "sync_sgd", "no_gradients": True})
    ours_s, top1 = simulated(settings)
    report.figures = {"sync_sgd": {"seconds": theirs_s, "top1": target}, "lasgd": {"seconds": ours_s, "top1": top1}}
    report.add(
        Bar("top-1 of `lasgd`, against the best seed of synchronous SGD", top1 or 0.0, at_least=target, unit=" %")
    )
    report.add(Bar("how much sooner it ends", theirs_s / ours_s, at_least=5, unit=" times"))
    return report.finish(where_to_store("sooner", arguments))


if __name__ == "__main__":
    sys.exit(main())
