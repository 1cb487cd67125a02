"""How many full-size photographs does one core make ready for training, in a second?

Photographs of 500 x 375 pixels are decoded, cropped at random, scaled to 224 x 224, flipped and normalised: by one
worker of `lasgd train`, and by the transforms that are usual with torchvision, in a DataLoader with one worker. Both
read the same files. torchvision needs an environment of its own, because it brings another PyTorch:

    python -m venv beside && beside/bin/pip install torch torchvision
    python benchmarks/images.py --torchvision beside/bin/python            about two minutes
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from PIL import Image

from lasgd.recipe.data.batches import open_data, training_batches
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

BATCH_SIZE = 64

THEIRS = """
import sys, time, torch
from torchvision import datasets, transforms as t

torch.set_num_threads(1)
steps = [t.RandomResizedCrop(224), t.RandomHorizontalFlip(), t.ToTensor()]
steps.append(t.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225]))
folder, batches, size = datasets.ImageFolder(sys.argv[1], t.Compose(steps)), int(sys.argv[2]), int(sys.argv[3])
loader = torch.utils.data.DataLoader(folder, batch_size=size, shuffle=True, num_workers=1, persistent_workers=True)
done, begin_s = -2, 0.0
while done < batches:
    for _ in loader:
        done += 1
        if done == 0:
            begin_s = time.monotonic()
        if done == batches:
            break
print(time.monotonic() - begin_s)
"""


def photograph(seed: int) -> Image.Image:
    """Random colours with coarse and fine structure, which compress like a photograph: to about 110 KB."""
    generator = np.random.default_rng(seed)
    pixels = np.zeros((375, 500, 3))
    for cell in (1, 2, 4, 8, 16, 32, 64, 128):
        small = generator.integers(0, 256, (375 // cell + 2, 500 // cell + 2, 3), dtype=np.uint8)
        pixels += np.asarray(Image.fromarray(small).resize((500, 375), Image.Resampling.BICUBIC), float) * cell**0.2
    least, most = pixels.min(), pixels.max()
    return Image.fromarray(((pixels - least) / (most - least) * 255).astype(np.uint8))


def write_photographs(folder: Path, count: int) -> float:
    """Writes train/ and val/ with two classes; returns the mean size of a file in KB."""
    sizes = []
    for split, n in (("train", count), ("val", 2)):
        for number in range(n):
            path = folder / split / f"class-{number % 2}" / f"{number}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            photograph(number).save(path, "JPEG", quality=95)
            sizes.append(path.stat().st_size / 1000)
    return statistics.mean(sizes)


def ours(folder: Path, batches: int) -> float:
    """Seconds for so many batches, from one worker."""
    found = training_batches(open_data(str(folder)), seed=0, rank=0, batch_size=BATCH_SIZE, position=0, workers=1)
    try:
        for _ in range(2):
            next(found).on("cpu")
        begin_s = time.monotonic()
        for _ in range(batches):
            next(found).on("cpu")
        return time.monotonic() - begin_s
    finally:
        found.close()


def theirs(python: str, folder: Path, batches: int) -> float:
    """The same by torchvision."""
    command = [python, "-c", THEIRS, str(folder / "train"), str(batches), str(BATCH_SIZE)]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
    return float(done.stdout)


def main() -> int:
    parser = arguments_for("images", __doc__)
    parser.add_argument("--torchvision", metavar="PYTHON", help="of an environment that has torchvision")
    arguments = parser.parse_args()
    count, batches, repeats = (40, 3, 1) if arguments.quick else (400, 40, 5)
    speeds: dict[str, list[float]] = {"lasgd": [], "torchvision": []}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        kilobytes = write_photographs(folder, count)
        for _ in range(repeats):
            speeds["lasgd"].append(batches * BATCH_SIZE / ours(folder, batches))
            if arguments.torchvision:
                speeds["torchvision"].append(batches * BATCH_SIZE / theirs(arguments.torchvision, folder, batches))
            print(
                "    images a second: " + ", ".join(f"{who} {s[-1]:.0f}" for who, s in speeds.items() if s), flush=True
            )
    report = Report("images", run_card({"KB": round(kilobytes), "batch_size": BATCH_SIZE, "workers": 1}, [0]))
    report.figures = {f"images a second, {who}": spread(found) for who, found in speeds.items() if found}
    ratios = [one / other for one, other in zip(speeds["lasgd"], speeds["torchvision"], strict=False)]
    ratio = statistics.median(ratios) if ratios else None
    report.add(Bar("images a second and core, over those of torchvision", ratio, at_least=1.5))
    return report.finish(where_to_store("images", arguments))


if __name__ == "__main__":
    sys.exit(main())
