"""Compares a large all-reduce on the backend of `lasgd run` with one on Gloo. Needs root.

    python benchmarks/ddp/backend_rate.py

Two hosts have one core each and an unlimited link. The two backends take turns in the same
processes. The CPU time is split between ZeroMQ's threads, which encrypt and use the sockets, and
the threads of Python.
"""

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import SECRET, UNLIMITED, lasgd_run
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from shared.reporting import Bar, Report, make_parser, result_path, run_card

NAME = "backend_rate"
BUCKET_BYTES = 25 * 2**20
SIZES = {"a bucket of DDP": BUCKET_BYTES, "256 MB": 2**28}
REPETITIONS = 7
MIN_RATIO = 0.18


def zeromq_cpu_s() -> float:
    """Returns the CPU time of ZeroMQ's threads."""
    total_s = 0.0
    for thread in psutil.Process().threads():
        with contextlib.suppress(OSError):  # the thread may have ended
            if Path(f"/proc/self/task/{thread.id}/comm").read_text().startswith("ZMQ"):
                total_s += thread.user_time + thread.system_time
    return total_s


def time_all_reduce(group: dist.ProcessGroup, values: torch.Tensor) -> float:
    group.allreduce([torch.zeros(1)]).wait()
    begin_s = time.perf_counter()
    group.allreduce([values]).wait()
    return time.perf_counter() - begin_s


def run_rank(folder: str) -> None:
    dist.init_process_group("gloo")
    gloo = dist.ProcessGroupGloo(dist.FileStore(f"{folder}/store", 2), dist.get_rank(), 2)
    records = {}
    for name, n_bytes in SIZES.items():
        values = torch.zeros(n_bytes // 4)
        time_all_reduce(dist.group.WORLD, values)  # which opens the congestion window
        records[name] = record = {"gloo_s": [], "lasgd_s": [], "zeromq_cpu_s": []}
        for _ in range(REPETITIONS):
            record["gloo_s"].append(time_all_reduce(gloo, values))
            earlier_s = zeromq_cpu_s()
            record["lasgd_s"].append(time_all_reduce(dist.group.WORLD, values))
            record["zeromq_cpu_s"].append(zeromq_cpu_s() - earlier_s)
    print("RESULT", json.dumps(records), flush=True)


def measure() -> dict:
    cores = sorted(os.sched_getaffinity(0))
    with ShapedNetwork([UNLIMITED] * 2) as network, tempfile.TemporaryDirectory() as folder:
        processes = []
        for host in range(2):
            words = [*network.command_prefix(host), "taskset", "-c", str(cores[host % len(cores)])]
            words += [sys.executable, *lasgd_run(network, host), "--ranks=1", "--", sys.executable]
            words += [__file__, "--folder", folder]
            environment = os.environ | network.environment(host) | SECRET
            processes.append(subprocess.Popen(words, env=environment, stdout=subprocess.PIPE))
        outputs = [process.communicate(timeout=600)[0] for process in processes]
    return json.loads(re.findall(rb"RESULT (.*)", outputs[0])[0])


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--folder", help="run one rank, with Gloo's store in this folder")
    arguments = parser.parse_args()
    if arguments.folder:
        run_rank(arguments.folder)
        return 0
    report = Report(NAME, run_card({}, []), measure())
    for name, record in report.figures.items():
        pairs = zip(record["gloo_s"], record["lasgd_s"], strict=True)
        ratios = [gloo_s / lasgd_s for gloo_s, lasgd_s in pairs]
        extremes = min(ratios), max(ratios)
        what = f"{name}: share of Gloo's rate"
        report.add(Bar(what, statistics.median(ratios), at_least=MIN_RATIO, value_range=extremes))
        record["gigabytes_per_s"] = SIZES[name] / 1e9 / statistics.median(record["lasgd_s"])
        record["zeromq_share"] = sum(record["zeromq_cpu_s"]) / sum(record["lasgd_s"])
    return report.finish(result_path(NAME, arguments))


if __name__ == "__main__":
    sys.exit(main())
