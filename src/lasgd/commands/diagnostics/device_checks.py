"""Which trials `lasgd doctor` runs on a device, and what their measurements have to be."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

from lasgd.commands.diagnostics import device_trials as trials
from lasgd.commands.diagnostics.device_trials import Measurements, Rank
from lasgd.library.core.codecs import WIRE_FORMATS

MAX_RELATIVE_ERROR = 0.01
"""Convolutions in TF32, the least exact default of any device, differ by about 0.001."""
MAX_ERROR_STEPS = 0.05
"""Rounding causes far less. A correction that is lost or repeated causes at least 0.37."""
MAX_LOSS_RATIO = 0.7
"""The classifier's loss usually falls below 0.1 of the initial one."""


class Verdict(NamedTuple):
    """What the measurements of a trial mean."""

    is_correct: bool
    detail: str


class Check(NamedTuple):
    """A trial, and the function that judges the measurements of ranks 0 and 1."""

    trial: Callable[[Rank], Measurements]
    judge: Callable[[Measurements, Measurements], Verdict]


def _judge_arithmetic(first: Measurements, second: Measurements) -> Verdict:
    error = first["relative_error"]
    detail = f"without lasgd, five steps differ from the CPU's by {error:.1e} of their size"
    return Verdict(error <= MAX_RELATIVE_ERROR, detail)


def _judge_known_updates(first: Measurements, second: Measurements) -> Verdict:
    expected = (first["total_update"] + second["total_update"]) / 2
    errors = [abs(weight - expected) for weight in first["range"] + second["range"]]
    is_correct = all(error <= MAX_ERROR_STEPS for error in errors)  # false for NaN
    return Verdict(is_correct, f"the weights are {max(errors):.1e} steps from the exact mean")


def _judge_training(first: Measurements, second: Measurements) -> Verdict:
    if first["digest"] != second["digest"]:
        return Verdict(False, "the final weights of the two ranks differ")
    before, after = first["losses"]
    detail = f"identical final weights, loss {before:.2f} -> {after:.2f}"
    return Verdict(after <= MAX_LOSS_RATIO * before, detail)


def _judge_resume(first: Measurements, second: Measurements) -> Verdict:
    for rank in (first, second):
        if not rank["restored_loss"] <= MAX_LOSS_RATIO * rank["losses"][0]:
            return Verdict(False, f"the restored model has a loss of {rank['restored_loss']:.2f}")
    return _judge_training(first, second)


def _describe_cost(first: Measurements, second: Measurements) -> Verdict:
    plain_s = first["plain_step_s"]
    averaged_s = first["averaged_step_s"]
    detail = (
        f"a step of {first['parameters'] / 1e6:.1f} M parameters takes {1000 * plain_s:.1f} ms "
        f"alone and {1000 * averaged_s:.1f} ms with lasgd ({averaged_s / plain_s - 1:+.0%})"
    )
    if first["extra_bytes"] is not None:
        copies = first["extra_bytes"] / (4 * first["parameters"])
        detail += f"; lasgd takes {copies:.1f} float32 copies of them in device memory"
    return Verdict(True, detail)


def _training(**options: object) -> Check:
    return Check(functools.partial(trials.train_together, **options), _judge_training)  # type: ignore[arg-type]


CHECKS: dict[str, Check] = {
    "arithmetic": Check(trials.compare_with_cpu, _judge_arithmetic),
    "exact averaging": Check(trials.average_known_updates, _judge_known_updates),
    **{f"{wire} rounds": _training(wire=wire) for wire in WIRE_FORMATS},
    "boost": _training(wire="int8", algorithm_settings={"boost": 1}),
    "averages on the host": _training(wire="int8", averages_on="host"),
    "mixed precision": _training(precision="mixed"),
    "checkpoint": Check(trials.resume_on_other_device, _judge_resume),
    "cost": Check(trials.measure_cost, _describe_cost),
}
"""All checks by their names, in the order in which they run."""
