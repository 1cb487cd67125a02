"""The report of a single run: how it went, over time and rank by rank."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from lasgd.errors import ConfigurationError, counted
from lasgd.lab.compare.figures import figures, n_bytes, percent, read_run_output, seconds
from lasgd.lab.report.comparison_data import Run
from lasgd.lab.report.looks import DARK, LIGHT, css_variables, figure, looks, svg
from lasgd.lab.report.tables import Table, number
from lasgd.lab.report.timeline_chart import strip
from lasgd.recipe.display.live import run_warnings
from lasgd.run_folder.progress import read_progress

Points = Sequence[tuple[float, float]]

CURVES: Mapping[str, tuple[str, str]] = {
    "samples_per_s": ("samples/s", "Samples per second of all ranks over the seconds of the run."),
    "staleness_steps": ("staleness, local steps", "Mean staleness of the ranks over the seconds of the run."),
}
"""Figures of progress.jsonl that are drawn over time, with their axis and description."""


class RunPage:
    """What the page of one run folder shows."""

    def __init__(self, folder: Path):
        """Raises ConfigurationError if the folder has no run that has ended."""
        found = read_run_output(folder)
        if found.run is None:
            raise ConfigurationError(
                f"{folder} holds no results.json of a comparison, and no run that has ended. While a run lasts, look "
                f"at it with lasgd watch {folder}."
            )
        self.folder, self.run = folder, found.run
        self._metrics, self._progress = found.metrics, read_progress(folder)
        self._figures = figures(found) | {"algorithm": self.run["algorithm"], "condition": self.run["condition"]}
        # Of a run that has failed, too: these figures are for its own page and not compared with anything.
        self._figures["wall_s"] = self.run.get("virtual_s") or self.run.get("wall_s") or 0.0
        self._whole_s = self._figures["wall_s"]
        """Seconds of the whole run, where `wall_s` are those since it was resumed."""
        self._samples = self.run["samples"]
        has_failed = self.run["status"] != "finished"  # and then run.json may not know how far it had come
        if self._progress and (has_failed or self.run.get("resumed_from_samples")):
            self._whole_s = max(self._whole_s, self._progress[-1]["elapsed_s"])
        if self._progress and has_failed:
            self._samples = max(self._samples, self._progress[-1]["samples"])

    @property
    def title(self) -> str:
        """The title of the page."""
        settings = self.run["settings"]
        data = settings.get("data")
        return f"{settings.get('model', 'a model')}{f' on {Path(data).name}' if data else ''}, {self.run['algorithm']}"

    @property
    def says(self) -> str:
        """A sentence about how the run has ended."""
        ranks = counted(self.run["world_size"], "rank")
        error = f": {self.run['error']}" if self.run.get("error") else ""
        return f"{self.run['status'].capitalize()}, with {ranks}, after {seconds(self._whole_s)}{error}."

    def results(self) -> Table:
        """The run as a whole."""
        run, final, whole_s = self.run, self.run.get("final") or {}, self._whole_s
        identical = {True: "yes", False: "no", None: "not compared"}[run.get("replicas_identical")]
        rows = [
            ("samples", number(self._samples)),
            ("samples/s", number(self._samples / whole_s if whole_s else None)),
            ("top-1", percent(final.get("top1"))),
            ("loss on validation data", number(final.get("loss"), ".4f")),
            ("fragments", number(run.get("fragments"))),
            ("replicas identical at the end", identical),
        ]
        return Table(("result", ""), [row for row in rows if row[1] != "-"], frozenset({0}))

    def ranks(self) -> Table:
        """A row for each rank."""
        wall_s, whole_s = self._figures["wall_s"], self._whole_s
        rows = [
            {
                "rank": str(rank["rank"]),
                "local steps": number(rank["local_steps"]),
                "steps/s": number(rank["local_steps"] / whole_s if whole_s else None, ".1f"),
                "samples": number(rank["samples"]),
                "rounds": number(rank["rounds"]),
                "waited": f"{seconds(rank['waited_s'])} ({percent(rank['waited_s'] / wall_s if wall_s else None)})",
                "staleness, steps": number(rank["staleness_steps"]["mean"], ".1f"),
                "max": number(rank["staleness_steps"]["max"]),
                "sent": n_bytes(rank["bytes_sent"]),
            }
            for rank in self.run["ranks"]
        ]
        return Table.of(rows, left=["rank"])

    def curves(self) -> list[str]:
        """Losses and accuracy over samples, and figures of the run over time, as far as they are known."""
        trained = [(line["samples"], line["loss"]) for line in self._progress if line.get("loss") is not None]
        found = {
            name: [(line["samples"], line[name]) for line in self._metrics if line.get(name) is not None]
            for name in ("loss", "top1")
        }
        drawn = [
            _chart("samples of all ranks", "loss", {"training": trained, "validation": found["loss"]}, "Loss."),
            _chart("samples of all ranks", "top-1", {"validation": found["top1"]}, "Top-1 accuracy."),
        ]
        for name, (label, says) in CURVES.items():
            points = [(line["elapsed_s"], line[name]) for line in self._progress if line.get(name) is not None]
            drawn.append(_chart("seconds", label, {"": points}, says))
        return [chart for chart in drawn if chart is not None]

    def strip(self) -> str | None:
        """What the ranks did in ten seconds from the middle of the run."""
        return strip(Run(self._figures, self.folder))

    def html(self, render: Callable[..., str]) -> str:
        """The page. `render` fills in the template."""
        return render(
            title=self.title,
            says=self.says,
            light=css_variables(LIGHT),
            dark=css_variables(DARK),
            warnings=run_warnings(self.run),
            results=self.results(),
            curves=self.curves(),
            ranks=self.ranks(),
            strip=self.strip(),
            settings=_pairs("setting", self.run["settings"]),
            machine=_pairs("machine", self.run["environment"]),
        )

    def markdown(self) -> str:
        """The same tables in Markdown."""
        parts = [f"# {self.title}", self.says, "\n".join(f"- {line}" for line in run_warnings(self.run))]
        parts += [self.results().markdown(), "## The ranks", self.ranks().markdown(), "## Settings and machine"]
        parts += [_pairs(name, self.run[key]).markdown() for name, key in _PAIRS]
        return "\n\n".join(part for part in parts if part) + "\n"


_PAIRS = (("setting", "settings"), ("machine", "environment"))


def _pairs(head: str, values: Mapping[str, Any]) -> Table:
    rows = [(name.replace("_", " "), str(value)) for name, value in values.items() if value not in (None, "", [], {})]
    return Table((head, ""), rows, frozenset({0, 1}))


def _chart(x: str, y: str, lines: Mapping[str, Points], says: str) -> str | None:
    """The lines in one chart; None if none of them has two points."""
    lines = {label: points for label, points in lines.items() if len(points) > 1}
    if not lines:
        return None
    made, axes = figure(5.2, 3.0)
    for look, (label, points) in zip(looks(list(lines)).values(), lines.items(), strict=True):
        style = {"color": look.colour, "linewidth": 1.6, "marker": look.marker if len(points) <= 30 else None}
        axes.plot(*zip(*points, strict=True), markersize=3, label=label, **style)
    if len(lines) > 1:
        axes.legend(frameon=False)
    axes.set_xlabel(x)
    axes.set_ylabel(y)
    axes.set_xlim(left=0)
    if x == "seconds":  # else small changes of a speed look large
        axes.set_ylim(bottom=0)
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.10g}")
    axes.locator_params(axis="x", nbins=6)
    return svg(made, says)
