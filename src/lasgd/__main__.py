"""The entry point of `lasgd`, `python -m lasgd` and `torchrun -m lasgd train ...`."""

from __future__ import annotations

import os
import sys

if __name__ == "__main__" and sys.path[0] == os.getcwd():
    # `python -m` puts the working directory first on the path, where a user's numpy.py would shadow
    # the package. This must happen before the imports below.
    sys.path.pop(0)

import re
import signal

from lasgd.system import host, signals, terminal
from lasgd.system.user_input import trim


def main() -> int:
    """Runs the command and returns its exit status.

    Ctrl-C ends the command at once, even while packages are being imported.
    """
    # Any other handler means that the parent process has told us to ignore SIGINT. Code that needs
    # to clean up uses `raise_on_sigint` to get KeyboardInterrupt back.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    _hide_invitation()
    signals.receive_signals()
    terminal.use_utf8_output()
    host.raise_open_file_limit()

    from lasgd.commands import app

    return app.main()


def _hide_invitation() -> None:
    """Restarts this process with the invitation moved from its arguments to its environment.

    The invitation contains the run's secret, and every user of a machine can list the arguments of
    all processes.
    """
    words = sys.orig_argv
    for index, word in enumerate(words):
        invitation = re.fullmatch(r"(--join=)?(lasgd-[A-Z2-7]{40,})", trim(word))
        is_script = word.endswith(".py") and index > len(words) - len(sys.argv)
        if word == "--" or is_script:  # the remaining arguments belong to the user's program
            return
        if invitation and (invitation[1] or words[index - 1] == "--join"):
            begin = index if invitation[1] else index - 1
            arguments = [*words[1:begin], *words[index + 1 :]]
            host.restart_python(arguments, {"LASGD_INVITATION": invitation[2]})


if __name__ == "__main__":
    raise SystemExit(main())
