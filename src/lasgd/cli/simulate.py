"""The command `lasgd simulate`, which runs `lasgd train` in virtual time, on a cluster that need not exist."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter

from lasgd.cli import config as sources
from lasgd.cli.checks import check, check_simulation
from lasgd.cli.nodes import with_a_rank_for_each_node
from lasgd.cli.unexpected_errors import report_unexpected_errors
from lasgd.errors import ConfigurationError, counted
from lasgd.processes.console import EscapingConsole
from lasgd.processes.output import escape_controls, fail_safe_output, print_line
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.settings import SimulationSettings, run_name
from lasgd.run_folder.lock import new_run_path, prepare_run_folder

HELP = (
    "Simulate a training run on a cluster that you do not have, in one process on this machine.\n\n"
    "--ranks, --network and --compute describe the cluster. The simulation really trains the model, and tells how long "
    "that would take on the cluster and how accurate the model becomes. With --no-gradients it tells only the speed. "
    "All ranks share the --workers; checkpoints, timeouts, --ema and --compile are ignored."
)

_ADVICE = Group("Advice", sort_key=2)
_OUT = "Folder for the results, new or empty. Default: runs/DATA-MODEL-ALGORITHM-virtual-TIME."
_ADVISE = "Simulate every algorithm on this cluster, without training, and print which to try first."
_RUN = "With --advise: folder of a finished run, to take step times, links, model size and batch size from."


def simulate(
    *,
    out: Annotated[Path | None, Parameter(group=sources.FILES, help=_OUT)] = None,
    advise: Annotated[bool, Parameter(group=_ADVICE, help=_ADVISE)] = False,
    run: Annotated[Path | None, Parameter(group=_ADVICE, help=_RUN)] = None,
    config: sources.ConfigFile = None,
    settings: Annotated[SimulationSettings | None, Parameter(name="*", group=Group("Settings", sort_key=3))] = None,
) -> int:
    """Simulates, as `HELP` describes, and returns the exit code. Raises LasgdError."""
    merged = sources.merged(settings, config, kind=SimulationSettings)
    from lasgd.cli.advise import check_is_read, described, print_advice  # imports torch

    chosen = frozenset(merged.model_fields_set)
    merged = with_a_rank_for_each_node(merged.model_copy(update={"ranks": merged.world_size}))
    if advise:
        if out is not None:
            raise ConfigurationError("--advise writes nothing, so --out has no meaning with it. Leave one of them out.")
        check_is_read(() if settings is None else settings.model_fields_set)
        check(merged)
        print_advice(merged, chosen, run, EscapingConsole())
        return 0
    if run is not None:
        raise ConfigurationError("--run works only with --advise, which reads the figures of that run.")
    check_simulation(merged)
    out = out or new_run_path(run_name(merged))
    with prepare_run_folder(out, None):
        print_line(
            f"simulating {merged.algorithm} on {counted(merged.world_size, 'virtual rank')}: {described(merged)}; "
            f"results go to {out}"
        )
        return _run(merged, out)


def _run(settings: SimulationSettings, out: Path) -> int:
    with report_unexpected_errors(out), fail_safe_output():
        from lasgd.lab.simulator.recipe_run import run_simulation

        with raise_on_sigint():
            code = run_simulation(settings, out)
    if code == INTERRUPTED:
        print(
            escape_controls(f"interrupted; {out} holds the results so far. A simulation cannot be resumed"),
            file=sys.stderr,
        )
    return code
