"""Entry point of a rank that is an arbitrary command.

Usage: `python -m lasgd.launcher.processes.command_process COMMAND ARGUMENTS`.

The process that trains may be a descendant of the command, as with a shell script, which would not
pass signals on. This parent forwards them, and kills all processes of the command when the launcher
is gone.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from lasgd.launcher.processes.rank_process import (
    SUPERVISOR_PID_VARIABLE,
    die_with_parent,
    pid_file,
    record_error,
)
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.rank_state_file import STATE_FILE

SHELL_SIGNAL_OFFSET = 128
"""A shell exits with this code plus the number of the signal that has killed its last command."""


def main(command: list[str]) -> None:
    """Runs `command`, and ends in the same way."""
    # SIGKILL would end only this process when the launcher dies, so a handler kills the group.
    signal.signal(signal.SIGUSR1, lambda *_: os.killpg(0, signal.SIGKILL))
    die_with_parent(int(os.environ[SUPERVISOR_PID_VARIABLE]), signal.SIGUSR1)
    # Ranks run in the terminal's background, but may write to it.
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, _forward)
    # The supervisor has blocked SIGINT while Python started.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    try:
        code = subprocess.call(command)
    except OSError as error:
        record_error(ConfigurationError(f"{command[0]} cannot be started: {error.strerror}"))
        sys.exit(1)
    # A rank that was killed inside a shell script counts as lost, not as a failure of the script.
    if code - SHELL_SIGNAL_OFFSET in (signal.SIGKILL, signal.SIGTERM):
        code = SHELL_SIGNAL_OFFSET - code
    if code < 0:
        _die(-code)
    sys.exit(code)


def _forward(signum: int, frame: object) -> None:
    try:
        state_file = Path(os.environ[STATE_FILE])
        training_pid = int(pid_file(state_file).read_text())
        os.kill(training_pid, signum)
    except (OSError, ValueError):  # no process trains, so there is nothing to save
        _die(signum)


def _die(signum: int) -> None:
    """Ends this process with a signal. The supervisor then kills the rest of the process group."""
    with contextlib.suppress(OSError):  # SIGKILL has no handler to reset
        signal.signal(signum, signal.SIG_DFL)
    signal.raise_signal(signum)


if __name__ == "__main__":
    main(sys.argv[1:])
