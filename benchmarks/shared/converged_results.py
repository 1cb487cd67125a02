"""Reads the stored runs of accuracy/converged.py."""

from __future__ import annotations

from shared.stored_runs import Runs

RANKS = 8
BATCH_SIZE = 32
EPOCHS = 20.0
STEP_S = 0.096
SLOWDOWN = 4
TARGET = 90.0
"""The accuracy to which the time is measured, in percent."""
TITLES = {
    "lasgd": "lasgd",
    "osgp": "OSGP",
    "sync_sgd": "synchronous SGD",
    "powersgd": "synchronous SGD with PowerSGD",
}
SYNCHRONOUS = ("sync_sgd", "powersgd")


def curves(runs: Runs) -> dict[str, list[dict[str, float]]]:
    """Returns `seconds` and `top1` in percent at each evaluation, for each stored method.

    The synchronous methods are credited with batches in proportion to the ranks' speeds, so that
    nobody waits for the straggler.
    """
    balanced_step_s = STEP_S * RANKS / (RANKS - 1 + 1 / SLOWDOWN)
    saved_s_per_sample = (SLOWDOWN * STEP_S - balanced_step_s) / (RANKS * BATCH_SIZE)
    by_method = {method: [] for method in TITLES if method in runs}
    for method, points in by_method.items():
        for point in runs[method]["curve"]:
            seconds = point["virtual_s"]
            if method in SYNCHRONOUS:
                seconds -= saved_s_per_sample * point["samples"]
            points.append({"seconds": round(seconds, 3), "top1": round(100 * point["top1"], 3)})
    return by_method
