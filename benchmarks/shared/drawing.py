"""The style of the documentation's figures: reproducible SVG files that are legible on light and
dark backgrounds.

Each figure stores a hash of its data in its metadata. Tests can thus detect a stale figure without
redrawing it, which would depend on the version of matplotlib.
"""

import hashlib
import json
from pathlib import Path
from typing import Any

from shared.reporting import FOLDER

IMAGES = FOLDER.parent / "docs" / "images"

GREY = "#777777"
BLUE, ORANGE, GREEN, PURPLE = "#4c78a8", "#e0862e", "#2f9e83", "#a667b8"
"""A color-blind-safe palette."""


def pyplot() -> Any:
    """Imports matplotlib lazily, applies the style and returns `pyplot`."""
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams.update(
        {
            "svg.hashsalt": "lasgd",  # makes element ids reproducible
            "axes.edgecolor": GREY,
            "axes.labelcolor": GREY,
            "axes.titlecolor": GREY,
            "axes.titlesize": 10,
            "axes.spines.top": False,
            "axes.spines.right": False,
            "xtick.color": GREY,
            "ytick.color": GREY,
            "text.color": GREY,
            "grid.color": GREY,
            "grid.alpha": 0.25,
            "grid.linewidth": 0.6,
            "lines.linewidth": 1.8,
            "lines.markersize": 4.5,
        }
    )
    from matplotlib import pyplot as plt

    return plt


def save(figure: Any, path: Path, data: Any) -> None:
    """Saves a figure as a transparent SVG file, with a hash of its data in the metadata."""
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(
        path, transparent=True, metadata={"Date": None, "Description": data_fingerprint(data)}
    )


def data_fingerprint(data: Any) -> str:
    """Returns the metadata string that identifies a figure drawn from `data`."""
    text = json.dumps(data, sort_keys=True, allow_nan=False)
    return f"drawn from figures with SHA-256 {hashlib.sha256(text.encode()).hexdigest()}"
