"""How a run looks in terminals of all sizes."""

from __future__ import annotations

import io
from dataclasses import replace

import pytest
from rich.console import Console
from test_display import HALF

from lasgd.recipe.display.progress_view import ProgressView, render_curve


def ranks(n: int) -> dict:
    return {
        "rank": list(range(n)),
        "state": ["training"] * (n - 1) + ["recovering"],
        "local_steps": [1_234_567] * n,
        "steps_per_s": [1234.5] * (n - 1) + [None],
        "samples": [1_234_567_890] * n,
        "staleness_steps": [12.3] * n,
        "waited_s": [0.5] * n,
        "loss": [0.1234] * n,
    }


def drawn(n: int, width: int, height: int) -> list[str]:
    paper = Console(
        file=io.StringIO(), force_terminal=True, width=width, height=height, color_system=None
    )
    losses = tuple((100 * at, 2.0 / (1 + at)) for at in range(50))
    paper.print(ProgressView("a run", replace(HALF, ranks=ranks(n), losses=losses)))
    return paper.file.getvalue().splitlines()  # type: ignore[attr-defined]


@pytest.mark.parametrize("n", [2, 16, 1000])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (120, 50)])
def test_a_run_fits_the_terminal(n, width, height):
    lines = drawn(n, width, height)
    assert max(map(len, lines)) <= width and len(lines) <= height
    assert "recovering" in "\n".join(lines), "the last rank is always shown"
    assert ("more ranks" in lines[-1]) == (n > 16 or (n == 16 and height == 24))


def test_a_curve_falls_from_the_upper_left_to_the_lower_right():
    lines = [
        line.plain for line in render_curve([(at, 8.0 - at) for at in range(8)], width=14, height=2)
    ]
    assert lines == ["    8 █▆▄▂    ", "    1 ████▇▅▃▁"]


def test_a_curve_is_as_wide_as_the_terminal_however_many_points_it_has():
    for n in (2, 30, 3000):
        assert {
            len(line.plain)
            for line in render_curve([(at, at % 7) for at in range(n)], width=80, height=4)
        } == {80}


def test_a_terminal_without_block_characters_gets_a_curve_too():
    assert all(
        line.plain.isascii()
        for line in render_curve([(0, 1.0), (1, 2.0)], width=20, height=3, ascii_only=True)
    )


@pytest.mark.parametrize("width", [80, 120])
def test_links_and_lost_ranks_are_shown_in_full(width):
    links = {
        "route": [None, "relay"],
        "bytes_per_s": [None, 125_000.0],
        "round_trip_s": [None, 2.1034],
    }
    table = ranks(2) | links | {"state": ["training", "stalled"], "stalled_s": [0.0, 75.0]}
    lost = [{"rank": rank, "round": 1000 + rank, "samples": 64_000} for rank in range(2, 8)]
    paper = Console(
        file=io.StringIO(),
        force_terminal=True,
        width=width,
        height=24,
        color_system=None,
        legacy_windows=False,  # which would take one column away
    )
    paper.print(ProgressView("a run", replace(HALF, ranks=table, world_size=2, lost=lost)))
    text = " ".join(paper.file.getvalue().split())  # type: ignore[attr-defined]
    assert "0.1234 relay 1.00 2103.4 ms no step for 0:01:15" in text and "…" not in text
    assert "ranks 2 (6 lost)" in text and text.endswith(
        "7 lost in round 1,007, after 64,000 samples"
    )
