"""Draws small datasets of rectangles, ellipses and triangles on noise, in Ultralytics' layouts."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

NAMES, SIZE = ("rectangle", "ellipse", "triangle"), 64


def draw(generator):
    """Returns an image, the class of its shape, and the center and size of that as fractions of the
    image.
    """
    image = Image.fromarray(generator.integers(0, 100, (SIZE, SIZE, 3), dtype=np.uint8))
    label, (width, height) = (
        int(generator.integers(len(NAMES))),
        generator.integers(24, 48, 2).tolist(),
    )
    left, top = int(generator.integers(SIZE - width)), int(generator.integers(SIZE - height))
    right = left + width
    bottom = top + height
    color = tuple(generator.integers(140, 256, 3).tolist())
    canvas = ImageDraw.Draw(image)
    if NAMES[label] == "triangle":
        canvas.polygon([(left, bottom), (right, bottom), (left + width // 2, top)], color)
    else:
        getattr(canvas, NAMES[label])((left, top, right, bottom), color)
    return (
        image,
        label,
        [value / SIZE for value in (left + width / 2, top + height / 2, width, height)],
    )


def write_datasets(folder: Path, samples: int) -> None:
    """Writes `folder/classify`, and `folder/detect.yaml` with its images."""
    generator = np.random.default_rng(0)
    for split, count in (("train", samples), ("val", samples // 4)):
        for index in range(count):
            image, label, box = draw(generator)
            classified = folder / "classify" / split / NAMES[label] / f"{index}.png"
            detected = folder / "detect" / "images" / split / f"{index}.png"
            boxes = folder / "detect" / "labels" / split / f"{index}.txt"
            for path in (classified, detected, boxes):
                path.parent.mkdir(parents=True, exist_ok=True)
            image.save(classified)
            image.save(detected)
            boxes.write_text(" ".join(map(str, [label, *box])))
    description = (
        f"path: {folder / 'detect'}\ntrain: images/train\nval: images/val\nnames: {list(NAMES)}\n"
    )
    (folder / "detect.yaml").write_text(description)
