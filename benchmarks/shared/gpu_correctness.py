"""The correctness checks of gpu_check.py. Each returns whether it holds, and its measurements.

The verdict is None if the check does not apply to the device, or if the job is not reproducible
even without averaging.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

import lasgd
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.core.algorithm_requests import AllReduceResult
from lasgd.library.core.boost_preconditioner import BoostPreconditioner
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.status_header import RankStatusField
from lasgd.library.runtime.averaging import Averaging
from shared.attach_options import attach_arguments
from shared.gpu_jobs import BATCH_SIZE, Job, JobFactory, sgd
from shared.replica_digests import wait_identical
from shared.thread_ranks import run_ranks, synchronize_stream

Outcome = tuple[bool | None, dict[str, Any]]
UNLIMITED_SAMPLES = 10**12
"""A sample budget that is never reached, so that each check controls the number of steps."""

TIMEOUT_S = 20.0


class StreamDelay:
    """Delays a CUDA stream with a sleep kernel. Does nothing on a CPU."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._cycles_per_s = 0.0
        if device.type == "cuda":
            for cycles in (1_000_000, 100_000_000):  # the first loads the kernel
                begin = torch.cuda.Event(enable_timing=True)
                end = torch.cuda.Event(enable_timing=True)
                begin.record()
                torch.cuda._sleep(cycles)
                end.record()
                end.synchronize()
                self._cycles_per_s = cycles / (begin.elapsed_time(end) / 1e3)

    def spin(self, seconds: float) -> None:
        """Enqueues a sleep kernel on the current stream without blocking."""
        if self._device.type == "cuda":
            torch.cuda._sleep(int(seconds * self._cycles_per_s))


def train(
    job: Job, group: GlooTransport, steps: int, device: torch.device, **options: Any
) -> Averaging:
    """Takes `steps` local steps with the given averaging options and waits for the final average.

    Raises RuntimeError if the replicas differ afterwards.
    """
    averaging = lasgd.attach(
        job.model,
        job.optimizer,
        samples=UNLIMITED_SAMPLES,
        batch_size=BATCH_SIZE,
        group=group,
        **attach_arguments(**{"fragments": 2} | options),
    )
    with averaging:
        for number in range(steps):
            if number == steps - 1:
                synchronize_stream(device)  # the flags of skipped steps have arrived by then
            job.step()
            if not job.runs_hooks:
                averaging.step_boundary()
            _wait_rounds_halfway(averaging, number, steps)
        averaging.runtime.wait_end()
        if not wait_identical(averaging, TIMEOUT_S):
            raise RuntimeError("the ranks' digests differ")
    return averaging


def _wait_rounds_halfway(averaging: Averaging, number: int, steps: int) -> None:
    """Waits for four rounds at the halfway step, so that even a tiny model merges at least once."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while (
        number == steps // 2
        and averaging.runtime.run_state.round < 4
        and time.monotonic() < deadline_s
    ):
        time.sleep(0.001)


def one_rank_is_plain_training(make: JobFactory, device: torch.device, steps: int) -> Outcome:
    """One rank's parameters after `steps` steps equal those of the same loop without averaging, bit
    for bit.
    """

    def plain() -> list[Tensor]:
        job = make(device, 0)

        def body(rank: int, group: GlooTransport) -> list[Tensor]:
            for _ in range(steps):
                job.step()
            synchronize_stream(device)
            return _copies(job.model)

        return run_ranks(1, device, body)[0]

    job = make(device, 0)

    def with_averaging(rank: int, group: GlooTransport) -> tuple[list[Tensor], Averaging]:
        averaging = train(job, group, steps, device)
        synchronize_stream(device)
        return _copies(job.model), averaging

    first, again = plain(), plain()
    [(values, averaging)] = run_ranks(1, device, with_averaging)
    counted_right = averaging.runtime.counters.samples == BATCH_SIZE * (
        steps - len(job.skipped_steps)
    )
    figures = {
        "steps": averaging.runtime.counters.local_steps,
        "rounds": averaging.runtime.run_state.round,
        "merges": averaging.runtime.counters.staleness.merges,
        "samples_counted_right": counted_right,
        "is_reproducible_without_averaging": _equal(first, again),
    }
    is_equal = _equal(first, values)
    figures["is_equal"] = is_equal
    if not figures["is_reproducible_without_averaging"]:
        return (None if counted_right else False), figures
    return is_equal and counted_right and averaging.runtime.counters.staleness.merges > 0, figures


def two_ranks_end_identical(
    make: JobFactory, device: torch.device, steps: int, **options: Any
) -> Outcome:
    """Two ranks with different data and numbers of steps end with the same finite values, and have
    averaged.
    """
    # CUDA graphs must be captured before threads start
    jobs = [make(device, rank) for rank in range(2)]
    start = _copies(jobs[0].model)

    def body(rank: int, group: GlooTransport) -> Averaging:
        return train(jobs[rank], group, steps + 10 * rank, device, **options)

    runs = run_ranks(2, device, body)
    values = [_copies(job.model) for job in jobs]
    counted = [
        run.runtime.counters.samples == BATCH_SIZE * (steps + 10 * r - len(jobs[r].skipped_steps))
        for r, run in enumerate(runs)
    ]
    figures = {
        "rounds": runs[0].runtime.run_state.round,
        "merges": [run.runtime.counters.staleness.merges for run in runs],
        "staleness_steps": [run.runtime.counters.staleness.mean_steps for run in runs],
        "identical": _equal(*values)
        and runs[0].runtime.replica.layout.content_digest()
        == runs[1].runtime.replica.layout.content_digest(),
        "finite": all(bool(torch.isfinite(tensor).all()) for tensor in values[0]),
        "has_trained": not _equal(values[0], start),
        "samples_counted_right": all(counted),
    }
    is_valid = all(
        figures[key] for key in ("identical", "finite", "has_trained", "samples_counted_right")
    )
    return is_valid and all(run.runtime.counters.staleness.merges > 0 for run in runs), figures


def corrections_cancel(device: torch.device, stream_delay: StreamDelay, steps: int) -> Outcome:
    """Checks that the final average is the start plus the mean local update while the GPU lags
    behind the host.

    With constant gradients c_i, every element must end at x = x_0 - lr/2 (k_0 c_0 + k_1 c_1). A
    correction that is lost or applied twice on one rank moves x by at least lr |c_0 - c_1| / 4, for
    a staleness of one step. Rounding moves it by half an ulp per operation.
    """
    lr, sizes, max_lag_steps = 2.0**-6, (200, 150), 4
    counts = [max(20, steps * size // 200) for size in sizes]
    models = [nn.Linear(512, 512, bias=False).to(device) for _ in range(2)]
    start = models[0].weight.detach().clone().double()
    gradients = [torch.full_like(models[0].weight, value) for value in (1.0, -0.5)]

    def body(rank: int, group: GlooTransport) -> Averaging:
        optimizer = torch.optim.SGD(models[rank].parameters(), lr=lr)
        models[rank].weight.grad = gradients[rank]
        averaging = lasgd.attach(
            models[rank],
            optimizer,
            samples=UNLIMITED_SAMPLES,
            batch_size=1,
            group=group,
            config=lasgd.AveragingConfig(fragments=2),
        )
        events: list[torch.cuda.Event] = []
        with averaging:
            for number in range(counts[rank]):
                stream_delay.spin(0.002)
                if device.type == "cpu":
                    time.sleep(0.002)
                optimizer.step()  # its boundary's merge is enqueued behind the spinning
                if device.type == "cuda":
                    events.append(torch.cuda.Event(blocking=True))
                    events[-1].record()
                    if number >= max_lag_steps:
                        # the host runs ahead by so many steps, no more
                        events[number - max_lag_steps].synchronize()
                _wait_rounds_halfway(averaging, number, counts[rank])
            averaging.runtime.wait_end()
        return averaging

    runs = run_ranks(2, device, body)
    expected = start - lr / 2 * sum(
        count * gradient.double() for count, gradient in zip(counts, gradients, strict=True)
    )
    error = max((model.weight.double() - expected).abs().max().item() for model in models)
    operations = 4 * runs[0].runtime.run_state.round + 2 * sum(counts)
    largest = float(start.abs().max()) + lr * max(counts)
    allowed = operations * largest * torch.finfo(torch.float32).eps / 2
    one_lost = lr * 1.5 / 4
    figures = {
        "rounds": runs[0].runtime.run_state.round,
        "merges": [run.runtime.counters.staleness.merges for run in runs],
        "staleness_steps": [run.runtime.counters.staleness.mean_steps for run in runs],
        "largest_error": error,
        "allowed_by_rounding": allowed,
        "one_lost_correction_would_be": one_lost,
    }
    return error <= allowed < one_lost and all(
        run.runtime.counters.staleness.merges >= 4 for run in runs
    ), figures


def fences_keep_the_order(device: torch.device, stream_delay: StreamDelay) -> Outcome:
    """Checks the three orderings that depend on CUDA events, forcing each race with a sleep kernel.

    1. Snapshot after merge: the snapshot must include a merge that is enqueued but has not run.
    2. Correction after merge: the correction must not overwrite the residual that an enqueued merge
       will read.
    3. Merge after correction: the merge must include a correction that is enqueued but has not run.

    On a GPU each case must also fail without its fence, which proves that the race was forced.
    """
    figures: dict[str, Any] = {}
    holds = True
    for name, attempt in (
        ("snapshot_after_merge", _snapshot_after_merge),
        ("correction_after_merge", _correction_after_merge),
        ("merge_after_correction", _merge_after_correction),
    ):
        figures[name] = attempt(device, stream_delay, True)
        holds = holds and figures[name]
        if device.type == "cuda":
            figures[f"{name}_fails_without_fence"] = not attempt(device, stream_delay, False)
            holds = holds and figures[f"{name}_fails_without_fence"]
            torch.cuda.synchronize(device)
    return holds, figures


class _ReplicaFixture:
    """A replica that a check drives as both training thread and communicator, with all kernels
    already loaded.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.model = nn.Linear(256, 256, bias=False).to(device)
        self.counters = RankCounters(1)
        self.replica = Replica(self.model, self.counters)
        self.fragment = self.replica.next_fragment(1)
        for shift in (1.0, 2.0):
            sent = self.replica.snapshot(self.fragment)
            mean = self.mean_above(sent.values, shift)
            self.replica.correct(self.fragment, sent, mean)
            self.replica.snapshot(self.fragment)
            self.replica.merge()
            self.replica.snapshot(self.fragment)
        synchronize_stream(device)

    def mean_above(self, values: Tensor, shift: float) -> AllReduceResult:
        """Returns `values + shift` as a mean in pinned memory, which asynchronous copies need."""
        mean = self.replica.fences.host_buffer(values.numel(), values.dtype)
        mean.copy_(values).add_(shift)
        return AllReduceResult(mean, torch.zeros(1, len(RankStatusField), dtype=torch.float64))

    def has_weights(self, expected: Tensor) -> bool:
        """Returns whether the model's weights equal `expected` up to rounding."""
        synchronize_stream(self.device)
        return _close(self.model.weight.detach().flatten().cpu(), expected)


def _snapshot_after_merge(
    device: torch.device, stream_delay: StreamDelay, with_fence: bool
) -> bool:
    fixture = _ReplicaFixture(device)
    replica, fragment = fixture.replica, fixture.fragment
    sent = replica.snapshot(fragment)
    mean = fixture.mean_above(sent.values, 5.0)
    replica.correct(fragment, sent, mean)
    if not with_fence:
        replica.fences.before_communicator_access = lambda: None
    stream_delay.spin(0.3)
    replica.merge()
    assert mean.values is not None
    return _close(replica.snapshot(fragment).values.clone(), mean.values)


def _correction_after_merge(
    device: torch.device, stream_delay: StreamDelay, with_fence: bool
) -> bool:
    fixture = _ReplicaFixture(device)
    replica, fragment = fixture.replica, fixture.fragment
    sent = replica.snapshot(fragment)
    replica.correct(fragment, sent, fixture.mean_above(sent.values, 5.0))
    sent = replica.snapshot(fragment)  # x + r, so 5 above x
    mean = fixture.mean_above(sent.values, 7.0)
    if not with_fence:
        replica.fences.before_communicator_access = lambda: None
    stream_delay.spin(0.3)
    replica.merge()  # will read the first correction
    replica.correct(fragment, sent, mean)  # writes the second where the first was
    replica.merge()
    assert mean.values is not None
    return fixture.has_weights(mean.values)


def _merge_after_correction(
    device: torch.device, stream_delay: StreamDelay, with_fence: bool
) -> bool:
    fixture = _ReplicaFixture(device)
    replica, fragment = fixture.replica, fixture.fragment
    sent = replica.snapshot(fragment)
    mean = fixture.mean_above(sent.values, 5.0)
    if not with_fence:
        replica.fences.before_training_access = lambda: None
    merges = fixture.counters.staleness.merges

    def communicator() -> None:
        with replica.fences.side_stream():
            stream_delay.spin(0.3)
        replica.correct(fragment, sent, mean)

    thread = threading.Thread(target=communicator, daemon=True)
    thread.start()
    deadline_s = time.monotonic() + TIMEOUT_S
    while fixture.counters.staleness.merges == merges and time.monotonic() < deadline_s:
        replica.merge()  # repeat step boundaries until the correction has been applied
    synchronize_stream(device)
    is_correct = fixture.has_weights(mean.values) if mean.values is not None else False
    thread.join(TIMEOUT_S)
    return is_correct and not thread.is_alive()


def unhealthy_rank_recovers(device: torch.device, steps: int) -> Outcome:
    """Injects NaN into rank 1 and checks that it is reported and that both ranks end finite and
    identical.
    """
    jobs = [sgd(device, rank) for rank in range(2)]

    def body(rank: int, group: GlooTransport) -> Averaging:
        job = jobs[rank]
        averaging = lasgd.attach(
            job.model,
            job.optimizer,
            samples=UNLIMITED_SAMPLES,
            batch_size=BATCH_SIZE,
            group=group,
            config=lasgd.AveragingConfig(fragments=2),
        )
        with averaging:
            for number in range(steps):
                if rank == 1 and number == steps // 2:
                    with torch.no_grad():
                        next(job.model.parameters()).view(-1)[0] = torch.nan
                job.step()
                _wait_rounds_halfway(averaging, number, steps)
            _wait(
                lambda: (
                    bool(averaging.runtime.run_state.membership.health_incidents)
                    and not averaging.runtime.replica.is_recovering
                )
            )
            job.step()
            averaging.runtime.wait_end()
        return averaging

    runs = run_ranks(2, device, body)
    values = [_copies(job.model) for job in jobs]
    unhealthy_ranks = sorted(
        {incident.rank for incident in runs[0].runtime.run_state.membership.health_incidents}
    )
    figures = {
        "reported_ranks": unhealthy_ranks,
        "identical": _equal(*values),
        "finite": all(bool(torch.isfinite(tensor).all()) for tensor in values[0]),
        "rounds": runs[0].runtime.run_state.round,
    }
    return unhealthy_ranks == [1] and figures["identical"] and figures["finite"], figures


def no_device_synchronization(device: torch.device, stream_delay: StreamDelay) -> Outcome:
    """Checks that steps, rounds and merges continue while a kernel occupies an unrelated stream."""
    if device.type != "cuda":
        return None, {"why": "there is no device to wait for"}
    job = sgd(device, 0)

    def body(rank: int, group: GlooTransport) -> dict[str, Any]:
        averaging = lasgd.attach(
            job.model,
            job.optimizer,
            samples=UNLIMITED_SAMPLES,
            batch_size=BATCH_SIZE,
            group=group,
            config=lasgd.AveragingConfig(fragments=2),
        )
        with averaging:
            deadline_s = time.monotonic() + TIMEOUT_S
            while (
                averaging.runtime.counters.staleness.merges < 10 and time.monotonic() < deadline_s
            ):
                job.step()  # every kernel is loaded, every buffer made
                synchronize_stream(device)
            side_stream, sleep_done = torch.cuda.Stream(device), torch.cuda.Event()
            with torch.cuda.stream(side_stream):
                stream_delay.spin(1.0)
                sleep_done.record()
            before = averaging.runtime.run_state.round, averaging.runtime.counters.staleness.merges
            steps = 0
            while not sleep_done.query():
                job.step()
                synchronize_stream(device)
                if not sleep_done.query():
                    steps += 1
                    after = (
                        averaging.runtime.run_state.round,
                        averaging.runtime.counters.staleness.merges,
                    )
            counted = (after[0] - before[0], after[1] - before[1]) if steps else (0, 0)
            averaging.runtime.wait_end()
        return {"local_steps": steps, "rounds": counted[0], "merges": counted[1]}

    [figures] = run_ranks(1, device, body)
    return all(count >= 5 for count in figures.values()), figures


def _wait(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition() and time.monotonic() < deadline_s:
        time.sleep(0.002)


def _copies(model: nn.Module) -> list[Tensor]:
    """Returns CPU copies of the model's parameters."""
    return [parameter.detach().to("cpu", copy=True) for parameter in model.parameters()]


def _equal(first: list[Tensor], second: list[Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def _close(values: Tensor, expected: Tensor) -> bool:
    # Shifts are integers, so a wrong order causes an error of at least 1. Rounding errors are far
    # below 1e-3.
    return bool((values - expected).abs().max() < 1e-3)


def boost_matches_cpu(device: torch.device) -> Outcome:
    """Checks that the boost is bit-identical on the device and the CPU, so that all ranks keep the
    same mean.
    """
    [fragment] = FlatLayout(torch.nn.Linear(2500, 700)).cut(1)
    steady, *noises = torch.randn(6, fragment.size, generator=torch.Generator().manual_seed(0))

    def last_mean(target: torch.device, strength: float) -> torch.Tensor:
        boost = BoostPreconditioner([fragment], target)
        mean = torch.zeros(fragment.size, device=target)
        for noise in noises:
            before, mean = mean, mean + (steady + 0.7 * noise).to(target)
            boost.add(fragment, mean, before, strength=strength, momentum=0.8)
        return mean.cpu()

    expected = last_mean(torch.device("cpu"), 3.0)
    differing, boosted = (
        int((last_mean(device, strength) != expected).sum()) for strength in (3.0, 0.0)
    )
    return not differing and boosted > 0, {"differing": differing, "boosted": boosted}
