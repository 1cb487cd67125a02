"""Replaces DistributedDataParallel in the processes that a program of `-m lasgd.ddp` starts."""

import contextlib
import importlib
import os
import sys

if __name__ == "sitecustomize":
    # The program may also start the Python of another environment, which needs no lasgd.
    with contextlib.suppress(ImportError, SyntaxError):
        importlib.import_module("lasgd.ddp.patching").replace_class()

    # This module hides the environment's own sitecustomize, which must run too.
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    own = sys.modules.pop("sitecustomize")
    with contextlib.suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    sys.modules.setdefault("sitecustomize", own)
