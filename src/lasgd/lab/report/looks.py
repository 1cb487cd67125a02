"""The colours, lines and markers of the report's figures, and small SVG pictures for use inside the page.

The page has a light and a dark mode, and matplotlib draws with fixed colours only. So it draws with placeholders, which
are then replaced by CSS variables that the page defines for each mode. Entries differ in colour, line style and marker,
so that colour-blind readers can distinguish them too.
"""

from __future__ import annotations

import html
import io
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

LIGHT = ("#0b62a8", "#c4480a", "#0a7d5c", "#a23b80", "#2b8cc4", "#8a6d00", "#4a4a4a")
DARK = ("#5aa9f0", "#ff9152", "#35c69c", "#e88bc6", "#9fd8ff", "#e2c93c", "#d0d0d0")
"""Blue, vermilion, green, purple, sky, ochre and grey, after Okabe and Ito, for light and for dark backgrounds."""

_DASHES = ("", "5 2.5", "1.5 2")
_MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", ">", "p", "h", "*", "d", "8")
_HATCHES = ("", "////", "....")

INK, FAINT = "#010203", "#040506"
"""Placeholders for the colours of text and of grid lines."""


@dataclass(frozen=True)
class Look:
    """How an entry is drawn in all figures of the report."""

    index: int
    """The entry's place among all entries."""
    css: str
    """The colour in CSS."""
    dashes: str
    """The line style as SVG's stroke-dasharray; empty for a solid line."""
    # The same and more for matplotlib; the colour is a placeholder.
    colour: str
    line: Any
    marker: str
    hatch: str


def looks(labels: Sequence[str]) -> dict[str, Look]:
    """A look for each label, by its place in the list."""
    found = {}
    for index, label in enumerate(labels):
        style, colour = index // len(LIGHT) % len(_DASHES), index % len(LIGHT)
        dashes = _DASHES[style]
        line = (0, tuple(map(float, dashes.split()))) if dashes else "-"
        marker = _MARKERS[index % len(_MARKERS)]
        found[label] = Look(
            index,
            f"var(--c{colour})",
            dashes,
            colour=f"#0a0b{colour:02x}",
            line=line,
            marker=marker,
            hatch=_HATCHES[style],
        )
    return found


def css_variables(colours: Sequence[str]) -> str:
    """Definitions of the entries' colours as CSS variables."""
    return " ".join(f"--c{index}: {colour};" for index, colour in enumerate(colours))


def figure(width: float, height: float) -> tuple[Any, Any]:
    """A matplotlib figure in the report's style, and its axes."""
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context(_STYLE):
        made = Figure(figsize=(width, height), layout="constrained")
        return made, made.subplots()


def svg(made: Any, says: str) -> str:
    """The figure as inline SVG; screen readers read the description `says`."""
    import matplotlib

    paper, nothing = io.StringIO(), dict.fromkeys(("Date", "Creator", "Type", "Format"))
    with matplotlib.rc_context(_STYLE):
        made.savefig(paper, format="svg", transparent=True, metadata=nothing)
    return inlined(paper.getvalue(), says)


_STYLE: Any = {
    "svg.hashsalt": "lasgd",
    "svg.fonttype": "none",
    "font.size": 9,
    "axes.edgecolor": INK,
    "axes.labelcolor": INK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.linewidth": 0.6,
    "axes.grid": True,
    "axes.axisbelow": True,
    "xtick.color": INK,
    "ytick.color": INK,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "text.color": INK,
    "grid.color": FAINT,
    "grid.linewidth": 0.6,
    "hatch.linewidth": 0.8,
    "path.simplify": True,
}


def inlined(text: str, says: str) -> str:
    """Turns an SVG document of matplotlib into a small picture for use inside the page, with the page's colours."""
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>", "", text, flags=re.DOTALL)
    text = re.sub(r"<!--.*?-->", "", text, flags=re.DOTALL)
    used = set(re.findall(r'(?:url\(#|href="#)([^)"]+)', text))
    text = re.sub(r' id="([^"]+)"', lambda found: found[0] if found[1] in used else "", text)
    # A hundredth of a point is finer than any screen. Numbers between tags are text for the reader, and stay.
    text = re.sub(r"<[^>]*>", lambda tag: re.sub(r"(\d+\.\d\d)\d+", r"\1", tag[0]), text)
    text = re.sub(r"\s*\n\s*", "\n", text)
    text = re.sub(r"font: ([\d.]+)px [^;\"]*", r"font-size: \1px", text)
    text = text.replace(INK, "var(--ink)").replace(FAINT, "var(--faint)")
    text = re.sub(r"#0a0b(\d\d)", lambda found: f"var(--c{int(found[1], 16)})", text)
    head = re.match(r'<svg [^>]*(viewBox="[^"]*")[^>]*>', text)
    assert head is not None
    width = float(head[1].split()[2])
    # The declaration of the xlink namespace is left out: HTML5 knows the prefix without it.
    return (
        f'<svg class="chart" {head[1]} style="max-width: {1.5 * width:.0f}px" role="img" '
        f'aria-label="{html.escape(says)}">{text[head.end() :].strip()}'
    )
