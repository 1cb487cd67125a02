"""Installs lasgd's hooks in the Python processes of `lasgd run` and `-m lasgd.ddp`."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys

if __name__ == "sitecustomize":
    # The program may also start the Python of another environment, which needs no lasgd.
    with contextlib.suppress(ImportError, KeyError, SyntaxError):
        importlib.import_module(os.environ["LASGD_BOOTSTRAP"]).install()

    # This module hides the environment's own sitecustomize, which must run too.
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    own = sys.modules.pop("sitecustomize")
    with contextlib.suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    sys.modules.setdefault("sitecustomize", own)
