"""Checks the tables, diagrams and links in the documentation against the code."""

import re
import tomllib
from collections.abc import Mapping
from enum import Enum

import pytest
from documents import DOCUMENTS, ROOT, anchors, blocks, text_of, without_blocks

from lasgd.averaging.agreement import lifecycle as phase
from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.model import fragment_state
from lasgd.averaging.model.fragment_state import ResidualState
from lasgd.lab.recipe.settings import MAY_DIFFER, option

SOURCES = sorted((ROOT / "src").rglob("*.py"))


def diagram(moves: Mapping[tuple[Enum, str], Enum], first: Enum) -> str:
    """Returns a transition table as a Mermaid diagram.

    Transitions between the same two states share an arrow.
    """
    arrows: dict[tuple[Enum, Enum], list[str]] = {}
    for (before, event), after in moves.items():
        arrows.setdefault((before, after), []).append(event)
    lines = ["stateDiagram-v2", f"    [*] --> {first.name.lower()}"]
    lines += [
        f"    {a.name.lower()} --> {b.name.lower()}: {', '.join(events)}"
        for (a, b), events in arrows.items()
    ]
    return "\n".join([*lines, ""])


def test_the_state_diagrams_match_the_transition_tables():
    drawn = [block.text for block in blocks("docs/explanation/concurrency.md", "mermaid")]
    expected = [
        diagram(fragment_state.MOVES, ResidualState.EMPTY),
        diagram(phase.MOVES, LifecyclePhase.READY),
    ]
    assert drawn == expected, "put these into docs/explanation/concurrency.md:\n" + "\n".join(
        expected
    )


@pytest.mark.parametrize("document", DOCUMENTS)
def test_links_lead_somewhere(document):
    for target in re.findall(r"\]\(([^)\s]+)\)", without_blocks(document)):
        if target.startswith("https://"):
            continue
        path, _, anchor = target.partition("#")
        there = ((ROOT / document).parent / path).resolve() if path else ROOT / document
        assert there.is_relative_to(ROOT) and there.exists(), f"{document}: {target}"
        if anchor:
            assert anchor in anchors(there.relative_to(ROOT).as_posix()), f"{document}: {target}"


def test_pages_that_error_messages_point_to_exist():
    pointers = {
        found
        for path in SOURCES
        for found in re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text("utf-8"))
    }
    assert ("docs/how-to/troubleshooting.md", "silent-rank") in pointers
    for document, anchor in pointers:
        assert (ROOT / document).is_file(), document
        assert not anchor or anchor in anchors(document), f"{document}#{anchor}"


@pytest.mark.parametrize("document", DOCUMENTS)
def test_a_page_cites_no_issue_or_numbered_note_and_no_threshold_of_a_benchmark(document):
    pattern = r"\bbars?\b|\b[Ii]ssues? \d+|(?<!\w)#\d+\b|[Dd]esign note|\b0\d{3}-[\w-]+\.md"
    assert re.findall(pattern, without_blocks(document)) == []


def test_no_device_wide_synchronise_is_in_the_source():
    for path in SOURCES:
        assert "cuda.synchronize" not in path.read_text("utf-8"), path


def test_the_options_that_can_change_on_resume_are_listed():
    listed = (
        text_of("docs/how-to/checkpoints.md")
        .partition("Only these options can change:")[2]
        .partition("\n\n")[0]
    )
    assert set(re.findall(r"`(--[\w-]+)`", listed)) == {option(name) for name in MAY_DIFFER}


def test_the_readme_lists_every_page():
    table = text_of("README.md").partition("## Documentation")[2]
    assert sorted(["README.md", *re.findall(r"\]\(([^)]+\.md)\)", table)]) == DOCUMENTS


def test_every_page_is_in_the_navigation_of_the_site():
    settings = tomllib.loads(text_of("docs/site/zensical.toml"))
    shown = re.findall(r"'([^']+\.md)'", str(settings["project"]["nav"]))
    assert sorted(shown) == DOCUMENTS, "put the page into docs/site/zensical.toml"


def test_the_licence_is_the_one_that_the_package_names():
    assert text_of("LICENSE").lstrip().startswith("Apache License")
    assert "Copyright 2026 the lasgd authors" in text_of("LICENSE")
    assert 'license = "Apache-2.0"' in text_of("pyproject.toml")
