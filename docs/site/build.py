"""Builds the documentation as a site: `make docs`, or `python docs/site/build.py [FOLDER]`.

The script copies the Markdown pages to a staging folder with the same layout and runs zensical
there. While copying, it

- expands comments such as `::: lasgd.attach` to API documentation (mkdocstrings);
- expands the comment `<!-- lasgd --help -->` to the options of all commands (cyclopts);
- renders Mermaid diagrams to SVG, so that the site needs no external script (mmdr);
- redirects links to source files to generated source listings.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import mmdr

from lasgd.commands.app import app

ROOT = Path(__file__).resolve().parents[2]
PAGES = ("*.md", "benchmarks/*.md", "docs/*.md", "docs/*/*.md")
ASSETS = ("docs/images/*", "docs/site/*.css", "docs/site/*.js", "docs/site/*.svg")

FOREGROUND, BACKGROUND = "#010203", "#040506"
"""Placeholder colors in diagrams, which are replaced with those of the light or dark theme."""

DIAGRAM_STYLE = "%%{{init: {{'theme': 'base', 'themeVariables': {{{}}}}}}}%%\n".format(
    ", ".join(
        f"'{name}': '{colour}'"
        for colour, names in {
            FOREGROUND: ("primaryTextColor", "primaryBorderColor", "lineColor", "textColor"),
            BACKGROUND: ("primaryColor", "edgeLabelBackground"),
        }.items()
        for name in names
    )
)


def build(out: Path) -> None:
    """Writes the site to `out`/html.

    Raises SystemExit if a page has a problem, which is then on standard error.
    """
    shutil.rmtree(out, ignore_errors=True)
    for path in _files(*PAGES):
        _write(out / "pages" / path, _page(path, out / "pages"))
    for path in _files(*ASSETS):
        _write(out / "pages" / path, (ROOT / path).read_text("utf-8"))
    (out / "src").symlink_to(ROOT / "src")
    shutil.copy(ROOT / "docs/site/zensical.toml", out)
    result = subprocess.run(
        [Path(sys.executable).with_name("zensical"), "build", "--strict"],
        cwd=out,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    # With --strict, zensical prints an irrelevant traceback and ignores warnings from mkdocstrings.
    if result.returncode or re.search(r"\b(error|warning)\b", result.stdout, re.IGNORECASE):
        # zensical emits color codes even to a pipe
        output = re.sub(r"\x1b\[[\d;]*m", "", result.stdout)
        problems, _, traceback = output.partition("Traceback")
        raise SystemExit(problems if "--strict" in traceback else output)


def _files(*patterns: str) -> list[Path]:
    return sorted(path.relative_to(ROOT) for pattern in patterns for path in ROOT.glob(pattern))


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")


def _page(path: Path, pages: Path) -> str:
    def link(match: re.Match[str]) -> str:
        target = Path(os.path.relpath(ROOT / path.parent / match[1], ROOT))
        if not (ROOT / target).is_file():
            raise SystemExit(f"{path}: {match[1]} is not a file")
        _write(pages / f"{target}.md", _source_page(target))
        return f"]({match[1]}.md)"

    text = (ROOT / path).read_text("utf-8")
    text = re.sub(r"<!--\n(:::.*?)-->", r"\1", text, flags=re.DOTALL)
    text = re.sub(r"<!-- lasgd --help -->", _commands, text)
    text = re.sub(r"^```mermaid\n(.*?)^```$", _diagram, text, flags=re.DOTALL | re.MULTILINE)
    text = re.sub(r"\[([\w/]+)\.md\]\(", r"[\1](", text)  # drop the extension from link labels
    return re.sub(r"\]\((?!https?:|#)([^)#\s]+(?<!\.md)(?<!\.svg))\)", link, text)


def _commands(_: re.Match[str]) -> str:
    text = app.generate_docs(heading_level=1).split("## Table of Contents")[1].split("\n## ", 1)[1]
    return "## " + re.sub(r"<(\w+)>", r"&lt;\1&gt;", text)


def _diagram(match: re.Match[str]) -> str:
    picture = mmdr.render(DIAGRAM_STYLE + match[1]).svg()
    name = f"diagram-{match.start()}"
    for placeholder, replacement in {
        FOREGROUND: "var(--md-default-fg-color--light)",
        BACKGROUND: "var(--md-default-bg-color)",
        "merman": name,
    }.items():
        picture = picture.replace(placeholder, replacement)
    return f'<div class="diagram">{picture}</div>'


def _source_page(path: Path) -> str:
    language = {".py": "python"}.get(path.suffix, "text")
    text = (ROOT / path).read_text("utf-8")
    return (
        f"---\nhide: [navigation, toc]\nsearch:\n  exclude: true\n---\n# {path}\n\n````{language}\n"
        f"{text}````\n"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, nargs="?", default=ROOT / "site")
    folder = parser.parse_args().folder
    build(folder)
    print(f"the documentation is in {folder / 'html' / 'index.html'}")
