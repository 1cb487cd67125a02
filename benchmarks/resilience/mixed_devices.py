"""Can a simulated CUDA device, a simulated MPS device and a CPU train one model, despite faults?

Each of the three is a machine with a real `lasgd run`, and each rounds differently. The MPS rank is
killed, the CUDA machine is frozen and its rank then killed, and finally all machines lose power and
resume from their checkpoints. The run has to keep the invariants of the fault simulation,
and the devices must record no hazard.

    python benchmarks/resilience/mixed_devices.py
        dense, quantized and boosted, and sparse rounds
    python benchmarks/resilience/mixed_devices.py --quick
        sparse rounds without faults

No real GPU takes part. shared/simulated_device/ says what the simulation covers.
"""

from __future__ import annotations

import itertools
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import simulated_device
from faults.invariants import Outcome
from faults.real_cluster import run_real
from faults.real_process import DEVICE_LOG
from faults.schedule import Fault, Schedule
from faults.workload import Workload
from shared.reporting import Bar, Report, make_parser, result_path, run_card

DEVICES = ("cuda", "mps", "cpu")
CASES: dict[str, dict[str, Any]] = {
    "dense": {"wire": "fp32"},
    "int8 with the boost": {"wire": "int8", "boost": 1.0},
    "sparse": {"wire": "sparse"},
}
FAULTS = (
    Fault("kill", (1,), at_s=0.0),
    Fault("freeze", (0,), at_s=0.0, duration_s=8.0),
    Fault("kill", (0,), at_s=0.0),
    Fault("crash", (0, 1, 2), at_s=0.0, duration_s=1.0),
)
"""Each follows the recovery from the previous one."""
SAMPLES = 1300
"""About twice what the ranks take before the crash, so that a checkpoint exists by then."""
STEP_S = 0.15
SECOND_THREAD = "second thread on MPS"


def make_schedule(case: str, seed: int, is_quick: bool) -> Schedule:
    workload = Workload(
        samples=120 if is_quick else SAMPLES,
        momentum=0.9,
        max_steps=512,
        matrix_size=64,
        **CASES[case],
    )
    faults = () if is_quick else FAULTS
    return Schedule((1, 1, 1), faults, workload, (STEP_S,), seed, devices=DEVICES)


def summarize(outcome: Outcome, folder: Path) -> dict[str, Any]:
    def details_of(kind: str) -> list[tuple[str, dict[str, Any]]]:
        events = [event for event in outcome.events if event.kind == kind]
        return [(device_of[event.process], event.details) for event in events]

    device_of = {
        event.process: DEVICES[event.details["machine"]]
        for event in outcome.events
        if event.kind == "started"
    }
    log = simulated_device.read_log(folder / DEVICE_LOG)
    attached = details_of("attached")
    before_resume = itertools.takewhile(lambda entry: not entry[1]["resumed_samples"], attached)
    means = defaultdict(list)
    for _, details in details_of("mean"):
        means[details["round"]].append(details["digest"])
    return {
        "violation": outcome.violation and str(outcome.violation),
        "hazards": sorted(set(log.hazards)),
        "processes_on_devices": Counter(log.kinds),
        "digests": {device: details["digest"] for device, details in details_of("finished")},
        "joined": sorted({device for device, details in before_resume if details["has_joined"]}),
        "resumed": sorted({device for device, details in attached if details["resumed_samples"]}),
        "rounds": Counter(details["wire"] for _, details in details_of("round")),
        "means_of_all_three": sum(len(digests) == len(DEVICES) for digests in means.values()),
        "different_means": [round_ for round_, digests in means.items() if len(set(digests)) > 1],
    }


def add_bars(report: Report, case: str, figures: dict[str, Any], has_faults: bool) -> None:
    hazards = figures["hazards"]
    second_threads = sum(hazard.kind == SECOND_THREAD for hazard in hazards)
    digests = figures["digests"]
    is_identical = set(digests) == set(DEVICES) and len(set(digests.values())) == 1
    has_used_devices = set(figures["processes_on_devices"]) == {"cuda", "mps"}

    report.add(Bar(f"{case}: both devices were used", has_used_devices))
    report.add(Bar(f"{case}: unordered accesses", len(hazards) - second_threads, at_most=0))
    report.add(Bar(f"{case}: accesses to MPS from a second thread", second_threads, at_most=0))
    report.add(Bar(f"{case}: identical final weights on all three", is_identical))
    different_means = len(figures["different_means"]) if figures["means_of_all_three"] else None
    report.add(Bar(f"{case}: rounds after which the means differ", different_means, at_most=0))
    report.add(Bar(f"{case}: all invariants hold", figures["violation"] is None))
    if has_faults:
        has_rejoined = {"cuda", "mps"} <= set(figures["joined"])
        report.add(Bar(f"{case}: both killed ranks have rejoined", has_rejoined))
        # The first machine to restart may resume alone, and the others then join it.
        report.add(Bar(f"{case}: the run has resumed after the crash", bool(figures["resumed"])))


def main() -> int:
    parser = make_parser("mixed_devices", __doc__)
    parser.add_argument("--case", choices=CASES, help="run only this one, and store nothing")
    arguments = parser.parse_args()
    reason = simulated_device.unavailable_reason()
    if reason is not None:
        parser.error(reason)
    cases = list(CASES)
    if arguments.case or arguments.quick:
        cases = [arguments.case or "sparse"]
    faults = [f"{fault.kind} {list(fault.machines)}" for fault in FAULTS]
    settings = {"devices": DEVICES, "faults": faults, "quick": arguments.quick}
    report = Report("mixed_devices", run_card(settings, [arguments.seed]))

    for case in cases:
        folder = Path(tempfile.mkdtemp(prefix="lasgd-mixed-devices-"))
        schedule = make_schedule(case, arguments.seed, arguments.quick)
        outcome = run_real(schedule, folder, is_sequential=True)
        report.figures[case] = summarize(outcome, folder)
        add_bars(report, case, report.figures[case], has_faults=not arguments.quick)
        if report.holds:
            shutil.rmtree(folder)
        else:
            (folder / "trace.txt").write_text(outcome.trace())
            print(f"the trace and the output of all commands are in {folder}", flush=True)
    return report.finish(result_path("mixed_devices", arguments, is_complete=not arguments.case))


if __name__ == "__main__":
    sys.exit(main())
