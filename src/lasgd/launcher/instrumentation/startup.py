"""Runs when a Python process of the command starts, and instruments PyTorch once it is imported.

Importing PyTorch here would slow down other processes, and precede the program's own environment
variables.
"""

from __future__ import annotations

import random
from typing import Any

from lasgd.launcher.instrumentation import private_files
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.processes.rank_process import exit_with_error
from lasgd.library.common.extras import require_torch
from lasgd.library.common.import_hooks import after_import

API_MODULE = "lasgd.library.api"


def install() -> None:
    """Seeds the process, and arranges for PyTorch to be patched.

    All machines get the same seed, so that a program without one makes the same validation split.
    """
    settings = ProgramSettings.from_environment()
    if settings is None:
        return

    def instrument(torch: Any) -> None:
        require_torch()
        from lasgd.launcher.instrumentation.torch_patches import patch_torch

        torch.manual_seed(settings.seed)
        patch_torch(settings)

    if settings.private_folder:
        private_files.redirect_writes(settings.private_folder, after_import)
    random.seed(settings.seed)
    after_import("numpy.random", lambda module: module.seed(settings.seed))
    after_import("torch", instrument)
    after_import(API_MODULE, _reject_attach)


def _reject_attach(_: object) -> None:
    exit_with_error(
        "the program calls lasgd.attach, which the command does not show. Repeat the command on "
        "every machine as: lasgd run --attach ..."
    )
