"""Trains on one Linux and one Windows machine, and compares that with two Linux machines.

The Windows machine is Windows' own CPython and PyTorch under Wine, on the same host. Install it
with `python tests/support/wine.py install`. Nothing here is timed.

    python benchmarks/systems/linux_and_windows.py [--ddp]
"""

import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import wine
from program_runs import Cluster, Machine, have_same_weights
from shared.reporting import Bar, Report, make_parser, result_path, run_card

PROGRAMS = Path(__file__).with_name("programs")
EPOCHS, QUICK_EPOCHS = 5, 2
MAX_LOSS_PERCENT = 3
PLATFORMS = {"Linux": "linux", "Windows": "win32"}
MIXED_PAIRS = (("Linux", "Windows"), ("Windows", "Linux"))
CASES = {
    "dense rounds": ["--elastic", "attached.py", "--wire=fp32"],
    "sparse rounds": ["--elastic", "attached.py", "--wire=sparse"],
}


def machine_folder(folder: Path, system: str, index: int) -> Path:
    """Returns the working directory of a machine. Code page 1252 cannot encode its name."""
    return folder / f"{system} machine {index} Zoë 机"


def start_pair(
    cluster: Cluster, folder: Path, systems: Sequence[str], program: Sequence[str]
) -> list[Machine]:
    """Starts `lasgd run` on two machines, of which the first hosts the lighthouse."""
    machines = []
    for index, system in enumerate(systems):
        directory = machine_folder(folder, system, index)
        shutil.copytree(PROGRAMS, directory, dirs_exist_ok=True)
        lasgd = wine.command("lasgd") if system == "Windows" else [sys.executable, "-m", "lasgd"]
        options = ["--join=../invitation"]
        if index == 0:
            options = ["--machines=2", "--bind=127.0.0.1", "--port=0"]
            options.append("--invitation-file=../invitation")
        machines.append(cluster.start(directory.name, [*lasgd, "run", *options, *program]))
        machines[0].wait_until((folder / "invitation").exists)
    return machines


def wait_outcome(machines: Sequence[Machine], systems: Sequence[str]) -> dict[str, Any]:
    """Waits until both machines have succeeded, and returns what their programs have saved."""
    for machine in machines:
        machine.wait_succeeded()
    results = [machine.result for machine in machines]
    if [result["system"] for result in results] != [PLATFORMS[system] for system in systems]:
        raise RuntimeError(f"the programs did not run on {systems}: {results}")
    messages = re.findall("lasgd: (.*?)\r?\n", machines[0].output)
    return {"is_identical": have_same_weights(machines), "results": results, "messages": messages}


def train(folder: Path, systems: Sequence[str], program: Sequence[str]) -> dict[str, Any]:
    """Runs a program to its end on two machines."""
    # Two Linux machines would not be on one host, where they choose Gloo.
    environment = {} if "Windows" in systems else {"LASGD_TRANSPORT": "zeromq"}
    with Cluster(folder, environment) as cluster:
        return wait_outcome(start_pair(cluster, folder, systems, program), systems)


def resume_checkpoint(
    folder: Path, source: Path, systems: Sequence[str], program: Sequence[str]
) -> dict[str, Any]:
    """Gives the first machine the run folder of the machine `source`, and the second one none."""
    shutil.copytree(source / "run", machine_folder(folder, systems[0], 0) / "run")
    return train(folder, systems, program)


def has_resumed(outcome: dict[str, Any], earlier: dict[str, Any]) -> bool:
    """Returns whether both machines have continued the `earlier` run, which had half the budget."""
    earlier_loss = earlier["results"][0]["loss"]
    starts = [result["start"] for result in outcome["results"]]
    # The systems round differently when they evaluate the same weights.
    return outcome["is_identical"] and all(
        abs(start["loss"] - earlier_loss) < 1e-5 and start["progress"] >= 0.5 for start in starts
    )


def compare_case(report: Report, folder: Path, case: str, program: Sequence[str]) -> None:
    """Trains one case on all three pairs of systems, and adds its bars."""
    runs = report.figures[case] = {}
    for systems in (("Linux", "Linux"), *MIXED_PAIRS):
        name = " and ".join(systems)
        runs[name] = train(folder / name, systems, program)
    reference, *mixed = runs.values()
    if "--elastic" in program:
        is_identical = all(run["is_identical"] for run in mixed)
        report.add(Bar(f"{case}: identical final weights, with either system first", is_identical))
    else:
        is_averaged = not any("exact" in " ".join(run["messages"]) for run in mixed)
        report.add(Bar(f"{case}: averaged, with either system first", is_averaged))
    reference_loss = reference["results"][0]["loss"]
    changes = [100 * (run["results"][0]["loss"] / reference_loss - 1) for run in mixed]
    report.add(
        Bar(
            f"{case}: validation loss above that of two Linux machines",
            max(changes),
            at_most=MAX_LOSS_PERCENT,
            unit=" %",
            value_range=(min(changes), max(changes)),
        )
    )


def main() -> int:
    parser = make_parser("linux_and_windows", __doc__)
    parser.add_argument("--ddp", action="store_true", help="compare a DDP program instead")
    arguments = parser.parse_args()
    benchmark = "windows_ddp" if arguments.ddp else "linux_and_windows"
    if reason := wine.unavailable_reason():
        sys.exit(reason)
    epochs = QUICK_EPOCHS if arguments.quick else EPOCHS
    settings = {"epochs": epochs, "wine": wine.version(), "quick": arguments.quick}
    report = Report(benchmark, run_card(settings, [arguments.seed]))
    options = [f"--seed={arguments.seed}", f"--epochs={epochs}"]

    with tempfile.TemporaryDirectory(prefix="lasgd-") as name:
        folder = Path(name)
        if arguments.ddp:
            compare_case(report, folder, "DDP program", ["ddp_program.py", *options])
            return report.finish(result_path(benchmark, arguments))
        for case in CASES:
            compare_case(report, folder / case, case, [*CASES[case], *options])

        longer = [*CASES["dense rounds"], *options, f"--epochs={2 * epochs}"]
        for writer, reader in MIXED_PAIRS:
            pair = f"{writer} and {reader}"
            source = machine_folder(folder / "dense rounds" / pair, writer, 0)
            outcome = resume_checkpoint(folder / reader, source, (reader, writer), longer)
            report.figures[f"resumed on {reader}"] = outcome
            earlier = report.figures["dense rounds"][pair]
            what = f"{reader} resumes a checkpoint of {writer}, and sends it to the other machine"
            report.add(Bar(what, has_resumed(outcome, earlier)))
    return report.finish(result_path(benchmark, arguments))


if __name__ == "__main__":
    sys.exit(main())
