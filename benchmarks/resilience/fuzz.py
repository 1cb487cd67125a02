"""Fuzzes every decoder of bytes from other processes with atheris, which is guided by the coverage
of lasgd's code.

An input fails if it raises anything but a LasgdError, breaks an assertion of its target in
tests/support/decoders, or exceeds the limits of time and memory. It is then saved in
tests/support/decoders/found, where the tests replay it. Decoders run one after the other. Their
results are added to the stored ones, so a measurement can be made in parts.

    python benchmarks/resilience/fuzz.py                          a million inputs per decoder
    python benchmarks/resilience/fuzz.py --decoders packets       only that decoder
    python benchmarks/resilience/fuzz.py --quick                  500 inputs per decoder
"""

import gc
import json
import multiprocessing
import os
import random
import re
import resource
import sys
import tempfile
from pathlib import Path
from typing import Any

import atheris
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

# The excluded modules only copy and format values. Their coverage would guide nothing, and would
# cost time.
with atheris.instrument_imports(
    include=["lasgd"], exclude=["lasgd.network.messaging.protocol", "lasgd.errors"]
):
    from decoders import TARGETS
    from decoders.target import FOUND, Target, mutate
from shared.reporting import Bar, Report, make_parser, result_path, run_card

INPUTS, QUICK_INPUTS = 1_000_000, 500
MAX_INPUT_BYTES, MAX_GROWTH_BYTES = 4096, 2**29
INPUTS_PER_PROCESS = 100_000
"""atheris 3.0 never frees the result of a comparison, which may be a tensor. So new processes
continue the corpus."""
TIMEOUT_S = 30
"""The limit for one input, which normally takes under a millisecond. It allows for a very busy
machine."""


def mutate_input(data: bytes, max_size: int, seed: int) -> bytes:
    """Applies libFuzzer's mutations of bytes, or equally often one that keeps the structure of the
    input.
    """
    if seed % 2:
        return atheris.Mutate(data, max_size)
    return mutate(data, random.Random(seed))[:max_size]


def run_libfuzzer(target: Target, inputs: int, seed: int, scratch: Path) -> None:
    """Fuzzes `target`, writes libFuzzer's output to `scratch`/log, and ends the process."""
    log = os.open(scratch / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log, stream.fileno())
    tempfile.tempdir = str(scratch)  # libFuzzer exits without any cleanup
    corpus = scratch / "corpus"
    corpus.mkdir(exist_ok=True)
    FOUND.mkdir(exist_ok=True)
    for index, data in enumerate([*target.seeds(), *target.found()]):
        (corpus / f"seed-{index}").write_bytes(data)
    options = {"runs": inputs, "seed": seed + 1, "max_len": MAX_INPUT_BYTES, "timeout": TIMEOUT_S}
    options |= {
        "artifact_prefix": FOUND / f"{target.name}-",
        "print_final_stats": 1,
        "report_slow_units": TIMEOUT_S,
    }
    flags = [f"-{option}={value}" for option, value in options.items()]
    with target.running() as run:
        # A limit of the address space also catches allocations that are never written to.
        limit_bytes = psutil.Process().memory_info().vms + MAX_GROWTH_BYTES
        resource.setrlimit(resource.RLIMIT_AS, (limit_bytes, limit_bytes))
        atheris.Setup([sys.argv[0], *flags, str(corpus)], run, custom_mutator=mutate_input)
        gc.freeze()  # or every full collection would traverse all of PyTorch
        atheris.Fuzz()


def fuzz(target: Target, inputs: int, seed: int) -> dict[str, Any]:
    """Fuzzes one target in forked processes, and returns its figures.

    Prints the end of the log after a failure.
    """
    with tempfile.TemporaryDirectory() as scratch:
        before, has_failed = os.times(), False
        for done in range(0, inputs, INPUTS_PER_PROCESS):
            arguments = (target, min(INPUTS_PER_PROCESS, inputs - done), seed + done, Path(scratch))
            process = multiprocessing.get_context("fork").Process(
                target=run_libfuzzer, args=arguments
            )
            process.start()
            process.join()
            if has_failed := process.exitcode != 0:
                break
        after, log = os.times(), Path(scratch, "log").read_text(errors="replace")
    if has_failed:
        print(log[-3000:])
    executed = re.findall(r"number_of_executed_units: (\d+)", log)
    edges = re.findall(r"cov: (\d+)", log)
    cpu_s = (
        after.children_user + after.children_system - before.children_user - before.children_system
    )
    return {
        "inputs": sum(map(int, executed)),
        "failed": has_failed,
        "covered edges": int(edges[-1]) if edges else 0,
        "CPU seconds": round(cpu_s, 1),
    }


def bars(figures: dict[str, Any], is_quick: bool) -> list[Bar]:
    result = [
        Bar(
            "decoders with a failing input",
            sum(each["failed"] for each in figures.values()),
            at_most=0,
        )
    ]
    for name in TARGETS:
        count = figures[name]["inputs"] if name in figures else None
        result.append(
            Bar(f"inputs of `{name}`", count, at_least=QUICK_INPUTS if is_quick else INPUTS)
        )
    return result


def main() -> int:
    parser = make_parser("fuzz", __doc__)
    parser.add_argument(
        "--decoders",
        nargs="+",
        choices=TARGETS,
        default=TARGETS,
        metavar="NAME",
        help="default: all",
    )
    parser.add_argument("--inputs", type=int, default=INPUTS, help="inputs per decoder")
    arguments = parser.parse_args()
    inputs = QUICK_INPUTS if arguments.quick else arguments.inputs
    path = result_path("fuzz", arguments)
    settings = {"inputs": inputs, "timeout_s": TIMEOUT_S, "max_growth_bytes": MAX_GROWTH_BYTES}
    card = run_card(settings, [arguments.seed])
    figures: dict[str, Any] = {}
    for name in arguments.decoders:
        outcome = fuzz(TARGETS[name], inputs, arguments.seed) | {"commit": card["commit"]}
        print(f"{name}: {outcome}", flush=True)
        # another part of the measurement may be running at the same time
        if path is not None and path.exists():
            figures = json.loads(path.read_text())["figures"]
        figures[name] = outcome
        if path is not None:  # so that an interrupted measurement keeps what it has
            Report("fuzz", card, figures, bars(figures, arguments.quick)).store(path)
    report = Report("fuzz", card, figures)
    for bar in bars(figures, arguments.quick):
        report.add(bar)
    return report.finish(path)


if __name__ == "__main__":
    sys.exit(main())
