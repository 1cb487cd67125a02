"""Measures the time that importing lasgd adds to a program that already imports torch.

Fresh processes import torch and lasgd and then access `lasgd.attach`, which loads the runtime. CPU
time is measured: it equals the elapsed time once the files are cached, and is less sensitive to
other load.

    python benchmarks/overhead/import_time.py            25 processes, about a minute
    python benchmarks/overhead/import_time.py --quick    smoke test
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread

MAX_IMPORT_S = 0.3
STEPS = ("import torch", "import lasgd", "lasgd.attach")
PROGRAM = f"""
import json, time
times_s = [time.process_time()]
for step in {STEPS}:
    exec(step)
    times_s.append(time.process_time())
print(json.dumps([end_s - begin_s for begin_s, end_s in zip(times_s, times_s[1:])]))
"""


def times_s() -> list[float]:
    """Returns the CPU time of each statement in `STEPS`, executed in a fresh process."""
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM], check=True, timeout=120, stdout=subprocess.PIPE
    )
    return json.loads(process.stdout)


def main() -> int:
    arguments = make_parser("import_time", __doc__).parse_args()
    processes = 2 if arguments.quick else 25
    times_s()  # writes bytecode and fills the file cache
    measurements = [times_s() for _ in range(processes)]

    report = Report("import_time", run_card({"processes": processes}, [arguments.seed]))
    for step, values in zip(STEPS, zip(*measurements, strict=True), strict=True):
        report.figures[f"{step}, s"] = spread(values)
    total = spread([import_s + attach_s for _, import_s, attach_s in measurements])
    value_range = (total["min"], total["max"])
    report.add(
        Bar(
            "import time of lasgd and lasgd.attach after torch",
            total["median"],
            at_most=MAX_IMPORT_S,
            unit=" s",
            value_range=value_range,
        )
    )
    return report.finish(result_path("import_time", arguments))


if __name__ == "__main__":
    sys.exit(main())
