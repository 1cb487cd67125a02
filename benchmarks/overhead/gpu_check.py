"""Checks the correctness and overhead of averaging on a CUDA device. Ranks are threads of one
process, over Gloo.

Correctness: one rank matches plain training bit for bit, and two ranks end identical (SGD, bf16,
channels_last, fused AdamW with a GradScaler, a CUDA graph, quantized averages, averages in host
memory). Corrections sum to zero while the GPU lags behind the host. Snapshots, merges and
corrections are ordered with the stream fences, and not without them. A rank with NaN parameters
recovers. The boost matches the CPU result.

Overhead: throughput retention with one, two and four ranks (ResNet-50 in bfloat16), device memory,
and the absence of device-wide synchronization.

    python benchmarks/overhead/gpu_check.py
        a few minutes; skipped without a GPU
    python benchmarks/overhead/gpu_check.py --device cpu --quick
        smoke test of the checks that apply to a CPU
"""

from __future__ import annotations

import gc
import json
import os
import statistics
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

# before CUDA starts: reproducible on several streams
os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")

import torch
from torch.nn import functional

import lasgd

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.recipe.models import build_model
from shared import gpu_correctness as correctness
from shared.gpu_jobs import JOBS, sgd
from shared.reporting import Bar, Report, make_parser, result_path, retention_bars, run_card, spread
from shared.resnet50 import parameter_bytes, seeded_resnet50
from shared.thread_ranks import run_ranks, synchronize_stream

MIN_RETENTION = 0.90
MB = 1_000_000
ALLOWANCE_BYTES = 16 * MB

OPTIONS = {
    "averages quantized on the device": {"wire": "int8"},
    "averages in the host's memory": {"averages_on": "host"},
    "averages in the host's memory, quantized": {"averages_on": "host", "wire": "int8"},
}
"""Averaging options that take a different code path on a GPU."""


class Workload:
    """The training job for the overhead measurements: ResNet-50 in bfloat16 on a GPU, or `cnn4` on
    a CPU.
    """

    def __init__(self, device: torch.device, quick: bool) -> None:
        self.device = device
        self.on_gpu = device.type == "cuda"
        self.batch_size = 64 if self.on_gpu else 8
        self.image_size = 224 if self.on_gpu else 32
        self.warm_up = 10 if self.on_gpu else 2
        self.steps = (20 if quick else 60) if self.on_gpu else (5 if quick else 30)
        self.pairs = 1 if quick else 3

    def rank(self, seed: int) -> tuple[torch.nn.Module, torch.optim.Optimizer, Callable[[], None]]:
        """Returns the model, the optimizer and the step function of one rank."""
        torch.manual_seed(0)
        model = (
            seeded_resnet50(0) if self.on_gpu else build_model("cnn4", num_classes=10, channels=3)
        )
        model = model.to(self.device, memory_format=torch.channels_last)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        torch.manual_seed(seed)
        images = torch.randn(
            self.batch_size, 3, self.image_size, self.image_size, device=self.device
        )
        images = images.to(memory_format=torch.channels_last)
        labels = torch.randint(0, 10, (self.batch_size,), device=self.device)

        def step() -> None:
            with torch.autocast(self.device.type, torch.bfloat16, enabled=self.on_gpu):
                loss = functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

        return model, optimizer, step


def steps_per_s(
    work: Workload, world_size: int, with_averaging: bool, fragments: int | str
) -> float:
    """Returns the total local steps per second of all ranks, after a warm-up."""
    jobs = [work.rank(seed) for seed in range(world_size)]
    begin = threading.Barrier(world_size)

    def time_steps(step: Callable[[], None]) -> float:
        for _ in range(work.warm_up):
            step()
        synchronize_stream(work.device)
        begin.wait(120.0)
        begin_s = time.perf_counter()
        for _ in range(work.steps):
            step()
        synchronize_stream(work.device)
        return work.steps / (time.perf_counter() - begin_s)

    def body(rank: int, group: GlooTransport) -> float:
        model, optimizer, step = jobs[rank]
        if not with_averaging:
            return time_steps(step)
        averaging = lasgd.attach(
            model,
            optimizer,
            samples=correctness.UNLIMITED_SAMPLES,
            batch_size=work.batch_size,
            group=group,
            config=lasgd.AveragingConfig(fragments=fragments),
        )
        with averaging:
            rate = time_steps(step)
        return rate

    return sum(run_ranks(world_size, work.device, body))


def retention(work: Workload, world_size: int) -> dict[str, Any]:
    """Measures the throughput with averaging relative to plain training, in pairs of runs with
    alternating order.
    """
    pairs: list[float] = []
    rates: dict[str, list[float]] = {"plain": [], "averaging": []}
    for number in range(work.pairs):
        for with_averaging in (False, True) if number % 2 == 0 else (True, False):
            rate = steps_per_s(work, world_size, with_averaging, "auto")
            rates["averaging" if with_averaging else "plain"].append(rate)
        pairs.append(rates["averaging"][-1] / rates["plain"][-1])
    s_per_step = {name: [world_size / rate for rate in values] for name, values in rates.items()}
    added_s = statistics.median(s_per_step["averaging"]) - statistics.median(s_per_step["plain"])
    return {
        "retention": spread(pairs),
        "s_per_step": s_per_step,
        "added_s_per_step": added_s,
        "ranks": world_size,
    }


def peak_bytes(work: Workload, fragments: int | None) -> int:
    """Returns the peak device memory of one rank over several steps.

    `fragments=None` disables averaging.
    """
    gc.collect()  # an averaging and its optimizer's hooks refer to each other
    torch.cuda.synchronize(work.device)
    torch.cuda.empty_cache()
    before = torch.cuda.memory_allocated(work.device)
    model, optimizer, step = work.rank(0)
    torch.cuda.reset_peak_memory_stats(work.device)

    def body(rank: int, group: GlooTransport) -> None:
        if fragments is None:
            for _ in range(work.warm_up):
                step()
            return
        averaging = lasgd.attach(
            model,
            optimizer,
            samples=correctness.UNLIMITED_SAMPLES,
            batch_size=1,
            group=group,
            config=lasgd.AveragingConfig(fragments=fragments),
        )
        with averaging:
            deadline_s = time.monotonic() + correctness.TIMEOUT_S
            steps = 0
            while (
                steps < work.warm_up or averaging.runtime.counters.staleness.merges < 2 * fragments
            ):
                step()
                synchronize_stream(work.device)
                steps += 1
                if time.monotonic() > deadline_s:
                    merges = averaging.runtime.counters.staleness.merges
                    raise RuntimeError(f"only {merges} merges in {steps} steps")

    run_ranks(1, work.device, body)
    torch.cuda.synchronize(work.device)
    return torch.cuda.max_memory_allocated(work.device) - before


def runtime_calls(device: torch.device, with_averaging: bool, steps: int) -> dict[str, int]:
    """Counts the CUDA synchronization calls in a profiler trace of `steps` local steps."""
    job = sgd(device, 0)

    def profile_steps() -> dict[str, int]:
        for _ in range(20):
            job.step()
        synchronize_stream(device)
        activities = [torch.profiler.ProfilerActivity.CPU]
        if device.type == "cuda":
            activities.append(torch.profiler.ProfilerActivity.CUDA)
        with torch.profiler.profile(activities=activities) as profile:
            for _ in range(steps):
                job.step()
                synchronize_stream(device)
        with tempfile.TemporaryDirectory(prefix="lasgd-trace-") as folder:
            path = Path(folder, "trace.json")
            profile.export_chrome_trace(str(path))
            events = json.loads(path.read_text(encoding="utf-8", errors="replace"))["traceEvents"]
        names = [event.get("name", "") for event in events if event.get("ph") == "X"]
        return {
            name: names.count(name)
            for name in ("cudaDeviceSynchronize", "cudaStreamSynchronize", "cudaEventSynchronize")
        }

    def body(rank: int, group: GlooTransport) -> dict[str, int]:
        if not with_averaging:
            return profile_steps()
        averaging = lasgd.attach(
            job.model,
            job.optimizer,
            samples=correctness.UNLIMITED_SAMPLES,
            batch_size=1,
            group=group,
            config=lasgd.AveragingConfig(fragments=2),
        )
        with averaging:
            before = averaging.runtime.run_state.round
            counts = profile_steps()
            counts["rounds"] = averaging.runtime.run_state.round - before
        return counts

    return run_ranks(1, device, body)[0]


def check_correctness(report: Report, device: torch.device, quick: bool) -> None:
    """Adds a bar for each correctness check. An exception fails only the check that raised it."""
    steps = 40 if quick else 200
    stream_delay = correctness.StreamDelay(device)
    checks: dict[str, Callable[[], correctness.Outcome]] = {}
    for name, make in JOBS.items():
        checks[f"one rank is plain training: {name}"] = lambda make=make: (
            correctness.one_rank_is_plain_training(make, device, steps)
        )
        checks[f"two ranks end identical: {name}"] = lambda make=make: (
            correctness.two_ranks_end_identical(make, device, steps)
        )
    for name, options in OPTIONS.items():
        checks[f"two ranks end identical: {name}"] = lambda options=options: (
            correctness.two_ranks_end_identical(sgd, device, steps, **options)
        )
    checks["corrections cancel while the device lags behind"] = lambda: (
        correctness.corrections_cancel(device, stream_delay, steps)
    )
    checks["the boost is that of a CPU"] = lambda: correctness.boost_matches_cpu(device)
    checks["fences keep the order"] = lambda: correctness.fences_keep_the_order(
        device, stream_delay
    )
    checks["a rank that holds NaN recovers"] = lambda: correctness.unhealthy_rank_recovers(
        device, steps
    )
    checks["nothing waits for the whole device"] = lambda: correctness.no_device_synchronization(
        device, stream_delay
    )
    for name, check in checks.items():
        try:
            holds, figures = check()
        except Exception as error:
            traceback.print_exc()
            holds, figures = False, {"error": f"{type(error).__name__}: {error}"}
        report.figures[name] = figures
        report.add(Bar(name, holds))


def check_cost(report: Report, device: torch.device, quick: bool) -> None:
    """Adds the bars on throughput retention, device memory and device-wide synchronization."""
    work = Workload(device, quick)
    for world_size in (1, 2, 4) if work.on_gpu else (1, 2):
        figures = retention(work, world_size)
        report.figures[f"retention, {world_size} rank(s)"] = figures
        for bar in retention_bars(
            f"retention, {world_size} rank(s) on the device", figures["retention"], MIN_RETENTION
        ):
            report.add(bar)
    if device.type != "cuda":
        report.notes.append(
            "device memory and synchronization calls are measured on a CUDA device only"
        )
        return
    baseline, model_bytes = peak_bytes(work, None), parameter_bytes(seeded_resnet50(0))
    for fragments in (1, 5):
        extra = peak_bytes(work, fragments) - baseline
        report.figures[f"device memory, F = {fragments}"] = {
            "extra_bytes": extra,
            "parameter_bytes": model_bytes,
        }
        allowed = (1 + 2 / fragments) * model_bytes + ALLOWANCE_BYTES
        report.add(
            Bar(
                f"device memory, F = {fragments}",
                round(extra / MB, 1),
                at_most=round(allowed / MB, 1),
                unit=" MB",
            )
        )
    # The profiler itself synchronises the device when it starts and stops, hence the comparison.
    calls = {
        name: runtime_calls(device, name == "averaging", 200) for name in ("plain", "averaging")
    }
    report.figures["runtime calls in a trace"] = calls
    extra_calls = (
        calls["averaging"]["cudaDeviceSynchronize"] - calls["plain"]["cudaDeviceSynchronize"]
    )
    has_averaged = calls["averaging"]["rounds"] >= 5
    what = "device-wide synchronizations that averaging adds to a trace"
    report.add(Bar(what, extra_calls if has_averaged else None, at_most=0))


def main(argv: Sequence[str] | None = None) -> int:
    """Checks one device; returns the exit code."""
    parser = make_parser("gpu_check", __doc__)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    arguments = parser.parse_args(argv)
    settings = {"quick": arguments.quick, "device": arguments.device}
    report = Report("gpu_check", run_card(settings, [arguments.seed]))
    if arguments.device == "cuda" and not torch.cuda.is_available():
        note = (
            "PyTorch finds no CUDA device here, so nothing was checked. On one, this command would "
            "compare averaged with plain training bit for bit, force the overlaps of snapshot, "
            "merge and correction, and measure retention, device memory and synchronization. "
            "`--device cpu` tries the checks that a CPU allows."
        )
        print(note)
        report.notes.append(note)
        return report.finish(arguments.out)
    device = (
        torch.device("cpu")
        if arguments.device == "cpu"
        else torch.device("cuda", torch.cuda.current_device())
    )
    if device.type == "cuda":
        report.card["device"] = torch.cuda.get_device_name(device)
        report.card["cuda"] = torch.version.cuda
        torch.backends.cudnn.benchmark = False
    else:
        torch.set_num_threads(1)
    torch.backends.cudnn.deterministic = True
    check_correctness(report, device, arguments.quick)
    torch.backends.cudnn.deterministic = False
    check_cost(report, device, arguments.quick)
    return report.finish(result_path("gpu_check", arguments, device.type == "cuda"))


if __name__ == "__main__":
    sys.exit(main())
