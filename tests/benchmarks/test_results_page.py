"""Tests the rendering of stored results, the report format and the retention benchmark."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


def result(**changes):
    bars = [
        {
            "what": "speed",
            "value": 0.98123,
            "among": [0.97, 0.99],
            "unit": "",
            "bar": ">= 0.97",
            "holds": True,
        },
        {
            "what": "size",
            "value": 7.0,
            "among": None,
            "unit": " MB",
            "bar": "<= 5 MB",
            "holds": False,
        },
    ]
    card = {
        "command": "python benchmarks/x.py",
        "date": "2026-01-01",
        "seeds": [0, 1],
        "settings": {"quick": False, "device": "cuda"},
        "commit": None,
        "lasgd": "0.1.0",
        "torch": "2.13.0",
        "python": "3.11",
        "cpu": "some",
        "cpu_count": 2,
    }
    return {
        "benchmark": "x",
        "holds": False,
        "bars": bars,
        "figures": {},
        "notes": [],
        "card": card,
    } | changes


def rank_record(rank, steps, compute_s, waited_s=0.0, rounds=100):
    return {
        "rank": rank,
        "local_steps": steps,
        "samples": 16 * steps,
        "rounds": rounds,
        "compute_s": compute_s,
        "waited_s": waited_s,
        "staleness_steps": {"mean": 1.0, "max": 2.0},
        "bytes_sent": 0,
    }


def run_record(algorithm, ranks, wall_s=10.0, **changes):
    from lasgd.library.run_folder.records import RunRecord

    fields = {
        "status": "finished",
        "algorithm": algorithm,
        "condition": "fast",
        "settings": {},
        "environment": {},
        "world_size": len(ranks),
        "wall_s": wall_s,
        "ranks": ranks,
        "replicas_identical": algorithm == "lasgd",
    }
    return RunRecord.model_validate(fields | changes)


def test_the_pages_are_what_render_makes_of_the_stored_results():
    import render

    for path in render.PAGES:
        page = path.read_text(encoding="utf-8")
        assert render.render(page, render.read_results()) == page, "run python benchmarks/render.py"


def test_check_names_the_page_that_is_out_of_date_and_changes_nothing(
    tmp_path, monkeypatch, capsys
):
    import render

    assert render.main(["--check"]) == 0
    page = tmp_path / "results.md"
    page.write_text(
        "<!-- begin: throughput_retention -->\nstale\n<!-- end: throughput_retention -->\n",
        encoding="utf-8",
    )
    monkeypatch.setattr(render, "PAGES", (page,))
    monkeypatch.setattr(render, "FOLDER", tmp_path)
    assert render.main(["--check"]) == 1
    assert "results.md is out of date" in capsys.readouterr().out and "stale" in page.read_text(
        encoding="utf-8"
    )
    assert render.main([]) == 0 and render.main(["--check"]) == 0


def test_every_stored_result_is_shown_on_a_page():
    import render

    shown = {
        name
        for path in render.PAGES
        for _, name, _ in render._BLOCK.findall(path.read_text(encoding="utf-8"))
    }
    assert set(render.read_results()) <= shown


def test_the_index_has_a_line_for_every_command():
    index = (BENCHMARKS / "README.md").read_text(encoding="utf-8")
    helper_folders = {"shared", "peers", "decoders", "programs"}
    helper_folders |= {"padding", "public", "tiny_models"}
    paths = BENCHMARKS.rglob("*.py")
    scripts = [
        path for path in paths if not helper_folders & set(path.relative_to(BENCHMARKS).parts)
    ]
    assert all(f"]({path.relative_to(BENCHMARKS)})" in index for path in scripts)


def test_a_page_is_rendered_between_its_markers_only():
    import render

    page = "before\n<!-- begin: x -->\nstale text\n<!-- end: x -->\nafter\n"
    rendered = render.render(page, {"x": result()})
    assert rendered.startswith("before\n<!-- begin: x -->\n**1 of 2 bars missed.**")
    assert rendered.endswith("<!-- end: x -->\nafter\n") and "stale text" not in rendered
    assert "| speed | 0.9812 (0.97 to 0.99) | >= 0.97 | holds |" in rendered
    assert "| size | 7 MB | <= 5 MB | **missed** |" in rendered
    assert render.render(rendered, {"x": result()}) == rendered


def test_a_long_table_lists_every_bar_that_does_not_hold_and_no_other():
    import render

    page = "<!-- begin: x -->\n<!-- end: x -->\n"
    held, missed = result()["bars"]
    unknown = held | {"what": "time", "value": None, "among": None, "holds": None}
    many = [held] * (render.MAX_LISTED_BARS + 1)

    rendered = render.render(page, {"x": result(bars=[*many, missed, unknown])})
    assert "| size | 7 MB | <= 5 MB | **missed** |" in rendered
    assert "| time | - | >= 0.97 | not measured |" in rendered
    assert "speed" not in rendered

    rendered = render.render(page, {"x": result(bars=many)})
    assert f"All {len(many)} bars hold." in rendered and "|" not in rendered


def test_a_bar_holds_what_it_says():
    from shared.reporting import Bar

    assert Bar("a", 0.97, at_least=0.97).holds and not Bar("a", 0.96, at_least=0.97).holds
    assert Bar("a", 5, at_most=5, unit=" MB").text == "<= 5 MB" and not Bar("a", 6, at_most=5).holds
    assert Bar("a", math.nan, at_least=0.0).holds is False
    assert Bar("a", True).holds and Bar("a", False).holds is False and Bar("a", None).holds is None


def test_a_missed_bar_is_exit_code_1_and_the_last_line_is_the_json(capsys, tmp_path):
    import json

    from shared.reporting import Bar, Report

    report = Report("x", {})
    report.add(Bar("good", 1.0, at_least=0.5))
    assert report.finish(None) == 0
    report.add(Bar("bad", math.inf, at_most=0.5))
    out = tmp_path / "new" / "x.json"
    assert report.finish(out) == 1
    last = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert last["holds"] is False and last == json.loads(out.read_text())


def test_the_run_card_names_no_folder():
    from shared.reporting import _command

    command = _command(
        [
            "/home/me/benchmarks/overhead/retention.py",
            "--data",
            "/home/me/images/",
            "--out=/tmp/x.json",
            "--quick",
        ]
    )
    assert command == "python benchmarks/overhead/retention.py --data images --out=x.json --quick"


def test_pairs_of_runs_alternate_their_order():
    from overhead.retention import CELLS, plan

    first, second = plan(CELLS["c"], 2)
    assert [algorithm for algorithm, _ in first] == ["independent", "lasgd", "lasgd"]
    assert second == first[::-1]


def test_an_independent_straggler_takes_at_most_twice_the_wanted_time():
    from overhead.retention import CELLS, samples_for

    cell = CELLS["c"]
    share = samples_for(cell, "independent", cell.condition, 30.0) / cell.ranks / cell.batch_size
    assert share * 0.4 == pytest.approx(60.0, abs=0.5)
    assert samples_for(cell, "lasgd", cell.condition, 30.0) / cell.batch_size == pytest.approx(
        30 * 32.5, abs=1
    )


def test_a_rank_is_timed_while_it_steps():
    from overhead.retention import steps_per_s

    ranks = [rank_record(0, 100, 10.0), rank_record(1, 100, 40.0)]
    alone = run_record("independent", ranks, wall_s=10.0)
    assert (steps_per_s(alone, 0), steps_per_s(alone, 1)) == (10.0, 2.5)
    together = run_record("lasgd", [rank_record(0, 90, 9.0), rank_record(1, 25, 10.4)], wall_s=10.0)
    assert steps_per_s(together, 0) == 9.0, (
        "time that no step accounts for counts against the averaging"
    )
    assert steps_per_s(together, 1) == 25 / 10.4


def test_one_slow_rank_waiting_or_disturbed_pair_is_a_missed_bar():
    from overhead.retention import CELLS, evaluate

    cell = CELLS["a"]

    def bars(steps=100, waited_s=0.0, others=100):
        independent = run_record("independent", [rank_record(rank, 100, 10.0) for rank in range(4)])
        ranks = [
            rank_record(0, steps, 10.0, waited_s),
            *(rank_record(rank, others, 10.0) for rank in (1, 2, 3)),
        ]
        lasgd = run_record("lasgd", ranks, link_emulation="namespaces")
        runs = {("independent", cell.condition): independent, ("lasgd", cell.condition): lasgd}
        return [bar.what.rpartition(": ")[2] for bar in evaluate(cell, [runs])[1] if not bar.holds]

    assert bars() == []
    assert bars(steps=95) == ["retention of the slowest checked rank"]
    assert bars(waited_s=0.06) == ["waited_s / wall_s, worst rank and run"]
    assert bars(others=120) == ["retention, undisturbed"]


def test_every_stored_result_names_a_script_that_exists():
    from shared.reporting import read_results

    scripts = {result["card"]["command"].split()[1] for result in read_results().values()}
    assert {script for script in scripts if not (BENCHMARKS.parent / script).exists()} == set()
