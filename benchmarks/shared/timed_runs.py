"""Synthetic images and the padding tolerance for benchmarks that only measure time."""

from __future__ import annotations

from pathlib import Path

MAX_PADDING_OVERRUN = 0.02
"""The fraction of padded steps that may exceed their padded duration."""


def make_images(folder: Path, per_class: int = 64, classes: int = 10, size: int = 32) -> Path:
    """Writes random-noise JPEGs in ImageNet layout and returns `folder`."""
    import numpy as np
    from PIL import Image

    generator = np.random.default_rng(0)
    for split, count in (("train", per_class), ("val", 4)):
        for label in range(classes):
            class_folder = folder / split / f"class{label}"
            class_folder.mkdir(parents=True)
            for index in range(count):
                pixels = generator.integers(0, 256, (size, size, 3), dtype=np.uint8)
                Image.fromarray(pixels).save(class_folder / f"{index:04}.jpg", quality=90)
    return folder
