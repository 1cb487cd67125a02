"""Runs a DDP, FSDP2 or DeepSpeed program, and averages in the background on a slow network.

usage: torchrun ... -m lasgd.ddp SCRIPT [ARGUMENTS]
       torchrun ... -m lasgd.ddp -m MODULE [ARGUMENTS]

LASGD_DDP=exact, compressed or averaging forces that mode. Otherwise lasgd chooses by measuring.
LASGD_GRADIENT_BITS=4 or 8 sets the size of compressed gradients.
LASGD_DDP=off leaves the program as it is.
LASGD_DDP_TIMEOUT_S is the time after which a rank that does not respond ends the run. The default
is the timeout of the program's process group.
LASGD_RUN=FOLDER records the run for `lasgd watch` and TensorBoard.
LASGD_OPTIMIZER_FAMILY=unchanged leaves the optimizer's hyperparameters as they are.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from pathlib import Path

from lasgd.ddp import patching
from lasgd.errors import LasgdError
from lasgd.system.output import report
from lasgd.system.programs import run_module, run_script


def main() -> None:
    """Runs the program. Its exceptions and its exit code pass through."""
    patching.install()
    # Lightning and torch.multiprocessing start further ranks as child processes.
    if "LASGD_BOOTSTRAP" not in os.environ:
        os.environ.update(patching.bootstrap_variables(patching.__name__))
    try:
        _run(sys.argv[1:])
        if registration := sys.modules.get("lasgd.ddp.wrappers.registration"):
            registration.wait_ended()
        elif os.environ.get("RANK") == "0":
            report("nothing was averaged, because this process has not used DDP over all ranks")
    except BaseException as error:
        sys.last_value = error  # from which the other ranks learn at the exit why this one ends
        if isinstance(error, LasgdError):
            sys.exit(f"lasgd: {error}")
        raise


def _run(arguments: list[str]) -> None:
    match arguments:
        case [] | ["-m"]:
            sys.exit(__doc__)
        case ["-h" | "--help", *_]:
            print(__doc__)
        case [option, *rest] if option.startswith("--local") and rest:
            _run([*rest, option])  # torch.distributed.launch puts --local-rank=N first
        case ["-m", module, *_]:
            # Looking for a submodule would import its package before `sys.argv` is set.
            if importlib.util.find_spec(module.partition(".")[0]) is None:
                sys.exit(f"lasgd: the module {module} does not exist. Install it on this machine")
            run_module(arguments[1:])
        case [script, *_]:
            if not Path(script).exists():
                sys.exit(f"lasgd: the script {script} does not exist. For a module, use -m MODULE")
            del sys.path[0]  # the working directory, which only `python -m` adds
            run_script(arguments)


if __name__ == "__main__":
    main()
