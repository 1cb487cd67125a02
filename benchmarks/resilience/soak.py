"""What do two hundred faults cost a run of four ranks?

`lasgd chaos` kills ranks, has them stand still, fills them with NaN and lets others join, for twenty minutes, and then
trains calmly with as many samples. Its verdict becomes the bars here.

    python benchmarks/resilience/soak.py                    35 minutes
    python benchmarks/resilience/soak.py --reuse RUN        takes the folder of a `lasgd chaos` that has ended
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store

OPTIONS = {"ranks": 4, "kinds": "kill,hang,join,nan", "model": "cnn4", "batch-size": 16, "condition": "step=100ms"}


def main() -> int:
    parser = arguments_for("soak", __doc__)
    parser.add_argument("--reuse", type=Path, metavar="RUN", help="the folder of a `lasgd chaos` that has ended")
    arguments = parser.parse_args()
    options = OPTIONS | ({"seconds": 30, "number": 4} if arguments.quick else {"seconds": 1200, "number": 200})
    with tempfile.TemporaryDirectory() as folder:
        out = arguments.reuse or Path(folder, "run")
        if arguments.reuse is None:
            words = [f"--{name}={value}" for name, value in options.items()]
            subprocess.run([sys.executable, "-m", "lasgd", "chaos", *words, "--out", str(out)], check=False)
        verdict = json.loads((out / "chaos.json").read_text(encoding="utf-8"))
    report = Report("soak", run_card(options, [arguments.seed]))
    for check in verdict["checks"]:
        report.add(Bar(f"{check['claim']}: {check['found']}, expected {check['expected']}", check["holds"]))
    kinds = [fault["fault"].partition("=")[0] for fault in verdict["faults"]]
    report.figures = {"faults": {kind: kinds.count(kind) for kind in sorted(set(kinds))}}
    return report.finish(where_to_store("soak", arguments))


if __name__ == "__main__":
    sys.exit(main())
