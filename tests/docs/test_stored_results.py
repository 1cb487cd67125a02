"""Tests that the stored results are current, and that the documentation shows them."""

from __future__ import annotations

import ast
import functools

import pytest

import figures
import render
from shared.drawing import IMAGES, data_fingerprint
from shared.reporting import FOLDER, commits, git, read_results

RESULTS = read_results()
SOURCE = FOLDER.parent / "src" / "lasgd"
UPDATE_RULE = [
    *sorted(SOURCE.glob("core/update_rule/*.py")),
    SOURCE / "averaging/lasgd.py",
    SOURCE / "averaging/compression/codec_implementations.py",
    SOURCE / "averaging/compression/controller.py",
    SOURCE / "averaging/model/fragment_state.py",
]
"""The modules that decide what is learned: the rule, the algorithm, and their arithmetic."""


def code_of(source):
    """Returns the syntax tree of a module as text, without its documentation and its imports."""

    class Stripper(ast.NodeTransformer):
        def visit(self, node):
            is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            if is_docstring or isinstance(node, ast.Import | ast.ImportFrom):
                return None
            return self.generic_visit(node)

    return ast.dump(Stripper().visit(ast.parse(source)))


@functools.cache
def changes_of_the_rule_since(commit):
    """Returns the names of the modules of the update rule that had other code at `commit`."""
    changed = []
    for path in UPDATE_RULE:
        earlier = git("show", f"{commit}:../{path.relative_to(FOLDER.parent).as_posix()}")
        if earlier is None or code_of(earlier) != code_of(path.read_text(encoding="utf-8")):
            changed.append(path.name)
    return changed


@functools.cache
def has_history():
    """Returns False for an archive, a shallow clone, or a copy in a repository of its own."""
    if git("rev-parse", "--is-shallow-repository") != "false":
        return False
    return int(git("rev-list", "--count", "HEAD", "--", "results") or 0) > 1


def test_only_a_change_of_code_counts_as_a_change_of_the_rule():
    code = code_of("DRIFT = 0.5")
    assert code_of('import math\nDRIFT = 0.5  # a comment\n"""A docstring."""') == code
    assert code_of("DRIFT = 0.25") != code


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_comes_from_a_tree_without_changes(name):
    assert [commit for commit in commits(RESULTS[name]) if not commit.isalnum()] == []
    assert "None" not in commits(RESULTS[name])


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_has_the_current_update_rule(name):
    if not has_history():
        pytest.skip("needs a clone with the whole history")
    for commit in commits(RESULTS[name]):
        remedy = f"delete {name}.json, and measure it again or remove its tables"
        assert changes_of_the_rule_since(commit) == [], f"changed since {commit}: {remedy}"


def test_a_page_shows_the_missed_bars_of_the_results_that_it_cites():
    for path in set(render.PAGES) - {FOLDER / "README.md"}:  # which counts them for each result
        page = path.read_text(encoding="utf-8")
        if any(map(render.find_missed_bars, render.find_cited(page, RESULTS).values())):
            summary = "missed_bars" if path.parent.name == "results" else "missed_count"
            assert f"<!-- begin: {summary} -->" in page, path.name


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


def test_the_readme_has_the_figures_of_the_table_of_ddp_trainers():
    def rows(block):
        return [line.strip("| ").split(" | ") for line in render.BLOCKS[block](RESULTS).split("\n")]

    summary = {row[0]: row[2:] for row in rows("trainers_summary")}
    at_ten = [row for row in rows("ddp_trainers") if row[1:3] == ["**lasgd**", "10"]]
    assert at_ten
    for trainer, *_, efficiency, speed in at_ten:
        assert summary[f"{trainer}, DDP"][1] == efficiency
        speeds = [float(each) for each in speed.split(" to ")]
        assert min(speeds) <= float(summary[f"{trainer}, DDP"][0]) <= max(speeds)


def test_every_stored_result_names_a_script_that_exists():
    scripts = {result["card"]["command"].split()[1] for result in RESULTS.values()}
    assert {script for script in scripts if not (FOLDER.parent / script).exists()} == set()
