"""Checks that retired project-specific terms do not reappear in place of the standard ones."""

import re

import pytest
from documents import ROOT

FILE_PATTERNS = (
    "*.md",
    "docs/**/*.md",
    "docs/**/*.py",
    "src/**/*.py",
    "examples/**/*.py",
    "examples/**/*.yaml",
    "benchmarks/**/*.py",
    "benchmarks/*.md",
)

RETIRED_TERMS = {
    "recorder": ("diary", "diaries"),
    "metrics logger": ("logbook",),
    "peer statistics": ("hearsay",),
    "authenticator": ("doorkeeper",),
    "channel": ("postbox", "mailbox", "mailboxes"),
    "watcher": ("onlooker",),
    "callback": ("hearer",),
    "counters": ("tally", "tallies"),
    "membership service": ("roster",),
    "initial member": ("founder",),
    "joining rank": ("newcomer",),
    "rendezvous": ("meeting point",),
    "unauthenticated client": ("stranger",),
    "unhealthy": ("sick", "sickness"),
    "diverge": ("run away", "runs away", "ran away"),
    "recover": ("sit out", "sits out", "sat out", "sitting out"),
    "stall": ("standstill", "stand still", "stands still", "stood still"),
    "shard or split": ("shared out", "shares out"),
    "resume from": ("go on from", "goes on from"),
    "outer momentum": ("momentum of the mean",),
    "final average": ("last exact average",),
    "end of the run": ("agreed end",),
    "quantized": ("coarse format", "coarse wire"),
    "integer": ("whole number",),
    "inject a fault": ("befall", "befell"),
    "sample efficiency": ("sample teaches",),
    "troubleshooting": ("footgun",),
}
"""The retired terms by their replacement. Words that also have a legitimate use, such as "epoch",
are not listed."""


def find_retired_terms(text: str) -> list[str]:
    """Returns a message for each retired term in `text`, including plurals and words within
    identifiers.
    """
    text = re.sub(r"Command: `[^`]*`", "", text)  # run cards quote commands as they were run
    words = " ".join(["", *re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[.,;:]", text), ""]).lower()
    return [
        f"replace '{term}' with '{replacement}'"
        for replacement, terms in RETIRED_TERMS.items()
        for term in terms
        if term in words and re.search(f" {term}s? ", words)
    ]


def test_no_file_uses_a_retired_term():
    paths = [path.relative_to(ROOT) for pattern in FILE_PATTERNS for path in ROOT.glob(pattern)]
    problems = [
        f"{path}: {message}"
        for path in paths
        for message in find_retired_terms(f"{path}: {(ROOT / path).read_text('utf-8')}")
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    "text", ["class RankDiary:", "RAN_AWAY = 2", "has_newcomers", "# it sits\n# out"]
)
def test_retired_terms_are_found_in_identifiers_and_across_lines(text):
    assert find_retired_terms(text)


def test_longer_words_that_contain_a_retired_term_are_accepted():
    assert not find_retired_terms("incrementally, a subsidiary shared output")
