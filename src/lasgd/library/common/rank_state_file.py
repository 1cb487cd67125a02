"""What a rank tells its launcher: its state in a file, and an interruption in its exit code.

The launcher in turn tells its ranks with a file that the run is over.
"""

import os
from pathlib import Path

STATE_FILE = "LASGD_STATE_FILE"
"""The environment variable with the path of the file that says whether a rank is training."""

INTERRUPTED = 130
"""Exit code after a graceful stop on Ctrl-C, following the shell convention of 128 + SIGINT."""

RUN_OVER_FILE = "over"
"""The name of the file that the launcher creates beside the state files once the run is over."""


def is_run_over() -> bool:
    """Returns whether this rank's launcher has learned that other machines have ended the run."""
    state_file = os.environ.get(STATE_FILE)
    if not state_file:
        return False
    return Path(state_file).with_name(RUN_OVER_FILE).exists()
