"""Records the README's animation: an unchanged script on two emulated machines. Needs root.

Each machine is a network namespace with its own folder and a link of 100 Mbit/s, and its steps
are padded per sample, as on a GPU. Their output is stored with the time of each line, and drawn as
an animated SVG.

    python benchmarks/unchanged/recording.py
"""

from __future__ import annotations

import html
import shutil
import sys
import tempfile
import textwrap
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from example_diffs import EXAMPLES
from lasgd.emulation.network_namespaces import ShapedNetwork
from program_runs import TIMEOUT_S, Cluster, Machine
from shared.drawing import IMAGES, data_fingerprint
from shared.reporting import Bar, Report, make_parser, result_path, run_card

EPOCHS = 5
PROGRAM = ("--", "python", "digits.py", "--epochs", str(EPOCHS))
LINK_BYTES_PER_S = 12.5e6
PADDING = {"PYTHONPATH": str(Path(__file__).with_name("padding")), "SAMPLE_MS": "4"}

COLUMNS = 72
CHARACTER_PX = 7.25
LINE_PX = 16
MARGIN_PX = 12
PAUSE_S = 10.0
"""How long the last frame is shown."""

Transcript = list[tuple[float, str]]
"""The lines of one terminal, each with the seconds since the start of the first command."""


def record(folder: Path) -> list[Transcript]:
    """Returns the transcripts of both machines."""
    for name in ("0", "1"):
        (folder / name).mkdir()
        shutil.copy(EXAMPLES / "plain" / "digits.py", folder / name)
    machines: list[Machine] = []
    transcripts: list[Transcript] = []
    with ShapedNetwork(2, LINK_BYTES_PER_S) as network, Cluster(folder, PADDING) as cluster:
        begin_s = time.monotonic()

        def start(*options: str) -> None:
            name = str(len(machines))
            command = ["lasgd", "run", *options, *PROGRAM]
            prefix = [*network.command_prefix(len(machines)), "env", "PYTHONUNBUFFERED=1"]
            machines.append(cluster.start(name, [*prefix, *command]))
            transcripts.append([(time.monotonic() - begin_s, f"$ {' '.join(command)}")])

        # Only a terminal would show the invitation itself, because it holds the secret of the run.
        start("--machines", "2", "--invitation-file", "invitation")
        is_running = True
        while is_running and time.monotonic() < begin_s + TIMEOUT_S:
            time.sleep(0.05)
            is_running = any(machine.process.poll() is None for machine in machines)
            for machine, transcript in zip(machines, transcripts, strict=True):
                complete_lines = machine.output.split("\n")[:-1]
                for line in complete_lines[len(transcript) - 1 :]:
                    shown = line.replace(f"{machine.folder}/", "")
                    transcript.append((time.monotonic() - begin_s, shown))
            if len(machines) == 1 and "--join" in machines[0].output:
                shutil.copy(folder / "0" / "invitation", folder / "1")
                start("--join", "invitation")
        for machine in machines:
            machine.wait_succeeded()
    return transcripts


def draw(transcripts: Sequence[Transcript]) -> str:
    """Returns an SVG of terminals side by side, whose lines appear at their recorded times."""
    duration_s = max(transcript[-1][0] for transcript in transcripts) + PAUSE_S
    panel_px = COLUMNS * CHARACTER_PX + 2 * MARGIN_PX
    styles = []
    texts = []
    last_row = 0
    for index, transcript in enumerate(transcripts):
        x = index * (panel_px + MARGIN_PX) + MARGIN_PX
        texts.append(f'<text x="{x}" y="{MARGIN_PX + 10}" class="title">machine {index + 1}</text>')
        row = 2
        for time_s, line in transcript:
            name = f"line{len(styles)}"
            percent = 100 * time_s / duration_s
            styles.append(
                f"@keyframes {name} {{ 0% {{ opacity: 0 }} {percent:.1f}%, 100% {{ opacity: 1 }} }}"
                f" .{name} {{ animation: {name} {duration_s:.1f}s step-end infinite }}"
            )
            classes = f"{name} command" if line.startswith("$") else name
            for part in textwrap.wrap(line, COLUMNS, break_on_hyphens=False):
                y = MARGIN_PX + row * LINE_PX
                texts.append(f'<text x="{x}" y="{y}" class="{classes}">{html.escape(part)}</text>')
                row += 1
        last_row = max(last_row, row)

    height = MARGIN_PX + last_row * LINE_PX
    width = len(transcripts) * (panel_px + MARGIN_PX) - MARGIN_PX
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}">',
        f"<!-- {data_fingerprint(transcripts)} -->",
        "<style>",
        "text { font: 12px monospace; fill: #d0d7de; white-space: pre }",
        ".title { fill: #8b949e } .command { fill: #7ee787 }",
        "@media (prefers-reduced-motion: no-preference) {",
        *styles,
        "}",
        "</style>",
    ]
    for index in range(len(transcripts)):
        x = index * (panel_px + MARGIN_PX)
        lines.append(f'<rect x="{x}" width="{panel_px}" height="{height}" rx="6" fill="#161b22"/>')
    return "\n".join([*lines, *texts, "</svg>", ""])


def main() -> int:
    arguments = make_parser("recording", __doc__).parse_args()
    report = Report("recording", run_card({"epochs": EPOCHS, "link": "100 Mbit/s"}, []))
    with tempfile.TemporaryDirectory(prefix="lasgd-recording-") as folder:
        transcripts = record(Path(folder))
    rounded = [[(round(time_s, 1), line) for time_s, line in lines] for lines in transcripts]
    report.figures["transcripts"] = rounded
    was_helped = any("which saved" in line for _, line in transcripts[0])
    report.add(Bar("the second machine has helped", was_helped))
    (IMAGES / "two_machines.svg").write_text(draw(rounded), encoding="utf-8")
    return report.finish(result_path("recording", arguments))


if __name__ == "__main__":
    sys.exit(main())
