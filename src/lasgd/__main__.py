"""The commands `lasgd`, `python -m lasgd` and `torchrun -m lasgd train ...`."""

import os
import sys

if __name__ == "__main__" and sys.path[0] == os.getcwd():
    # `python -m` has put it there, and a numpy.py in it would be taken for the package
    sys.path.pop(0)

import signal

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.extras import require


def main() -> int:
    """Runs the command and returns its exit status.

    Ctrl-C ends it at once, even while packages are being imported.
    """
    # else the caller has it ignored
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # see lasgd.library.common.signals.exit_on_sigint
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    command = sys.argv[1:2]
    if command == ["run"]:  # it needs no extra
        from lasgd.commands.run import main as run_script

        return run_script(sys.argv[2:])
    try:
        require(
            "compare" if command in (["compare"], ["report"]) else "train",
            f"'{' '.join(['lasgd', *command])}'",
        )
    except ConfigurationError as error:
        print(f"lasgd: {error}", file=sys.stderr)
        return 2
    from lasgd.commands.app import main as run

    return run()


if __name__ == "__main__":
    raise SystemExit(main())
