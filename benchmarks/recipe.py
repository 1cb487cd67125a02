"""Is the recipe of `--preset imagenet` as good as the default one, on small photographs?

All train the same small network on two ranks, with as many samples and a learning rate of 0.1. The preset brings its
loss, its weight decay, its schedule and its crops. A third recipe is the default one with these crops. The network, the
size of the pictures and the batches are those that two cores can do, and bfloat16 is left out, which these are slow at.
Accuracy is measured with 1,000 pictures, and the same run repeated ends up to three points apart, so each recipe has
several seeds.

    python benchmarks/recipe.py --data tiny-imagenet-20.tar.xz         three seeds, 25 minutes
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from lasgd.run_folder.records import read_run
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

SMALL = ("--model", "cnn4", "--norm", "batch", "--image-size", "32", "--ranks", "2", "--batch-size", "32")
SMALL += ("--workers", "1", "--evaluations", "0", "--checkpoints", "0")
DEFAULT, WITH_CROPS, PRESET = "default", "default, with the preset's crops", "--preset imagenet"
RECIPES = {
    DEFAULT: (),
    PRESET: ("--preset", "imagenet", "--precision", "fp32"),
    WITH_CROPS: ("--augmentation", "crop"),
}
SEEDS = 3


def top1(data: Path, recipe: str, samples: int, seed: int) -> float:
    """Top-1 accuracy of the final average, in percent."""
    with tempfile.TemporaryDirectory() as folder:
        options = ("--data", str(data), "--samples", str(samples), "--seed", str(seed))
        command = [sys.executable, "-m", "lasgd", "train", *RECIPES[recipe], *SMALL, *options, "--out", f"{folder}/run"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        final = read_run(Path(folder, "run")).final
    assert final is not None and final.top1 is not None
    print(f"    {recipe}, seed {seed}: {final.top1:.1%}", flush=True)
    return 100 * final.top1


def main() -> int:
    parser = arguments_for("recipe", __doc__)
    parser.add_argument(
        "--data", type=Path, required=True, help="photographs of 64 x 64 pixels, a folder or an archive"
    )
    parser.add_argument("--samples", type=int, default=150_000)
    arguments = parser.parse_args()
    samples, count = (2_000, 1) if arguments.quick else (arguments.samples, SEEDS)
    seeds = [arguments.seed + n for n in range(count)]
    found: dict[str, list[float]] = {recipe: [] for recipe in RECIPES}
    for seed in seeds:
        for recipe, values in found.items():
            values.append(top1(arguments.data, recipe, samples, seed))
    card = {"data": arguments.data.name, "samples": samples, "options": " ".join(SMALL)}
    report = Report("recipe", run_card(card, seeds))
    report.figures = {f"top-1, {recipe}": spread(values) for recipe, values in found.items()}
    for other, what in ((DEFAULT, "the default recipe"), (WITH_CROPS, "the default recipe with the same crops")):
        lost = statistics.mean(found[other]) - statistics.mean(found[PRESET])
        report.add(Bar(f"top-1 lost against {what}", lost, at_most=0.0, unit=" points"))
    return report.finish(where_to_store("recipe", arguments))


if __name__ == "__main__":
    sys.exit(main())
