"""Compares the loader of `lasgd train --preset imagenet` with torchvision's, on one core.

Both decode JPEGs of 512 x 384 pixels, which are mosaics of the small images in --data, and return
random 224-pixel crops as uint8. It needs torchvision, which `make .venv/vision` installs:

    PYTHONPATH=tests/cpu_torchvision:.venv/vision python benchmarks/overhead/image_loading.py ...
"""

from __future__ import annotations

import random
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np
import torch
from PIL import Image
from torchvision import datasets, transforms

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.recipe.data.batches import training_loader
from lasgd.recipe.settings import IMAGENET, TrainSettings
from lasgd.recipe.training import open_dataset
from shared.reporting import Bar, Report, make_parser, result_path, run_card

IMAGES = 192
BATCH = 64


def write_mosaics(data: Path, folder: Path) -> None:
    tiles = [np.asarray(Image.open(path).convert("RGB")) for path in sorted(data.glob("val/*/*"))]
    for index in range(IMAGES + 2):
        path = folder / ("train" if index < IMAGES else "val") / str(index % 2) / f"{index}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        rows = [np.hstack(random.sample(tiles, 8)) for _ in range(6)]
        Image.fromarray(np.vstack(rows)).save(path, quality=90)


def images_per_s(loader) -> float:
    begin_s = time.process_time()
    for _ in loader:
        pass
    return IMAGES / (time.process_time() - begin_s)


def main() -> int:
    parser = make_parser("image_loading", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="Tiny ImageNet")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    random.seed(arguments.seed)
    crop = [transforms.RandomResizedCrop(224), transforms.RandomHorizontalFlip()]
    with tempfile.TemporaryDirectory() as folder:
        write_mosaics(arguments.data, Path(folder))
        data = open_dataset(TrainSettings(data=folder, **IMAGENET))
        assert data.image_size == 224
        ours = training_loader(data, arguments.seed, BATCH, workers=0)
        transform = transforms.Compose([*crop, transforms.PILToTensor()])
        images = datasets.ImageFolder(Path(folder, "train"), transform)
        theirs = torch.utils.data.DataLoader(images, BATCH, shuffle=True)
        rates = [(images_per_s(ours), images_per_s(theirs)) for _ in range(5)]
    report = Report("image_loading", run_card({}, [arguments.seed]), {"images_per_s": rates})
    ratio = median(own / other for own, other in rates)
    report.add(Bar("images per CPU second, relative to torchvision", ratio, at_least=1))
    return report.finish(result_path("image_loading", arguments))


if __name__ == "__main__":
    sys.exit(main())
