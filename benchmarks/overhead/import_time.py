"""What a program that imports torch pays for lasgd at its start.

Fresh processes import torch, then lasgd, and then ask for `lasgd.attach`, which loads all that averages. Importing
waits for nothing once the files are cached, so processor seconds are what a user waits for, and other programs on the
machine disturb them least.

    python benchmarks/overhead/import_time.py            25 processes, about a minute
    python benchmarks/overhead/import_time.py --quick    does it work?
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

BAR_S = 0.3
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
    """Processor seconds of each of the `STEPS` in a process of its own."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=120, stdout=subprocess.PIPE)
    return json.loads(done.stdout)


def main() -> int:
    arguments = arguments_for("import_time", __doc__).parse_args()
    processes = 2 if arguments.quick else 25
    times_s()  # writes bytecode and fills the file cache
    measured = [times_s() for _ in range(processes)]

    report = Report("import_time", run_card({"processes": processes}, [arguments.seed]))
    for step, values in zip(STEPS, zip(*measured, strict=True), strict=True):
        report.figures[f"{step}, s"] = spread(values)
    ours = spread([of_lasgd + of_attach for _, of_lasgd, of_attach in measured])
    among = (ours["min"], ours["max"])
    report.add(Bar("lasgd and lasgd.attach beside torch", ours["median"], at_most=BAR_S, unit=" s", among=among))
    return report.finish(where_to_store("import_time", arguments))


if __name__ == "__main__":
    sys.exit(main())
