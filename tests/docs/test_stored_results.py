"""Tests that the documentation's tables and figures match the stored results."""

from __future__ import annotations

from statistics import median

import pytest

import figures
import render
from lasgd.lab.simulator.costs import MEASURED_CPU_COST, PLAIN
from shared.drawing import IMAGES, data_fingerprint
from shared.reporting import FOLDER, read_results

RESULTS = read_results()


def figure_data(name):
    figure = figures.FIGURES[name]
    return figure.select(RESULTS[figure.result]["figures"])


@pytest.mark.parametrize("name", sorted(path.stem for path in IMAGES.glob("*.svg")))
def test_a_figure_shows_the_stored_figures(name):
    shown = (IMAGES / f"{name}.svg").read_text(encoding="utf-8")
    assert data_fingerprint(figure_data(name)) in shown, "run python benchmarks/figures.py"


def test_the_tables_show_the_stored_results():
    for path in render.PAGES:
        page = path.read_text(encoding="utf-8")
        assert render.render(page, RESULTS) == page, "run python benchmarks/render.py"


def test_every_stored_result_names_a_script_that_exists():
    scripts = {result["card"]["command"].split()[1] for result in RESULTS.values()}
    assert {script for script in scripts if not (FOLDER.parent / script).exists()} == set()


@pytest.mark.parametrize("case", ["fp32", "int8", "sparse", "small model"])
def test_the_simulator_charges_the_stored_cpu_time(case):
    run = RESULTS["host_cost"]["figures"]["runs"][f"Gloo, {case}"]
    round_s = MEASURED_CPU_COST.seconds(run["wire"], run["elements"] // run["fragments"])
    plain_s = MEASURED_CPU_COST.seconds(PLAIN, run["elements"])
    # Repeated measurements differ by this much.
    assert run["fragments"] * round_s == pytest.approx(median(run["cycle_s"]), rel=0.25)
    assert plain_s == pytest.approx(median(run["all_reduce_s"]), rel=0.25)
