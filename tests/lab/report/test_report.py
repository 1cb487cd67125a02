"""The tables, summary and charts of comparison reports, built from synthetic folders."""

from __future__ import annotations

import gzip
import math
import re
import xml.etree.ElementTree as ElementTree
from collections.abc import Mapping
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from compare_folders import plan, write_comparison
from lasgd.lab.compare.plan import ComparisonPlan, PlannedRun
from lasgd.lab.report import summary, tables
from lasgd.lab.report.charts import LIGHT_COLOURS, assign_styles, inline_svg
from lasgd.lab.report.comparison_data import ComparisonData, mean_min_max
from lasgd.lab.report.document import ReportTable
from lasgd.lab.report.timeline_chart import COLUMNS, build_rows, column_coverage, plot_timeline
from lasgd.lab.report.writer import build_comparison_report, write_report
from lasgd.library.common.errors import ConfigurationError

pytestmark = pytest.mark.slow


def folder(out: Path, comparison: ComparisonPlan, **of_label: Mapping[str, Any]) -> Path:
    """A comparison in which every run is there, each as its entry says."""
    runs = {
        cell: {**of_label.get("all", {}), **of_label.get(cell.entry.label.partition(":")[0], {})}
        for condition in comparison.conditions
        for seed in comparison.seeds
        for cell in comparison.runs(seed, condition)
    }
    write_comparison(out, comparison, runs)
    return out


def load_data(
    out: Path, comparison: ComparisonPlan, **of_label: Mapping[str, Any]
) -> ComparisonData:
    return ComparisonData([folder(out, comparison, **of_label)])


def html(data: ComparisonData) -> str:
    return build_comparison_report(data).to_html()


def cells(table: ReportTable, label: str) -> dict[str, str]:
    """The row of one entry, by column."""
    [row] = [row for row in table.rows if row["algorithm"] == label]
    return dict(row)


# Tables and words


def test_the_fastest_comes_first_with_its_ratio_to_the_reference(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b", reference="b", target=0.7), a={"wall_s": 10.0}, b={"wall_s": 42.0}
    )
    table = tables.time_to_target_table(report_data, "fast")
    assert [row["algorithm"] for row in table.rows] == ["a", "b"]
    assert cells(table, "a")["time to target"] == "7.50 s"
    assert cells(table, "a")["speedup over b"] == "4.20 x"
    assert cells(table, "b")["speedup over b"] == "1"
    assert (
        summary.describe_ranking(report_data, "fast")
        == "a reached the target first, after 7.50 s; 4.20 x faster than b (31.5 s)."
    )


def test_an_entry_that_never_reaches_the_target_comes_last_and_has_no_ratio(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b", reference="b", target=0.75), a={"top1": (0.1, 0.2), "wall_s": 1.0}
    )
    table = tables.time_to_target_table(report_data, "fast")
    assert [row["algorithm"] for row in table.rows] == ["b", "a"]
    assert (cells(table, "a")["time to target"], cells(table, "a")["speedup over b"]) == (
        "not reached",
        "-",
    )
    assert (
        summary.describe_ranking(report_data, "fast")
        == "b reached the target first, after 8.75 s; never reached by a."
    )


def test_the_mean_is_over_the_seeds_that_reached_it_and_the_table_reports_how_many(tmp_path):
    comparison = plan("a,b", reference="b", target=0.7, seeds=(0, 1))
    runs = {cell: {"wall_s": 10.0} for seed in (0, 1) for cell in comparison.runs(seed, "fast")}
    runs[PlannedRun(comparison.entries[0], "fast", 1)] = {"top1": (0.1, 0.2), "wall_s": 10.0}
    write_comparison(tmp_path, comparison, runs)
    report_data = ComparisonData([tmp_path])
    row = cells(tables.time_to_target_table(report_data, "fast"), "a")
    assert (row["time to target"], row["seeds that reached it"]) == ("7.50 s", "1 of 2")
    assert row["speedup over b"] == "1.00 x (1 of 2 seeds)"
    assert "with some seeds only: a (1 of 2 seeds)" in summary.describe_ranking(report_data, "fast")


def test_there_is_no_ratio_to_a_reference_that_never_got_there(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b", reference="b", target=0.7), b={"top1": (0.1, 0.2)}
    )
    assert cells(tables.time_to_target_table(report_data, "fast"), "a")["speedup over b"] == "-"
    assert (
        summary.describe_ranking(report_data, "fast")
        == "a reached the target first, after 7.50 s; never reached by b."
    )


def test_the_spread_over_seeds_is_shown(tmp_path):
    comparison = plan("a", reference="a", target=0.7, seeds=(0, 1))
    runs = {
        cell: {"wall_s": 10.0 * (1 + cell.seed)}
        for seed in (0, 1)
        for cell in comparison.runs(seed, "fast")
    }
    write_comparison(tmp_path, comparison, runs)
    row = cells(tables.time_to_target_table(ComparisonData([tmp_path]), "fast"), "a")
    assert row["time to target"] == "11.2 s (7.50 s to 15.0 s)"


def test_near_equals_are_a_tie(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b,c", reference="c", target=0.7), b={"wall_s": 10.3}, c={"wall_s": 20.0}
    )
    assert (
        "a reached the target first, after 7.50 s, and b within 5 % of that time"
        in summary.describe_ranking(report_data, "fast")
    )


def test_without_a_target_the_report_reports_why(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b", reference="b"), b={"status": "failed", "error": "broke"}
    )
    assert (
        summary.describe_ranking(report_data, "fast")
        == "there is no target, because no run of b has finished."
    )
    html(report_data)


def test_a_failed_run_is_a_warning_with_its_reason_and_in_the_table_of_runs(tmp_path):
    report_data = load_data(
        tmp_path, plan("a,b"), a={"status": "failed", "error": "rank 1 | killed"}
    )
    assert "a, fast, seed 0: failed: rank 1 | killed" in summary.find_warnings(report_data)
    table = tables.runs_table(report_data)
    assert table.rows[0]["status"] == "failed: rank 1 | killed" and table.highlighted == [0]
    assert "rank 1 \\| killed" in table.to_markdown()


@pytest.mark.parametrize(
    ("how", "said"),
    [
        (
            {"padding_overrun": 0.034},
            "a, fast: in 1 of 1 run up to 3.4 % of the steps took longer than",
        ),
        ({"replicas_identical": False}, "a, fast: in 1 of 1 run the replicas differ at the end."),
        (
            {"health": [{"rank": 0, "round": 3}]},
            "a, fast: in 1 case a rank held NaN or Inf or diverged",
        ),
    ],
)
def test_a_problem_with_a_run_is_reported(tmp_path, how, said):
    report_data = load_data(tmp_path, plan("a,b"), a=how)
    assert any(warning.startswith(said) for warning in summary.find_warnings(report_data)), (
        summary.find_warnings(report_data)
    )


def test_an_overrun_within_the_limit_is_not_worth_a_warning(tmp_path):
    report_data = load_data(tmp_path, plan("a,b", seeds=(0, 1)), a={"padding_overrun": 0.019})
    assert summary.find_warnings(report_data) == []


def test_independent_replicas_may_differ(tmp_path):
    report_data = load_data(
        tmp_path, plan("independent,b", seeds=(0, 1)), independent={"replicas_identical": False}
    )
    assert summary.find_warnings(report_data) == []


def test_a_rate_at_the_edge_of_the_grid_is_a_warning(tmp_path):
    comparison = plan("a", lr_grid=(0.1, 0.2), reference="a")
    write_comparison(
        tmp_path,
        comparison,
        {cell: {"loss": cell.lr or 1.0} for cell in comparison.tuning_runs("fast")},
    )
    write_comparison(tmp_path, comparison.with_chosen_lr("fast", "a", 0.1), {})
    report_data = ComparisonData([tmp_path])
    assert any(
        "at the edge of the grid (0.1 in fast)" in warning
        for warning in summary.find_warnings(report_data)
    )
    assert cells(tables.lr_grid_table(report_data), "a")["lr 0.1"] == "[0.100]"
    assert "[0.100]" in write_report([tmp_path], tmp_path)[1].read_text()


def test_fewer_seeds_than_asked_are_a_warning(tmp_path):
    comparison = plan("a", seeds=(0, 1, 2), reference="a")
    runs = {PlannedRun(comparison.entries[0], "fast", seed): {} for seed in (0, 1)}
    write_comparison(tmp_path, comparison, runs)
    report_data = summary.find_warnings(ComparisonData([tmp_path]))
    assert "1 run of 3 not started: the same command continues with them." in report_data
    assert "a, fast: 2 of 3 seeds have finished, and means are over these." in report_data


def test_one_seed_only_is_reported(tmp_path):
    assert "only one seed" in summary.find_warnings(load_data(tmp_path, plan("a")))[-1]


def test_retention_and_waiting_are_in_the_table(tmp_path):
    row = cells(
        tables.throughput_table(
            load_data(tmp_path, plan("a"), a={"wall_s": 20.0, "waited_s": 5.0})
        ),
        "a",
    )
    assert (row["retention"], row["waited per rank"], row["fraction of time"]) == (
        "50.0 %",
        "5.00 s",
        "25.0 %",
    )


def test_bytes_are_per_rank_and_per_thousand_samples_of_all(tmp_path):
    row = cells(tables.traffic_table(load_data(tmp_path, plan("a"))), "a")
    assert (row["sent by a rank"], row["sent by all, per 1,000 samples"]) == ("4.0 MB", "8.0 MB")


def test_spread_passes_over_what_is_not_there():
    assert mean_min_max([None, 1.0, 3.0]) == (2.0, 1.0, 3.0)
    assert mean_min_max([None]) is None


# Several folders


def test_runs_of_the_same_name_are_distinguished_by_folder(tmp_path):
    one = folder(tmp_path / "one", plan("a,b"), a={"wall_s": 10.0})
    two = folder(tmp_path / "two", plan("a,c", reference="a"), a={"wall_s": 20.0})
    report_data = ComparisonData([one, two])
    assert list(report_data.entries) == ["a", "b", "a [two]", "c"]
    assert [run.path.parents[3].name for run in report_data.planned_runs("fast", "a [two]")] == [
        "two"
    ]


def test_entries_of_other_conditions_keep_their_name(tmp_path):
    one = folder(tmp_path / "one", plan("a,b"))
    two = folder(tmp_path / "two", plan("a,b", conditions=("slow",)))
    assert list(ComparisonData([one, two]).entries) == ["a", "b"]


def test_all_folders_are_held_to_the_same_target(tmp_path):
    one = folder(tmp_path / "one", plan("a", target=0.7))
    two = folder(tmp_path / "two", plan("b", target=0.5))
    report_data = ComparisonData([one, two])
    assert [run.stats["seconds_to_target"] for run in report_data.runs] == [7.5, 7.5]


# The page


class Page(HTMLParser):
    """What a browser would fetch, and whether every element is closed."""

    VOID = frozenset({"meta", "br", "link", "img", "input", "hr"})

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.fetched: list[str] = []
        self.ids: set[str] = set()
        self.links: set[str] = set()
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        known = dict(attrs)
        if tag in ("script", "link", "img", "iframe", "object", "image"):
            self.fetched.append(tag)
        self.fetched += [value for name, value in attrs if name == "src" and value]
        if known.get("id"):
            self.ids.add(known["id"] or "")
        href = known.get("href") or known.get("xlink:href")
        if href:
            self.links.add(href)
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag not in self.VOID:
            self.open.pop()

    def handle_endtag(self, tag: str) -> None:
        assert self.open and self.open.pop() == tag, tag


FULL: dict[str, Any] = {
    "timeline": True,
    "consensus": True,
    "histogram": {"1": 3, "2": 1},
    "waited_s": 2.0,
}


@pytest.fixture(scope="module")
def full(tmp_path_factory) -> str:
    comparison = plan(
        "a,b,c:steps-per-round=5", conditions=("fast", "slow"), seeds=(0, 1), reference="b"
    )
    return html(load_data(tmp_path_factory.mktemp("full"), comparison, all=FULL))


def test_the_page_needs_nothing_but_itself(full):
    page = Page(full)
    assert page.fetched == []
    assert all(link.startswith("#") for link in page.links)
    assert {link[1:] for link in page.links} <= page.ids
    assert "@import" not in full and "@font-face" not in full
    assert not re.search(r"url\((?!#)", full)


def test_every_element_of_the_page_is_closed(full):
    assert Page(full).open == []


def test_the_page_shows_all_that_runs_have_measured(full):
    for heading in (
        "Staleness and consensus distance",
        "Ten seconds from the middle of a run",
        "All runs",
    ):
        assert heading in full
    charts = re.findall(r'<svg class="chart"[^>]*aria-label="([^"]*)"', full)
    assert sum("Top-1 against" in description for description in charts) == 4
    assert (
        sum("Histogram" in description for description in charts)
        == sum("Consensus" in description for description in charts)
        == 2
    )
    assert any("retention" in description for description in charts) and any(
        "waited" in description for description in charts
    )
    assert len(re.findall('<svg class="timeline"', full)) == 6


def test_points_are_rounded_and_what_is_written_is_not():
    drawn = (
        '<svg viewBox="0 0 1 1"><path d="M 1.23456 2.98765"/><text x="3.14159">0.0001</text></svg>'
    )
    small = inline_svg(drawn, "says")
    assert 'd="M 1.23 2.98"' in small and 'x="3.14"' in small
    assert ">0.0001<" in small


def test_charts_take_their_colours_from_the_page(full):
    for picture in re.findall(r"<svg class=\"chart\".*?</svg>", full, re.DOTALL):
        assert not re.search(r"#[0-9a-f]{6}\b(?!\")", re.sub(r'(url\(|href=")#\w+', "", picture)), (
            picture[:200]
        )
        assert "var(--text)" in picture
    assert "prefers-color-scheme: dark" in full
    used = set(re.findall(r"var\((--[\w-]+)\)", full))
    dark = full[full.index("prefers-color-scheme") :].split("}")[0]
    assert used <= {name for name in re.findall(r"(--[\w-]+):", dark)}


def test_charts_are_well_formed(full):
    pictures = re.findall(r"<svg class=\"(?:chart|timeline)\".*?</svg>", full, re.DOTALL)
    assert pictures
    for picture in pictures:
        ElementTree.fromstring(picture.replace("<svg ", '<svg xmlns:xlink="x" ', 1))


def test_what_was_not_measured_is_not_shown(tmp_path):
    page = html(load_data(tmp_path, plan("a,b")))
    assert (
        "Consensus distance" not in page
        and "Histogram" not in page
        and "Learning rates" not in page
    )
    assert "no timeline" in page


def test_text_from_runs_is_not_taken_for_html(tmp_path):
    page = html(
        load_data(
            tmp_path, plan("a,b"), a={"status": "failed", "error": "<script>alert(1)</script>"}
        )
    )
    assert "<script" not in page and "&lt;script&gt;" in page


def test_nothing_but_failures_still_makes_a_report(tmp_path):
    failed = {"status": "failed", "error": "broke"}
    page = html(load_data(tmp_path, plan("a,b"), all=failed))
    assert page.count("broke") >= 4


def test_the_same_folder_gives_the_same_bytes(tmp_path):
    out = folder(tmp_path, plan("a,b"), all=FULL)
    first = [path.read_bytes() for path in write_report([out], tmp_path / "x")]
    assert [path.read_bytes() for path in write_report([out], tmp_path / "x")] == first


def test_runs_whose_folders_are_gone_keep_their_statistics(tmp_path):
    import shutil

    out = folder(tmp_path, plan("a,b", target=0.7), all=FULL)
    shutil.rmtree(out / "runs")
    [page, text] = write_report([out], out)
    assert "7.50 s" in text.read_text() and "no timeline" in page.read_text()


def test_markdown_has_a_row_for_every_entry_and_ends_its_tables(tmp_path):
    text = write_report([folder(tmp_path, plan("a,b", target=0.7))], tmp_path)[1].read_text()
    assert "| a | 0.1 | 7.50 s | 1 of 1 |" in text
    for block in text.split("\n\n"):
        lines = [line for line in block.splitlines() if line.startswith("|")]
        assert len({len(re.findall(r"(?<!\\)\|", line)) for line in lines}) <= 1, block


def test_a_folder_where_nothing_can_be_written_is_refused(tmp_path):
    out = folder(tmp_path / "one", plan("a"))
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigurationError, match="cannot be used as a folder"):
        write_report([out], tmp_path / "file")


# Looks and strips


def test_fourteen_entries_are_distinguished_by_colour_and_line_and_by_marker():
    report_data = assign_styles([str(n) for n in range(14)]).values()
    assert len({(style.css_colour, style.dashes) for style in report_data}) == 14
    assert len({style.marker for style in report_data}) == 14


@pytest.mark.parametrize("paper", ["#ffffff", "#14181c"])
def test_lines_have_the_contrast_that_graphics_need(paper):
    from lasgd.lab.report.charts import DARK_COLOURS

    for colour in LIGHT_COLOURS if paper == "#ffffff" else DARK_COLOURS:
        bright, dim = sorted((luminance(colour) + 0.05, luminance(paper) + 0.05), reverse=True)
        assert bright / dim >= 3, colour  # WCAG 2.1, 1.4.11


def luminance(colour: str) -> float:
    parts = [int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    linear = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def event(name: str, begin_s: float, end_s: float, rank: int = 0) -> dict[str, Any]:
    return {
        "ph": "X",
        "pid": rank,
        "name": name,
        "ts": begin_s * 1e6,
        "dur": (end_s - begin_s) * 1e6,
    }


@pytest.mark.parametrize(
    ("intervals", "wanted"),
    [
        ([(0.0, 4.0)], [1, 1, 1, 1]),
        ([(0.5, 2.25)], [0.5, 1, 0.25, 0]),
        ([(1.25, 1.5), (1.5, 1.75)], [0, 0.5, 0, 0]),
        ([(2.75, 3.25)], [0, 0, 0.25, 0.25]),
        ([(3.5, 4.0), (4.0, 4.0)], [0, 0, 0, 0.5]),
        ([], [0, 0, 0, 0]),
    ],
)
def test_coverage_is_the_fraction_of_each_column(intervals, wanted):
    assert column_coverage(intervals, columns=4) == pytest.approx(wanted)


def test_a_timeline_adds_up_to_the_time_that_was_waited():
    events = [event("compute", t, t + 0.06) for t in np.arange(0, 10, 0.1)]
    events += [event("wait", t + 0.06, t + 0.1) for t in np.arange(0, 10, 0.1)]
    [row] = build_rows(events, 0.0, 10.0)
    assert (row.compute.mean(), row.wait.mean()) == pytest.approx((0.6, 0.4))


def test_what_lies_outside_of_the_window_is_cut():
    [row] = build_rows(
        [event("compute", 0, 100), event("round", 4, 6), event("round", 200, 300)], 5.0, 15.0
    )
    assert row.compute.min() == 1.0
    assert row.rounds == [(0.0, pytest.approx(COLUMNS / 10))]


def test_an_exchange_is_drawn_as_a_round():
    [row] = build_rows([event("exchange", 1, 2)], 0.0, 10.0)
    assert len(row.rounds) == 1


def test_the_window_is_ten_seconds_from_the_middle(tmp_path):
    report_data = load_data(tmp_path, plan("a"), all={"timeline": True, "wall_s": 40.0})
    picture = plot_timeline(report_data.runs[0].path, report_data.runs[0].stats["wall_s"])
    assert picture is not None and "15.0 s to 25.0 s" in picture


def test_a_long_timeline_makes_no_large_picture():
    events = [
        event(kind, t, t + 0.0005) for t in np.arange(0, 10, 0.001) for kind in ("compute", "round")
    ]
    assert sum(len(row.rounds) for row in build_rows(events, 0.0, 10.0)) <= COLUMNS


def test_a_broken_timeline_is_no_timeline(tmp_path):
    report_data = load_data(tmp_path, plan("a"), all={"timeline": True})
    for data in (b"", b"text", gzip.compress(b"{}"), gzip.compress(b"[]")[:-3]):
        (report_data.runs[0].path / "timeline.json.gz").write_bytes(data)
        assert plot_timeline(report_data.runs[0].path, report_data.runs[0].stats["wall_s"]) is None


def test_a_value_that_is_nan_does_not_stop_the_report(tmp_path):
    html(load_data(tmp_path, plan("a,b"), a={"loss": None, "top1": (0.1, math.nan)}))
