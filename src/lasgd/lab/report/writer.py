"""Puts the report together and writes report.html and report.md."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jinja2
import markupsafe

from lasgd.errors import ConfigurationError
from lasgd.lab.cluster.spec import parse_condition
from lasgd.lab.compare.results import FILE as COMPARISON
from lasgd.lab.report import charts, tables
from lasgd.lab.report import summary as words
from lasgd.lab.report.comparison_data import ComparisonData, read_comparisons
from lasgd.lab.report.looks import DARK, LIGHT, Look, css_variables, looks
from lasgd.lab.report.run_report import RunPage
from lasgd.lab.report.timeline_chart import strip
from lasgd.processes.output import escape_controls
from lasgd.run_folder.files import atomic_write

HTML, MARKDOWN = "report.html", "report.md"

PACE = (
    "Retention compares an algorithm's local steps per second with those of `independent` ranks, which never "
    "communicate, under the same condition and with the same seed. Waiting is the time for which a rank's training "
    "stood still because of the network, a lock or another rank."
)
TRAFFIC = "Staleness is the number of local steps that a rank takes between the snapshot for an average and its merge."


def write(folders: Sequence[Path], out: Path) -> list[Path]:
    """Writes the report of comparisons, or of one run, into `out`; returns the files' paths. Raises LasgdError."""
    if len(folders) == 1 and folders[0].is_dir() and not (folders[0] / COMPARISON).exists():
        page = RunPage(folders[0])
        return _written(out, page.html(_template("run.html.j2").render), page.markdown())
    source = read_comparisons(folders)
    return _written(out, html(source), markdown(source))


def _written(out: Path, page: str, text: str) -> list[Path]:
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"--out: {out} cannot be used as a folder: {error.strerror or error}.") from error
    paths = []
    for name, content in ((HTML, page), (MARKDOWN, text)):
        with atomic_write(out / name) as temporary:
            temporary.write_text(escape_controls(content), encoding="utf-8")
        paths.append(out / name)
    return paths


def _template(name: str) -> jinja2.Template:
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("lasgd.lab.report", ""),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=jinja2.StrictUndefined,
    )
    environment.globals["raw"] = lambda text: markupsafe.Markup(text) if text else ""
    return environment.get_template(name)


def html(source: ComparisonData) -> str:
    """The content of report.html."""
    of_entry = looks(list(source.entries))
    return _template("report.html.j2").render(
        title=title(source),
        light=css_variables(LIGHT),
        dark=css_variables(DARK),
        compared=words.compared(source),
        targets=words.targets(source),
        readings=[(condition, words.reading(source, condition)) for condition in source.conditions],
        warnings=words.warnings(source),
        machine=_machine_line(source),
        looks=of_entry,
        conditions=[_condition(source, condition, of_entry) for condition in source.conditions],
        pace=tables.run_state(source),
        pace_says=PACE,
        bars=[
            charts.bars(source, of_entry, lambda run: run.figures["retention"], name="retention"),
            charts.bars(source, of_entry, tables.waited_share, name="share of time waited"),
        ],
        traffic=tables.traffic(source),
        traffic_says=TRAFFIC,
        grid=tables.grid(source),
        grid_says=grid_says(source),
        entries=tables.own_settings(source),
        settings=tables.settings(source),
        environment=tables.machine(source),
        commands=[found["command"] for found in source.results if found.get("command")],
        runs=tables.all_runs(source),
    )


def _condition(source: ComparisonData, condition: str, of_entry: dict[str, Look]) -> dict[str, Any]:
    """The tables and figures of one condition."""
    labels = source.labels(condition)
    found = [(label, next(iter(source.finished(condition, label)), None)) for label in labels]
    return {
        "name": condition,
        "meaning": meaning(condition),
        "labels": labels,
        "target": source.targets[condition],
        "table": tables.to_target(source, condition),
        "curves": [charts.curves(source, condition, of_entry, over) for over in ("wall_s", "samples")],
        "strips": [(label, strip(run)) for label, run in found if run is not None],
        "histogram": charts.histogram(source, condition, of_entry),
        "consensus": charts.consensus(source, condition, of_entry),
    }


def markdown(source: ComparisonData) -> str:
    """The content of report.md."""
    parts = [f"# {title(source)}", words.compared(source) + "\n" + words.targets(source)]
    parts.append("\n".join(f"- **{condition}**: {words.reading(source, condition)}" for condition in source.conditions))
    if found := words.warnings(source):
        parts += ["**Before you rely on these figures:**", "\n".join(f"- {warning}" for warning in found)]
    for condition in source.conditions:
        parts += [f"## {condition}", meaning(condition), tables.to_target(source, condition).markdown()]
    parts += ["## Pace and waiting", PACE, tables.run_state(source).markdown()]
    parts += ["## Staleness and bytes", TRAFFIC, tables.traffic(source).markdown()]
    if source.grid:
        parts += ["## Learning rates", grid_says(source), tables.grid(source).markdown()]
    parts += ["## Settings and machine", tables.own_settings(source).markdown(), tables.settings(source).markdown()]
    parts.append(tables.machine(source).markdown())
    commands = [found["command"] for found in source.results if found.get("command")]
    if commands:
        parts.append("```sh\n" + "\n".join(commands) + "\n```")
    parts += ["## All runs", tables.all_runs(source).markdown()]
    return "\n\n".join(part for part in parts if part) + "\n"


def title(source: ComparisonData) -> str:
    """The title of the report."""
    settings = source.results[0]["settings"]
    return f"{settings['model']} on {Path(settings['data']).name}: {len(source.entries)} algorithms compared"


def meaning(condition: str) -> str:
    """The parts that the name of a condition stands for; empty where the name lists them itself."""
    try:
        spelt = parse_condition(condition).canonical
    except ConfigurationError:
        return ""
    return "" if set(spelt.split("+")) == set(condition.split("+")) else f"`{spelt}`"


def grid_says(source: ComparisonData) -> str:
    """A sentence about how the learning rates were chosen."""
    found = source.results[0]["grid"]
    where = "in virtual time" if found["tune"] == "virtual" else "in real runs"
    return (
        f"Final loss by learning rate, tried {where} with seed {found['seed']}; the best one, in brackets, was used "
        "for all seeds."
    )


def _machine_line(source: ComparisonData) -> str:
    found = source.results[0]["environment"]
    return f"{found.get('cpu_count')} cores, {found.get('cpu')}; torch {found.get('torch')}, lasgd {found.get('lasgd')}"
