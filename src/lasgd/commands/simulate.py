"""The `lasgd simulate` command, which trains on a simulated cluster in virtual time."""

from __future__ import annotations

from typing import Annotated

from lasgd.commands.options import FLATTEN, CommonPath, resolve_settings
from lasgd.commands.unexpected_errors import report_unexpected_errors
from lasgd.commands.validation import check_simulation, collapse_nodes
from lasgd.errors import format_count
from lasgd.lab.recipe.settings import SimulationSettings, run_name
from lasgd.records.folder.lock import new_run_path, prepare_run_folder
from lasgd.system.interrupts import raise_on_sigint
from lasgd.system.output import fail_safe_output, print_line

HELP = (
    "Simulate a training run on a cluster, in one process on this machine.\n\n--ranks, --network "
    "and --compute describe the cluster. The simulation trains the real model, and reports its "
    "accuracy and the time that the cluster would need. --workers applies only to the evaluation; "
    "checkpoints, timeouts and --compile are ignored."
)


def simulate(
    *,
    settings: Annotated[SimulationSettings | None, FLATTEN] = None,
    out: CommonPath = None,
) -> int:
    """Runs `lasgd simulate` and returns its exit code.

    Args:
        out: Run folder for the results, new or empty. Default:
            runs/DATA-MODEL-ALGORITHM-virtual-TIME.
    """
    resolved = resolve_settings(settings, schema=SimulationSettings)
    resolved = collapse_nodes(resolved.model_copy(update={"ranks": resolved.world_size}))
    data_description = check_simulation(resolved)
    out = out or new_run_path(run_name(resolved))
    with prepare_run_folder(out):
        print_line(
            f"simulating {resolved.algorithm} on "
            f"{format_count(resolved.world_size, 'virtual rank')}, "
            f"condition {resolved.simulated_condition}; "
            f"results go to {out}"
        )
        print_line(data_description)
        with report_unexpected_errors(out), fail_safe_output():
            from lasgd.lab.simulator.recipe_run import run_simulation

            with raise_on_sigint():
                return run_simulation(resolved, out)
