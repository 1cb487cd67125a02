"""Injects two hundred faults into an elastic run of four ranks.

For twenty minutes, `lasgd chaos` kills and stalls ranks, injects NaN and adds joining ranks. A
fault-free baseline run with the same number of samples follows. The checks of `lasgd chaos` are the
bars of this benchmark.

    python benchmarks/resilience/soak.py                35 minutes
    python benchmarks/resilience/soak.py --reuse RUN    report on a finished `lasgd chaos`
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, make_parser, result_path, run_card

OPTIONS = {
    "ranks": 4,
    "kinds": "kill,hang,join,nan",
    "model": "cnn4",
    "batch-size": 16,
    "condition": "step=100ms",
}


def main() -> int:
    parser = make_parser("soak", __doc__)
    parser.add_argument(
        "--reuse", type=Path, metavar="RUN", help="the folder of a `lasgd chaos` that has ended"
    )
    arguments = parser.parse_args()
    options = OPTIONS | (
        {"seconds": 30, "number": 4} if arguments.quick else {"seconds": 1200, "number": 200}
    )
    with tempfile.TemporaryDirectory() as folder:
        out = arguments.reuse or Path(folder, "run")
        if arguments.reuse is None:
            flags = [f"--{name}={value}" for name, value in options.items()]
            subprocess.run(
                [sys.executable, "-m", "lasgd", "chaos", *flags, "--out", str(out)], check=False
            )
        verdict = json.loads((out / "chaos.json").read_text(encoding="utf-8"))
    report = Report("soak", run_card(options, [arguments.seed]))
    for check in verdict["checks"]:
        report.add(
            Bar(f"{check['claim']}: {check['found']}, expected {check['expected']}", check["holds"])
        )
    kinds = [fault["fault"].partition("=")[0] for fault in verdict["faults"]]
    report.figures = {"faults": {kind: kinds.count(kind) for kind in sorted(set(kinds))}}
    return report.finish(result_path("soak", arguments))


if __name__ == "__main__":
    sys.exit(main())
