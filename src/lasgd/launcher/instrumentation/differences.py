"""Decides from two fingerprints whether a helper's program would change the result.

Nobody can tell from an edited script or an argument what it changes, so the first step decides. If
it computes the same gradient, a difference is only reported.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from lasgd.launcher.instrumentation.protocol import Fingerprint, Hello, Summary
from lasgd.launcher.instrumentation.summaries import differs

TOLERANCE = 0.03
"""The relative distance up to which sampled weights or gradients are equal. It allows for the
rounding of other devices."""
MAX_QUOTED_LENGTH = 80

_PYTHON = re.compile(r"(.*[/\\])?(python[\d.]*|py)(\.exe)?", re.IGNORECASE)
_REMEDY = "Make them equal, or give that machine --allow-differences if the training is the same"


class Verdict(NamedTuple):
    """The result of a comparison."""

    refusal: str
    """Why the helper must stay out, or ""."""
    notices: list[str]
    """The differences that do not keep it out."""


def compare(main: Fingerprint, hello: Hello) -> Verdict:
    """Compares a helper with the main program."""
    helper = hello.fingerprint
    notices = [
        f"it has {name} {helper.versions[name]} instead of {main.versions[name]}"
        for name in _different_keys(main.versions, helper.versions)
    ]
    for name in _different_keys(main.options, helper.options):
        difference = f"its optimizer has {name}={helper.options[name]}, not {main.options[name]}"
        if not isinstance(main.options[name], float | list):  # only those are sent to helpers
            return Verdict(f"{difference}. Use the same settings on every machine", [])
        notices.append(f"{difference}, so it steps with the main program's value")

    has_same_weights = _are_close(main.weights, helper.weights)
    suspicions = []
    if sources := _different_keys(main.sources, helper.sources):
        suspicions.append(f"{sources[0]} has other contents there")
    if arguments := _describe_arguments(main.command, helper.command):
        # A main program that resumes often has one more argument.
        has_resumed = hello.has_helped and not has_same_weights
        is_harmless = has_resumed or _differ_only_in_paths(main.command, helper.command)
        (notices if is_harmless else suspicions).append(arguments)

    if hello.allows_differences or _are_close(main.gradient, helper.gradient):
        return Verdict("", suspicions + notices)
    if suspicions:
        evidence = "its first step computes another gradient"
        if not (has_same_weights and main.gradient and are_same_batch(main.batch, helper.batch)):
            evidence = "its first step has other weights or samples, so the effect is unknown"
        return Verdict(f"{' and '.join(suspicions)}, and {evidence}. {_REMEDY}", [])
    if has_same_weights and _is_reproducible(main, helper):
        refusal = (
            "its first step computes another gradient from the same weights. Compare the settings, "
            "the data and the environment of the machines, and give every random generator a seed "
            "or that machine --allow-differences"
        )
        return Verdict(refusal, [])
    return Verdict("", notices)


def are_same_batch(first: Summary, second: Summary) -> bool:
    """Returns whether two summaries are equal, apart from rounding."""
    return len(first) == len(second) and not any(map(differs, first, second))


def _is_reproducible(main: Fingerprint, helper: Fingerprint) -> bool:
    """Returns whether equivalent programs with equal weights must have had the same gradient.

    Random numbers, as for dropout, differ between GPUs and may do so between releases of PyTorch.
    """
    is_same_torch = main.versions.get("torch") == helper.versions.get("torch")
    has_gradient = any(main.gradient) and all(map(math.isfinite, main.gradient))
    return (
        main.is_on_cpu
        and helper.is_on_cpu
        and is_same_torch
        and has_gradient
        and are_same_batch(main.batch, helper.batch)
    )


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether two vectors are nearly equal. Zeros and infinities show nothing."""
    if len(first) != len(second):
        return False
    return math.dist(first, second) < TOLERANCE * math.hypot(*first) < math.inf


def _different_keys(main: Mapping[str, object], helper: Mapping[str, object]) -> list[str]:
    return [key for key, value in main.items() if helper.get(key, value) != value]


def _arguments(command: Sequence[str]) -> list[str]:
    """Returns the words of a command without the interpreter, whose name depends on the system."""
    return [word for word in command if not _PYTHON.fullmatch(word)]


def _describe_arguments(main: Sequence[str], helper: Sequence[str]) -> str:
    main, helper = _arguments(main), _arguments(helper)
    changes = []
    matcher = difflib.SequenceMatcher(None, main, helper, autojunk=False)
    for kind, begin, end, own_begin, own_end in matcher.get_opcodes():
        # A value is named with its option.
        context = int(kind == "replace" and begin > 0 and main[begin - 1].startswith("-"))
        expected = " ".join(main[begin - context : end])[:MAX_QUOTED_LENGTH]
        actual = " ".join(helper[own_begin - context : own_end])[:MAX_QUOTED_LENGTH]
        if kind == "replace":
            changes.append(f"has `{actual}` instead of `{expected}`")
        elif kind == "insert":
            changes.append(f"adds `{actual}`")
        elif kind == "delete":
            changes.append(f"lacks `{expected}`")
    return f"its command {', and '.join(changes)}" if changes else ""


def _differ_only_in_paths(main: Sequence[str], helper: Sequence[str]) -> bool:
    """Returns whether all changed words are paths, whose data and weights are compared later."""
    main, helper = _arguments(main), _arguments(helper)
    if len(main) != len(helper):
        return False
    for expected, actual in zip(main, helper, strict=True):
        is_same_option = expected.rpartition("=")[0] == actual.rpartition("=")[0]
        if expected != actual and not (is_same_option and re.search(r"[/\\]", expected + actual)):
            return False
    return True
