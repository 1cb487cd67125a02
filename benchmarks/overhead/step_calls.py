"""Counts what averaging adds to the training thread in a step, beside an earlier commit.

    python benchmarks/overhead/step_calls.py

Two ranks train GPT-2's tensors under the drop-in, on the simulated device. The counts are the calls
of Python and C functions and the kernel launches, each beyond those of DDP without its all-reduce,
and how often the search for writes reads the weights. They include the hooks on autograd's thread,
for which the training thread waits. The bars are for the median step. The mean also has the probes
that are frequent only in the first steps, which are those of this benchmark.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import simulated_device
from shared.reporting import FOLDER, Bar, Report, extract_commit, make_parser, result_path, run_card

NAME = "step_calls"
BASELINE = "d3e8b30f"
PROGRAM = Path(__file__).resolve().parent / "programs" / "counted.py"
LOOPS = ("one optimizer", "a closure", "two optimizers")
MAX_RATIO = 0.5
TIMEOUT_S = 900.0

Counts = dict[str, float]


def count(source: Path, mode: str, loop: str, size: list[int]) -> Counts:
    """Returns the counts of rank 0 per step, with the package in `source`."""
    with tempfile.TemporaryDirectory() as folder:
        variables = os.environ | simulated_device.environment("cuda")
        variables["PYTHONPATH"] = os.pathsep.join([str(source), variables["PYTHONPATH"]])
        variables |= {"LASGD_DDP": mode, "LASGD_WIRE": "int8", "GLOO_SOCKET_IFNAME": "lo"}
        variables |= {"OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
        command = [sys.executable, PROGRAM, f"file://{folder}/store", loop, *map(str, size)]
        ranks = [
            subprocess.Popen(
                command,
                env=variables | {"RANK": rank, "GROUP_RANK": rank},
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank in "01"
        ]
        first, _ = (rank.communicate(timeout=TIMEOUT_S)[0] for rank in ranks)
    return json.loads(re.findall("RESULT (.*)", first)[0])


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--baseline", default=BASELINE, help="the commit to compare with")
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--steps", type=int, default=11)
    parser.add_argument("--loops", nargs="+", choices=LOOPS, default=LOOPS)
    arguments = parser.parse_args()
    size = [64, 2] if arguments.quick else [arguments.width, arguments.steps]
    report = Report(NAME, run_card({"baseline": arguments.baseline, "width": size[0]}, [0]))
    current = FOLDER.parent / "src"
    with tempfile.TemporaryDirectory() as folder:
        baseline = extract_commit(arguments.baseline, Path(folder)) / "src"
        sources = {"baseline": baseline, "now": current}
        for loop in arguments.loops:
            plain = count(current, "off", loop, size)
            added = report.figures[loop] = {}
            for version, source in sources.items():
                counts = count(source, "averaging", loop, size)
                added[version] = {key: counts[key] - plain[key] for key in counts}
                print(f"    {loop}, {version}: {added[version]}", flush=True)

    figures = report.figures
    for loop, added in figures.items():
        for key in ("calls", "launches"):
            ratio = added["now"][key] / added["baseline"][key]
            report.add(Bar(f"{loop}: {key} beside the baseline's", ratio, at_most=MAX_RATIO))
        if loop != LOOPS[0] and LOOPS[0] in figures:
            ratio = round(added["now"]["reads"] / figures[LOOPS[0]]["now"]["reads"], 3)
            report.add(Bar(f"{loop}: reads beside those with one optimizer", ratio, at_most=1))
    return report.finish(result_path(NAME, arguments, arguments.width == 768))


if __name__ == "__main__":
    sys.exit(main())
