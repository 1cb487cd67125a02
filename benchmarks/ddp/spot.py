"""Measures jobs under `lasgd run --sync` on hosts that come and go. Needs root. Steps are padded.

trainers   Trainer with DDP, FSDP2 and ZeRO-2, and Lightning, on three hosts at D = 10. One job
           has a killed rank, a notice, a lost disk, a further machine and the loss of the first
           one. Its efficiency is relative to the same job without faults
restart    the time from a kill until the program's first line runs again, beside torchrun's
schedules  seeded schedules of such faults, with a DDP program that checks what it loads
speed      the steps of a DDP program at D = 10 while a large checkpoint travels
size       the launchers' memory, reads and traffic for 2 GB and 20,000 files, and for a tenth
"""

import functools
import itertools
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census.runs import efficiency
from ddp.hosts import PROGRAMS, UNLIMITED, link_for
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.system.tcp import reserve_port
from program_runs import OFFLINE
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options
from spot_jobs import PROGRAM, Job, run_schedule

NAME = "ddp_spot"
PARTS = ("trainers", "restart", "schedules", "speed", "size")
TRAINERS = ("ddp", "fsdp", "zero2", "lightning")
STEPS = 600
PADDING_S = 0.05
LLAMA_BYTES = 4 * 98_624
PROGRAM_BYTES = 4 * 74_240
STEP_S = 0.04
RESTARTS = 3
LARGE_BYTES = 10**9  # of each of two files
COSTS = ("first_start_s", "restart_s", "peak_mb", "read_mb")


@contextmanager
def hosted(hosts: int, link: Link, options: str, command: list[str]) -> Iterator[Job]:
    with (
        tempfile.TemporaryDirectory() as folder,
        ShapedNetwork([link] * hosts) as network,
        Job(Path(folder), options, command, network) as job,
    ):
        job.environment |= OFFLINE
        job.timeout_s = 900.0
        yield job


def train(trainer: str, seed: int, steps: int, has_faults: bool) -> dict:
    command = [str(PROGRAMS / "resumable_llama.py"), trainer, f"--steps={steps}", f"--seed={seed}"]
    command = [str(PROGRAMS / "as_on_gpus.py"), *command, f"--padding={PADDING_S}"]
    link = link_for(10, PADDING_S, LLAMA_BYTES, ranks=3)
    with hosted(3, link, "--machines=2:3 --max-restarts=20", command) as job:
        job.start(0, 1, 2)
        if has_faults:
            inject_all(job)
        codes = [job.wait_exit(host) for host in range(3)]
        assert codes == [0, 0, 0], job.describe()
        return {
            "loss": float(job.find(r"RESULT ([\d.]+)")[-1]),
            "starts": job.find(r"LOADED (\d+) on (\d)"),
            "last_line": job.output().splitlines()[-1],
        }


def inject_all(job: Job) -> None:
    def wait_trained(machines: int) -> None:
        """Waits until a start on this many machines is halfway to its second checkpoint."""
        job.wait_next(rf"LOADED \d+ on {machines}")
        job.wait_next("SAVED")
        job.wait_next("STEP", count=3)

    wait_trained(3)
    job.kill_ranks(1)
    wait_trained(3)
    job.notice(2)
    job.wait_exit(2)
    job.lose(2)
    wait_trained(2)
    job.start(2)
    wait_trained(3)
    job.lose(1)
    job.start(1)
    wait_trained(3)
    job.lose(0)
    job.start(0)


def measure_trainer(trainer: str, seed: int) -> dict:
    faulty = train(trainer, seed, STEPS, has_faults=True)
    whole, half = (train(trainer, seed, steps, False)["loss"] for steps in (STEPS, STEPS // 2))
    return faulty | {"whole": whole, "half": half}


def measure_restart(loses_machine: bool) -> dict:
    """The program prints the time of its first line, on the clock that all hosts share."""
    durations_s = []
    with hosted(3, UNLIMITED, "--machines=1:3", [PROGRAM]) as job:
        job.start(0, 1, 2)
        for _ in range(RESTARTS):
            job.wait_next(r"LOADED \d+ on 3")
            job.wait_next("SAVED", count=2)
            begin_s = time.perf_counter()
            (job.lose if loses_machine else job.kill_ranks)(2)
            durations_s.append(float(job.wait_next(r"LAUNCHED at ([\d.]+)")) - begin_s)
            if loses_machine:
                job.start(2)
    return {"restart_s": median(durations_s), "all_s": durations_s}


def measure_torchrun(loses_machine: bool) -> dict:
    """The same with a shared folder, once, because plain Gloo often fails after a restart."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        job = stack.enter_context(Job(Path(folder), "", []))
        with reserve_port() as port:
            rendezvous = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"]
        words = [sys.executable, "-u", "-m", "torch.distributed.run", "--nnodes=1:3", *rendezvous]
        for host in range(3):
            own = ["--max-restarts=3", "--local-addr=127.0.0.1", f"--rdzv-conf=is_host={host == 0}"]
            job.start_command(host, [*words, *own, PROGRAM], job.disk(0))
        job.wait_next("STEP", count=6)
        begin_s = time.perf_counter()
        (job.kill if loses_machine else job.kill_ranks)(2)
        return {"restart_s": float(job.wait_next(r"LAUNCHED at ([\d.]+)")) - begin_s}


def measure_schedule(seed: int, is_light: bool) -> dict:
    link = link_for(2, 0.02, PROGRAM_BYTES, ranks=3)
    with tempfile.TemporaryDirectory() as folder, ShapedNetwork([link] * 3) as network:
        try:
            return run_schedule(seed, Path(folder), is_light, None if is_light else network)
        except AssertionError as error:
            return {"violation": str(error) or "a file is missing"}


def read_counters(job: Job, host: int) -> dict:
    """Returns the totals of a host's launcher, and the bytes that the host has received."""
    process = psutil.Process(job.processes[host].pid)
    status = Path(f"/proc/{process.pid}/status").read_text()
    devices = Path(f"/proc/{process.pid}/net/dev").read_text()
    return {
        "peak_bytes": 1024 * int(re.findall(r"VmHWM:\s*(\d+)", status)[0]),
        "read_bytes": process.io_counters().read_chars,
        "received_bytes": sum(map(int, re.findall(r"^\s*(?!lo:)\S+:\s*(\d+)", devices, re.M))),
    }


def stored_bytes(job: Job, host: int) -> int:
    usage = ["du", "-sb", job.disk(host) / "out"]
    return int((subprocess.run(usage, capture_output=True).stdout or b"0").split()[0])


def measure_speed() -> dict:
    """Compares 400 steps before the first checkpoint with 400 during its transfer."""
    link = link_for(10, STEP_S, PROGRAM_BYTES)
    command = [PROGRAM, "--interval=500", f"--step-s={STEP_S}", "--bytes=20000000"]
    with hosted(2, link, "--machines=2", command) as job:
        job.start(0, 1)
        marks = []
        for step in (90, 490, 550, 950):
            time_s = float(job.wait_next(rf"STEP {step} at ([\d.]+)"))
            marks.append((time_s, read_counters(job, 1)["received_bytes"], stored_bytes(job, 1)))
        assert job.find("averaging in"), job.describe()
    before, _, during = (
        [end - begin for begin, end in zip(*pair, strict=True)]
        for pair in itertools.pairwise(marks)
    )
    return {
        "speed": before[0] / during[0],
        "rounds_before": before[1] / before[0] / link.up_bytes_per_s,
        "link_during": during[1] / during[0] / link.up_bytes_per_s,
        "files_during": during[2] / during[0] / link.up_bytes_per_s,
    }


def measure_size(large_bytes: int, files: int) -> dict:
    """A folder is copied before the first start, and then stays as it is beside new checkpoints."""
    with hosted(2, UNLIMITED, "--machines=2 --max-restarts=1", [PROGRAM, "--interval=100"]) as job:
        for number in range(files):
            path = job.disk(0) / "out" / "earlier" / str(number % 100) / str(number)
            path.parent.mkdir(parents=True, exist_ok=True)
            with open(path, "wb") as file:
                file.write(b"%d" % number)
                file.truncate(large_bytes)
        job.start(0, 1)
        begin_s = time.perf_counter()
        first_start_s = float(job.wait_next(r"LAUNCHED at ([\d.]+)")) - begin_s
        job.wait_next("SAVED")
        before = [read_counters(job, host) for host in range(2)]
        job.wait_next("SAVED", count=2)
        job.wait_next("STEP", count=5)
        after = [read_counters(job, host) for host in range(2)]
        begin_s = time.perf_counter()
        job.kill_ranks(1)
        restart_s = float(job.wait_next(r"LAUNCHED at ([\d.]+)")) - begin_s
        loaded = int(job.wait_next(r"LOADED (\d+)"))
        peak_bytes = max(read_counters(job, host)["peak_bytes"] for host in range(2))
        job.finish()
        assert len(list(job.disk(1).glob("out/earlier/*/*"))) == files
    pairs = zip(before, after, strict=True)
    return {
        "peak_mb": peak_bytes / 1e6,
        "read_mb": max(end["read_bytes"] - begin["read_bytes"] for begin, end in pairs) / 1e6,
        "first_start_s": first_start_s,
        "restart_s": restart_s,
        "loaded": loaded,
    }


def bars(runs: Runs) -> Iterator[Bar]:
    for trainer in TRAINERS:
        if own := [run for name, run in runs.items() if name.startswith(f"{trainer}, seed")]:
            losses = ([run[key] for run in own] for key in ("loss", "whole", "half"))
            yield Bar(f"{trainer}: efficiency with five faults", efficiency(*losses), at_least=0.9)
    for name, run in runs.items():
        if name.startswith("restart"):
            yield Bar(name, run["restart_s"], at_most=5, unit=" s")
    if schedules := [run for name, run in runs.items() if name.startswith("schedule")]:
        violations = sum("violation" in run for run in schedules)
        yield Bar(f"violations in {len(schedules)} schedules", violations, at_most=0)
    if "speed" in runs:
        yield Bar("speed while a checkpoint travels", runs["speed"]["speed"], at_least=0.9)
    for name, run in runs.items():
        if "loaded" in run:
            yield Bar(f"{name}: the step of the restart, after 350", run["loaded"], at_least=200)
    if {"2 GB", "20 MB"} <= runs.keys():
        growth = runs["2 GB"]["peak_mb"] - runs["20 MB"]["peak_mb"]
        yield Bar("further memory for files of 1 GB", growth, at_most=100, unit=" MB")
        yield Bar("reads beside 2 GB of unchanged files", runs["2 GB"]["read_mb"], None, 20, " MB")
    for tenth, whole in (("200 MB", "2 GB"), ("2,000 files", "20,000 files")):
        if {tenth, whole} <= runs.keys():
            growth = max(runs[whole][key] / runs[tenth][key] for key in COSTS)
            yield Bar(f"the largest cost of {whole} over that of {tenth}", growth, at_most=10)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=TRAINERS)
    parser.add_argument("--schedules", type=int, default=50)
    parser.add_argument("--light", action="store_true", help="schedules without PyTorch")
    arguments = parser.parse_args()
    is_light = arguments.light or arguments.quick
    seed = arguments.seed
    bind = functools.partial
    faults = {"a killed rank": False, "a lost machine": True}
    parts = {
        "trainers": {
            f"{each}, seed {seed}": bind(measure_trainer, each, seed) for each in arguments.trainers
        },
        "restart": {
            f"{name} after {fault}": bind(measure, loses_machine)
            for name, measure in (("restart", measure_restart), ("torchrun", measure_torchrun))
            for fault, loses_machine in faults.items()
        },
        "schedules": {
            f"schedule {each}{', light' * is_light}": bind(measure_schedule, each, is_light)
            for each in range(1 if arguments.quick else arguments.schedules)
        },
        "speed": {"speed": measure_speed},
        "size": {
            "20 MB": bind(measure_size, LARGE_BYTES // 100, 2),
            "200 MB": bind(measure_size, LARGE_BYTES // 10, 2),
            "2 GB": bind(measure_size, LARGE_BYTES, 2),
            "2,000 files": bind(measure_size, 300, 2_000),
            "20,000 files": bind(measure_size, 300, 20_000),
        },
    }
    stored = StoredRuns(NAME, arguments, run_card({"padding_s": PADDING_S}, [seed]), bars)
    for part in ["schedules"] if arguments.quick else arguments.parts:
        stored.measure(parts[part])
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
