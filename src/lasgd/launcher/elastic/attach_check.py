"""Refuses a program of `lasgd run --elastic` that trains without having called `attach`.

Its ranks would train separate models, and the launcher would notice that only at their exit. The
check is installed in each Python process of a rank, since a shell script may start the training.
"""

from __future__ import annotations

import functools
from typing import Any, NoReturn

from wrapt import register_post_import_hook

from lasgd.ddp.patching import bootstrap_variables
from lasgd.errors import ConfigurationError
from lasgd.system.launcher_protocol import is_attach_missing

NOT_ATTACHED = (
    "the program takes an optimizer step without having called lasgd.attach, so every rank would "
    "train its own model. For a DDP, FSDP2 or DeepSpeed program, replace --elastic with "
    "--machines MIN:MAX (docs/how-to/unattended.md). Otherwise call lasgd.attach before the first "
    "step, or lasgd.connect if some steps must precede attach"
)


def check_variables() -> dict[str, str]:
    """Returns the environment variables that make the processes of a rank call `install`."""
    return bootstrap_variables(__name__)


def install() -> None:
    """Installs the check once the program has imported PyTorch."""
    register_post_import_hook(_AttachCheck, "torch")


class _AttachCheck:
    def __init__(self, torch: Any):
        from torch.optim.optimizer import register_optimizer_step_pre_hook

        self._has_stepped = False
        # Unlike a method, a partial accepts the attribute that the decorator sets.
        hook = functools.partial(self._before_step)
        register_optimizer_step_pre_hook(torch._disable_dynamo(hook))

    def _before_step(self, *_: Any) -> None:
        if not self._has_stepped and is_attach_missing():
            _refuse()
        self._has_stepped = True


def _refuse() -> NoReturn:
    """Exits with an error that the launcher prints. An exception could be caught by the program."""
    # `python -m` warns if its module has already been imported at the start of the interpreter.
    from lasgd.launcher.processes.rank_main import exit_immediately, record_error

    record_error(ConfigurationError(NOT_ATTACHED))
    exit_immediately(1)
