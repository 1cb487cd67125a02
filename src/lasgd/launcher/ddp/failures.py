"""Decides what follows the end of a start: a restart, one without some machine, or the job's end.

A launcher cannot see whether a failure is that of a machine or of the program. It finds out by
going on without the machine, and only where the job would otherwise end or have no restart left.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import Offer, Outcome, RunSettings

MAX_REPEATS = 3
"""This many equal failures in a row, with no checkpoint in between, end the run."""


def judge_end(
    outcome: Outcome,
    settings: RunSettings,
    history: History,
    members: Mapping[str, Offer],
    has_saved: bool,
    can_spare: Callable[[str], bool],
) -> Outcome:
    """Returns the final outcome of the start after `history`, whose `members` are given by name.

    `can_spare` tells whether a start is possible without the machine of a name.
    """
    if outcome.cause == "arrival":
        return outcome._replace(restarts=True)
    repeats = 1 + history.count_repeats(outcome.exit_code, outcome.message)
    is_repeated = outcome.restarts and outcome.cause == "program" and repeats >= MAX_REPEATS
    is_stuck = is_repeated and not has_saved
    restarts = outcome.restarts and settings.may_restart(history) and not is_stuck

    if outcome.exit_code and settings.max_restarts and settings.admits_machines:
        culprit = next((name for name in members if members[name].agent == outcome.culprit), None)
        untried = [] if has_saved else _find_untried(members)
        is_last_restart = history.restarts + 1 == settings.max_restarts
        suspects = []
        if culprit in untried and not restarts and outcome.cause in ("program", "machine"):
            suspects.append(culprit)
        if culprit and _keeps_failing(outcome, history) and (is_last_restart or not restarts):
            suspects.append(culprit)
        if is_stuck:
            # The job has worked without them, even if it is another machine's rank that fails.
            suspects += reversed(untried)
        if name := next(filter(can_spare, suspects), None):
            message = f"{name} is dropped from the job, because {outcome.message}"
            return Outcome(outcome.exit_code, message, True, "removal", members[name].agent)

    if is_stuck and settings.may_restart(history):
        remark = f". That has happened {MAX_REPEATS} times with no checkpoint in between"
        outcome = outcome._replace(message=outcome.message + remark)
    return outcome._replace(restarts=restarts)


def _find_untried(members: Mapping[str, Offer]) -> list[str]:
    """Returns the machines that have never got to a checkpoint, if others have."""
    untried = [name for name, offer in members.items() if not offer.has_saved]
    return untried if len(untried) < len(members) else []


def _keeps_failing(outcome: Outcome, history: History) -> bool:
    """Returns whether the machine whose rank has failed has also caused the previous failures."""
    failures = [start for start in history.starts if start.cause == "program"]
    culprits = {start.culprit for start in failures[1 - MAX_REPEATS :]}
    return outcome.cause == "program" and culprits == {outcome.culprit}
