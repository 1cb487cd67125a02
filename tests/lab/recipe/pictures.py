"""A small dataset of pictures, and helpers that run the commands which train and use a classifier
in this process.
"""

import json
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from lasgd.commands.app import main
from lasgd.records.folder.run_info import read_run

CLASSES = ("blue", "green", "red")
SIZES = [(61, 44), (45, 70), (50, 50), (83, 47), (47, 58)]


def picture(name: str, seed: int) -> Image.Image:
    """Returns smooth noise with a tint of the color `name`."""
    noise = np.random.default_rng(seed).integers(0, 200, (5, 6, 3), dtype=np.uint8)
    noise[:, :, 2 - CLASSES.index(name)] += 40
    return Image.fromarray(noise).resize(SIZES[seed % len(SIZES)], Image.Resampling.BICUBIC)


def make_dataset(root: Path) -> Path:
    for split, seeds in (("train", range(8)), ("val", range(100, 110))):
        for label, name in enumerate(CLASSES):
            (root / split / name).mkdir(parents=True)
            for seed in seeds:
                picture(name, seed + 1000 * label).save(
                    root / split / name / f"{seed}.jpg", quality=95
                )
    return root


def train(out: Path, data: Path | str, *options: str) -> Path:
    budget = (
        "--ranks",
        "2",
        "--samples",
        "48",
        "--batch-size",
        "4",
        "--evaluations",
        "2",
        "--workers",
        "0",
    )
    assert main(["simulate", "--data", str(data), "--out", str(out), *budget, *options]) == 0
    return out


def run_json(capsys, *arguments: object, code: int = 0):
    capsys.readouterr()
    assert main([*map(str, arguments), "--json"]) == code
    return json.loads(capsys.readouterr().out)


def refused(capsys, *arguments: object) -> str:
    capsys.readouterr()
    assert main(list(map(str, arguments))) == 2
    return capsys.readouterr().err


def assert_reproduces_run(run: Path, data: Path, logits_of, classes) -> None:
    """Asserts that `logits_of(image)`, of shape (1, 3), has the top-1 and the loss that run.json
    reports.
    """
    assert tuple(classes) == CLASSES
    paths = sorted(data.glob("val/*/*"))
    labels = torch.tensor([CLASSES.index(path.parent.name) for path in paths])
    with torch.no_grad():
        logits = torch.cat([logits_of(Image.open(path).convert("RGB")) for path in paths])
    final = read_run(run).final
    assert round(final.top1 * len(paths)) == (logits.argmax(1) == labels).sum()
    # Libraries round resized pixels differently, by one level of 255.
    assert abs(final.loss - torch.nn.functional.cross_entropy(logits, labels)) < 1e-3 * max(
        1, final.loss
    )
