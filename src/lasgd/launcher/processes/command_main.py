"""Entry point of a rank that is an arbitrary command.

Usage: `python -m lasgd.launcher.processes.command_main COMMAND ARGUMENTS`.

The process that trains may be a descendant of the command, as with a shell script, which would not
pass signals on. This entry point forwards them to the training process, and kills all processes of
the command when the launcher is gone.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.launcher.processes.rank_main import SUPERVISOR_PID_VARIABLE, record_error
from lasgd.system import signals
from lasgd.system.launcher_protocol import STATE_FILE, pid_file
from lasgd.system.process_trees import die_with_parent
from lasgd.system.timeouts import POLL_INTERVAL_S

SHELL_SIGNAL_OFFSET = 128
"""A shell exits with this code plus the number of the signal that has killed its last command."""


def main(command: list[str]) -> None:
    """Runs `command`, and exits with the same exit code or signal."""
    die_with_parent(int(os.environ[SUPERVISOR_PID_VARIABLE]), with_group=True)
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, _forward)
    signals.accept_signals_as_child()
    try:
        code = _wait_exit_code(subprocess.Popen(command))
    except OSError as error:
        record_error(ConfigurationError(f"{command[0]} cannot be started: {error.strerror}"))
        sys.exit(1)
    # A rank that was killed inside a shell script counts as lost, not as a failure of the script.
    if code - SHELL_SIGNAL_OFFSET in (signals.SIGKILL, signal.SIGTERM):
        code = SHELL_SIGNAL_OFFSET - code
    if code < 0:
        signals.die_of(-code)  # the supervisor then kills the rest of the process group
    sys.exit(code)


def _wait_exit_code(process: subprocess.Popen[bytes]) -> int:
    # On Windows, signal handlers do not run during a wait, so the waits are short.
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return signals.return_code(process.wait(POLL_INTERVAL_S))


def _forward(signum: int, frame: object) -> None:
    try:
        state_file = Path(os.environ[STATE_FILE])
        training_pid = int(pid_file(state_file).read_bytes())
        signals.send_signal(training_pid, signum)
    except (OSError, ValueError):  # no process trains, so there is nothing to save
        signals.die_of(signum)


if __name__ == "__main__":
    main(sys.argv[1:])
