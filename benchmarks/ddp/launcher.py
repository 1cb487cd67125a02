"""Checks `lasgd run` with a small DDP program. Needs root, tcpdump and sshd.

start     the time from the command to the first step, against torchrun
capture   the ports and the readable content of its traffic, against torchrun
backend   every collective against Gloo, with each --python
faults    kills, freezes, partitions, exceptions, Ctrl-C and outages
ssh       --hosts, with each way in which a run may end
"""

import functools
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "benchmarks"), str(ROOT / "tests" / "support")]

import torch

from ddp.hosts import PORT, SECRET, behind_nat
from ddp.launcher_faults import FAULTS, LINK, NAMES, PROGRAM, run_fault, start_hosts
from ddp.launcher_ssh import ENDINGS, run_ssh
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from program_runs import Cluster, Machine
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

# ruff: noqa: E402

NAME = "ddp_launcher"
FAULT_SEEDS = range(4)
LAYOUTS = ((1, 1), (2, 1), (1, 1, 1))
"""The ranks of each machine."""
MARKER = b"AMARKERB"


def start_torchrun(cluster: Cluster, network: ShapedNetwork) -> list[Machine]:
    options = [
        "-m",
        "torch.distributed.run",
        "--nnodes=2",
        "--master-addr",
        network.rank_address(0),
    ]
    machines = []
    for host, name in enumerate(NAMES):
        words = [*network.command_prefix(host), sys.executable, *options, f"--node-rank={host}"]
        machines.append(cluster.start(name, [*words, "-m", "lasgd.ddp", PROGRAM]))
    return machines


def watch_run(uses_torchrun: bool, folder: Path) -> tuple[float, Path]:
    """Returns the seconds until the first step, and a capture of the first host's traffic."""
    links = ShapedNetwork([LINK] * 2) if uses_torchrun else behind_nat(2, LINK)
    variables = SECRET | {"LASGD_DDP": "averaging"}
    with links as network, Cluster(folder, variables | network.environment(0)) as cluster:
        words = ["tcpdump", "-Zroot", "-U", "--immediate-mode", "-ilink0", "-wpackets", "ip"]
        capture = cluster.start("capture", [*network.command_prefix(0), *words])
        capture.wait_until(lambda: "listening" in capture.output)
        begin_s = time.perf_counter()
        first, second = (start_torchrun if uses_torchrun else start_hosts)(cluster, network)
        first.wait_until(lambda: "STEP 0" in first.output)
        start_s = time.perf_counter() - begin_s
        first.wait_until(lambda: "STEP 30" in first.output)
        (first.folder / "stop").touch()
        first.wait_succeeded()
        second.wait_succeeded()
        capture.process.terminate()  # a kill could cut off the last packet
        capture.wait_succeeded()
    return start_s, capture.folder / "packets"


def time_start(folder: Path) -> dict:
    torchrun_s, _ = watch_run(True, folder / "torchrun")
    own_s, _ = watch_run(False, folder / "lasgd")
    return {"torchrun_s": torchrun_s, "lasgd_run_s": own_s}


def check_capture(folder: Path) -> dict:
    _, control = watch_run(True, folder / "torchrun")
    _, own = watch_run(False, folder / "lasgd")
    # Attempts to connect directly remain unanswered. The emulated switch has no address, and its
    # kernel driver announces multicast groups.
    others = f"not port {PORT} and not src 0.0.0.0 and not tcp[tcpflags] == tcp-syn"
    listing = subprocess.check_output(["tcpdump", "-Zroot", "-nr", own, others], text=True)
    secret = SECRET["LASGD_SECRET"]
    texts = (MARKER, secret.encode(), bytes.fromhex(secret), b"controlled", b"desktop")
    checks = {
        "readable under torchrun": MARKER in control.read_bytes(),
        "one port": not listing,
        "nothing readable": not any(text in own.read_bytes() for text in texts),
    }
    return {"checks": checks, "bytes": own.stat().st_size, "other packets": listing}


def call_collectives(python: str, layout: Sequence[int], folder: Path) -> list:
    """Returns each rank's outputs of all collectives. A single machine has Gloo."""
    program = [str(ROOT / "tests" / "support" / "backend_program.py"), str(folder)]
    asked, used = ("nccl", "lasgd") if len(layout) > 1 else ("gloo", "gloo")
    variables = {"PYTHONPATH": str(ROOT / "src"), "BACKEND": asked, "GLOO_SOCKET_IFNAME": "lo"}
    options = [f"--machines={len(layout)}", "--port=0", "--invitation-file=../invitation"]
    with Cluster(folder, variables) as cluster:
        machines = []
        for index, ranks in enumerate(layout):
            if machines:
                machines[0].wait_until((folder / "invitation").exists)
                options = ["--join=../invitation"]
            words = [python, "-m", "lasgd", "run", *options, f"--ranks={ranks}", *program]
            machines.append(cluster.start(str(index), words))
        for machine in machines:
            machine.wait_succeeded()
            assert re.search(f"backend {used}", machine.output), machine.output
    return [torch.load(folder / f"{rank}.pt") for rank in range(sum(layout))]


def compare_backend(python: str, layout: Sequence[int], folder: Path) -> dict:
    """Raises AssertionError if an output differs from Gloo's by more than rounding."""
    own = call_collectives(python, layout, folder / "lasgd")
    gloo = call_collectives(sys.executable, [sum(layout)], folder / "gloo")
    torch.testing.assert_close(own, gloo)
    return {"checks": {"equal to Gloo": True}, "outputs": sum(map(len, own))}


def list_runs(pythons: Sequence[str]) -> Iterator[tuple[str, Callable, tuple]]:
    for repetition in range(3):
        yield f"start: {repetition}", time_start, ()
    yield "capture: two hosts", check_capture, ()
    for python in pythons:
        code = "from importlib.metadata import version; print(version('torch'), end='')"
        version = subprocess.check_output([python, "-c", code], text=True)
        for layout in LAYOUTS:
            yield f"backend: PyTorch {version}, {layout}", compare_backend, (python, layout)
    for seed in FAULT_SEEDS:
        for fault in FAULTS:
            yield f"faults: {fault}, {seed}", run_fault, (fault, seed)
    for ending in ENDINGS:
        yield f"ssh: {ending}", run_ssh, (ending,)


def in_new_folder(function: Callable, *arguments: object) -> dict:
    with tempfile.TemporaryDirectory() as folder:
        return function(*arguments, Path(folder))


def bars(runs: Runs) -> Iterator[Bar]:
    delays_s = [
        run["lasgd_run_s"] - run["torchrun_s"] for run in runs.values() if "torchrun_s" in run
    ]
    delay_s = statistics.median(delays_s) if delays_s else None
    yield Bar("start: later than under torchrun", delay_s, at_most=3, unit=" s")
    for part in ("capture", "backend", "faults", "ssh"):
        holds = [all(run["checks"].values()) for name, run in runs.items() if name.startswith(part)]
        failed = holds.count(False) if holds else None
        yield Bar(f"{part}: runs that fail a check, of {len(holds)}", failed, at_most=0)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--matching", default="", help="a pattern for the names of the runs")
    parser.add_argument("--python", nargs="+", default=[sys.executable])
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({}, list(FAULT_SEEDS)), bars)
    runs = {}
    for name, function, given in list_runs(arguments.python):
        if re.search(arguments.matching, name):
            runs[name] = functools.partial(in_new_folder, function, *given)
    for name in [name for name in runs if name.startswith("start")]:  # never at the same time
        stored.measure({name: runs.pop(name)})
    stored.measure(runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
