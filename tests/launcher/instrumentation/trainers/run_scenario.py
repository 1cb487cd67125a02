"""Runs a scenario on a simulated device: `python run_scenario.py FRAMEWORK NAME OPTIONS`."""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import time
from pathlib import Path
from typing import Any

from scenario import Job
from torch.optim.optimizer import register_optimizer_step_post_hook

ABSENCE_STEP_S = 0.5
"""The duration of a step while another rank is being replaced, so that the run lasts until it is
back."""
STEPS_TO_RETURN = 5
"""The replacement of a killed rank counts as back after this many steps."""


class Device:
    """Pads the optimizer steps to a duration, and kills the process once if it is asked to."""

    def __init__(self, step_s: float, killed_at_step: int | None):
        self._step_s, self._killed_at_step = step_s, killed_at_step
        self._steps, self._previous_s = 0, 0.0
        self._absence = Path("../absent").resolve()
        self._is_replacement = killed_at_step is not None and self._absence.exists()

    def after_step(self, *_: Any) -> None:
        self._steps += 1
        if self._is_replacement:
            if self._steps == STEPS_TO_RETURN:
                self._absence.unlink()
        elif self._steps == self._killed_at_step:
            self._absence.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif self._step_s and self._absence.exists():
            time.sleep(ABSENCE_STEP_S)
        time.sleep(max(0.0, self._previous_s + self._step_s - time.perf_counter()))
        self._previous_s = time.perf_counter()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("framework")
    parser.add_argument("name")
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--launch", type=int, default=0)
    parser.add_argument("--step-s", type=float, default=0.0)
    parser.add_argument("--killed-at-step", type=int)
    options = parser.parse_args()

    script = getattr(importlib.import_module(f"scenarios_{options.framework}"), options.name).script
    register_optimizer_step_post_hook(Device(options.step_s, options.killed_at_step).after_step)
    job = Job(options.batch_size, options.launch)
    job.report(script(job))


if __name__ == "__main__":
    main()
