"""The harness for all peers: the data, model, emulated conditions, timing and run folder of `lasgd
train`.

A peer's module contains only its training loop:

    for batch in islice(run.batches(), steps):   # timing starts when all ranks have a batch
        run.gradient(model, batch)               # forward and backward pass, with padding
        run.update(optimizer)                    # learning rate schedule, step and zero_grad
        run.record_step()                        # takes a snapshot if an evaluation is due

Snapshots stay in memory during the run. Rank 0 averages and evaluates them afterwards, so
evaluation is not timed.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import safetensors
import safetensors.torch
import torch
from torch import Tensor, nn

from lasgd.communication.rendezvous.torchrun import wait_transport
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.recipe import training
from lasgd.recipe.data.batches import Batch
from lasgd.recipe.evaluation import SkippedImages, evaluate_run, save_snapshot
from lasgd.recipe.settings import TrainSettings
from lasgd.recipe.training import budget, make_model, make_optimizer, open_dataset, rank_seed
from lasgd.storage.recording.rank_reports import RankReport, build_record
from lasgd.storage.run_folder.model_file import save_model
from lasgd.storage.run_folder.records import (
    LinkEmulation,
    RankSummary,
    RunRecord,
    StalenessSummary,
    write_run,
)
from lasgd.storage.run_folder.timeline import Timeline, write_chrome_trace
from training_batches import training_batches

FINISH_TIMEOUT_S = 3600.0
"""How long ranks wait for the slowest rank at the end of the run."""


def steps_for(
    samples: int, global_batch_size: int, *, sync_every: int = 1, first_sync: int = 1
) -> int:
    """Returns the number of local steps per rank that covers `samples` and ends with a
    synchronization.

    Ranks synchronize after `first_sync` steps and then every `sync_every` steps.
    """
    min_steps = math.ceil(samples / global_batch_size)
    return first_sync + max(0, math.ceil((min_steps - first_sync) / sync_every)) * sync_every


@dataclass(frozen=True)
class ReplicaSnapshot:
    """A flat copy of one rank's model, with its sample count and timestamp."""

    vector: Tensor  # (D,), a copy
    samples: int  # of this rank
    at_s: float  # time.monotonic()


@dataclass
class PeerCounters:
    """The step, round and wait counters of one rank."""

    local_steps: int = 0
    rounds: int = 0
    waited_s: float = 0.0
    notes: list[str] = field(default_factory=list)


class PeerRun:
    """The training harness of one rank of a peer. Only the training thread may use it."""

    def __init__(self, settings: TrainSettings, out: Path, link_emulation: LinkEmulation):
        """Connects to the other ranks and builds the dataset and model.

        Raises LasgdError on failure.
        """
        self.settings, self.out, self.link_emulation = settings, out, link_emulation
        self.group = wait_transport(settings.start_timeout_s)
        self.rank, self.world_size = self.group.rank, self.group.world_size
        self.data = open_dataset(settings)
        self.model: nn.Module = make_model(settings, self.data)
        self.budget = budget(settings, self.data)
        """Samples of all ranks together."""
        self.layout = FlatLayout(self.model)
        self.counts = PeerCounters()
        self.timeline = Timeline(self.rank)
        self.padding = SlowStepEmulator(
            settings.condition,
            self.rank,
            self.world_size,
            settings.seed,
            waited_s=lambda: self._waited_in_passes_s,
        )
        self.snapshots: dict[int, ReplicaSnapshot] = {}
        """Copies of the replica, by the number of the evaluation that they are for."""
        self.begin_s = self.end_s = 0.0
        self._waited_in_passes_s = 0.0
        self._last_bucket_s: float | None = None
        self._bytes_before = self._bytes_sent = 0

    # Before the first step

    @property
    def address(self) -> str:
        """This rank's own IPv4 address, as the other ranks reach it."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:  # sends nothing
            probe.connect((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
            return probe.getsockname()[0]

    def wait_broadcast(self, rank: int, topic: str, text: str = "") -> str:
        """Broadcasts `text` from `rank` and returns it on all ranks."""
        return self.group.wait_exchange(topic, text.encode(), self.settings.start_timeout_s)[
            rank
        ].decode()

    @property
    def global_batch_size(self) -> int:
        """The number of samples in one step of all ranks."""
        return self.world_size * self.settings.batch_size

    def optimizer(self) -> torch.optim.Optimizer:
        """Returns the optimizer that `lasgd train` would use."""
        return make_optimizer(self.settings, self.model)

    # The loop

    def batches(self) -> Iterator[Batch]:
        """Yields this rank's batches indefinitely.

        Timing starts when every rank has loaded its first batch.
        """
        torch.manual_seed(rank_seed(self.settings, self.rank))
        source = training_batches(
            self.data,
            seed=self.settings.seed,
            rank=self.rank,
            batch_size=self.settings.batch_size,
            ranks=self.world_size,
            workers=self.settings.workers,
        )
        with contextlib.closing(source):
            batch = next(source)
            self.group.wait_exchange("ready", b"", self.settings.start_timeout_s)
            self._bytes_before = _link_bytes_sent()
            self.begin_s = self.end_s = time.monotonic()
            skipped = SkippedImages(self.out)
            while True:
                skipped.add(batch.skipped)
                yield batch
                batch = next(source)

    def gradient(self, model: nn.Module, batch: Batch) -> None:
        """Runs the forward and backward pass, padded to the step time of the condition."""
        begin_s = time.monotonic()
        self._last_bucket_s = None
        self.padding.begin()
        training.compute_gradients(model, *batch.on("cpu"), self.settings)
        passes_s = time.monotonic()
        waits_from_s = self._last_bucket_s
        if waits_from_s is not None:  # after its last bucket, DDP only waits for the network
            self._waited_in_passes_s += passes_s - waits_from_s
            self._record_wait(waits_from_s, passes_s)
        self.padding.wait_step_end()
        self.timeline.add(
            "compute", begin_s, time.monotonic() if waits_from_s is None else waits_from_s
        )

    def update(self, optimizer: torch.optim.Optimizer) -> None:
        """Takes an optimizer step at the scheduled learning rate.

        Assumes that all ranks take equally many steps.
        """
        training.step_optimizer(optimizer, self.settings, self.progress)

    @property
    def progress(self) -> float:
        """The fraction of the budget that was processed before the latest step.

        It lags by one step as in `sync_sgd`, so that both use the same learning rates and end with
        the same weights.
        """
        return min(1.0, max(0, self.counts.local_steps - 1) * self.global_batch_size / self.budget)

    def record_step(self, progress: float | None = None, may_snapshot: bool = True) -> None:
        """Counts a local step, and takes a snapshot if an evaluation is due and `may_snapshot` is
        true.

        `progress` is the processed fraction of the budget. By default, all ranks are assumed to
        take equally many steps.
        """
        self.counts.local_steps += 1
        self.end_s = time.monotonic()
        if progress is None:
            progress = min(1.0, self.counts.local_steps * self.global_batch_size / self.budget)
        due = math.floor(progress * self.settings.evaluations + 1e-9)
        if may_snapshot and 0 < due < self.settings.evaluations and due not in self.snapshots:
            self.snapshots[due] = self._replica()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Records the duration of the block as waiting time, for the network or other ranks."""
        begin_s = time.monotonic()
        try:
            yield
        finally:
            self._record_wait(begin_s, time.monotonic())

    def padded_hook(self, hook: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a DDP communication hook so that each bucket starts when the emulated machine would
        have filled it.
        """

        def padded(
            state, bucket
        ):  # DDP compares annotations with classes; here they would be strings
            self.padding.wait_gradient_ready()
            if bucket.is_last():
                self._last_bucket_s = time.monotonic()
            return hook(state, bucket)

        return padded

    def _record_wait(self, begin_s: float, end_s: float) -> None:
        self.counts.waited_s += end_s - begin_s
        self.timeline.add("wait", begin_s, end_s)

    def _replica(self) -> ReplicaSnapshot:
        tensors = [entry.tensor().detach().reshape(-1) for entry in self.layout.slots]
        vector = torch.cat([tensor.to("cpu", self.layout.dtype) for tensor in tensors])
        return ReplicaSnapshot(
            vector, self.counts.local_steps * self.settings.batch_size, self.end_s
        )

    # After the last step

    def stop_clock(self) -> None:
        """Stops the timing. Call it after the last local step and synchronization."""
        self.end_s = time.monotonic()
        self._bytes_sent = _link_bytes_sent() - self._bytes_before

    def finish(self, options: Mapping[str, Any]) -> RunRecord | None:
        """Gathers all ranks' replicas and reports; rank 0 evaluates, writes the run folder and
        returns its record.
        """
        replicas = self.snapshots | {self.settings.evaluations: self._replica()}
        _write_replicas(self.out, self.rank, self.begin_s, replicas)
        reports = self.group.wait_exchange(
            "report", self._report().model_dump_json().encode(), FINISH_TIMEOUT_S
        )
        timelines = self.group.wait_exchange(
            "timeline", self.timeline.to_bytes(self.begin_s), self.settings.timeout_s
        )
        self.group.leave()
        if self.rank != 0:
            return None
        begin_s, by_evaluation = _read_replicas(self.out, self.world_size)
        final = by_evaluation.pop(self.settings.evaluations)
        for number, group_snapshots in by_evaluation.items():
            wall_s = max(r.at_s for r in group_snapshots) - begin_s
            weights = self.layout.state_dict(self.model, average_snapshots(group_snapshots))
            samples = sum(r.samples for r in group_snapshots)
            save_snapshot(self.out, weights, number, samples, wall_s=wall_s)
        self.model.load_state_dict(self.layout.state_dict(self.model, average_snapshots(final)))
        end_s = max(replica.at_s for replica in final)
        record = build_record(
            [RankReport.model_validate_json(report) for report in reports],
            None,
            status="finished",
            settings={
                "algorithm": self.settings.algorithm,
                "samples": self.budget,
                "peer": dict(options),
            },
            link_emulation=self.link_emulation,
            wire="fp32",
            counted={rank: replica.samples for rank, replica in enumerate(final)},
            wall_s=end_s - begin_s,
            padding_overrun=self.padding.overruns / max(1, self.padding.steps),
        )
        save_model(self.out, self.model.state_dict())
        write_chrome_trace(self.out / "timeline.json.gz", map(Timeline.from_bytes, timelines))
        write_run(self.out, record)
        evaluate_run(self.out, self.model, self.data, self.settings.workers, wall_s=record.wall_s)
        return record

    def _report(self) -> RankReport:
        counts = self.counts
        record = RankSummary(
            rank=self.rank,
            local_steps=counts.local_steps,
            samples=counts.local_steps * self.settings.batch_size,
            rounds=counts.rounds,
            compute_s=self.end_s - self.begin_s - counts.waited_s,
            waited_s=counts.waited_s,
            staleness_steps=StalenessSummary(mean=None, max=None),
            bytes_sent=self._bytes_sent,
        )
        return RankReport(record=record, notes=counts.notes)


def average_snapshots(replicas: Sequence[ReplicaSnapshot]) -> Tensor:
    """Returns the mean of the snapshots, (D,), computed in float64 and cast back to their dtype."""
    total = torch.stack([replica.vector for replica in replicas]).double().mean(dim=0)
    return total.to(replicas[0].vector.dtype)


def _link_bytes_sent() -> int:
    """Returns the bytes sent over this rank's emulated link, including headers, or 0 without such a
    link.
    """
    device = os.environ.get("GLOO_SOCKET_IFNAME", "")
    counters = psutil.net_io_counters(pernic=True).get(device)
    return 0 if counters is None or device.startswith("lo") else counters.bytes_sent


def _folder(out: Path) -> Path:
    return out / "replicas"


def _write_replicas(
    out: Path, rank: int, begin_s: float, replicas: Mapping[int, ReplicaSnapshot]
) -> None:
    _folder(out).mkdir(exist_ok=True)
    metadata = {"begin_s": repr(begin_s)}
    for number, replica in replicas.items():
        metadata |= {
            f"samples {number}": str(replica.samples),
            f"at_s {number}": repr(replica.at_s),
        }
    tensors = {str(number): replica.vector for number, replica in replicas.items()}
    safetensors.torch.save_file(
        tensors, _folder(out) / f"rank-{rank}.safetensors", metadata=metadata
    )


def _read_replicas(out: Path, world_size: int) -> tuple[float, dict[int, list[ReplicaSnapshot]]]:
    """Returns the earliest start time and the snapshots that all ranks took, by evaluation.

    Deletes the files.
    """
    begin_s, by_rank = math.inf, []
    for rank in range(world_size):
        path = _folder(out) / f"rank-{rank}.safetensors"
        with safetensors.safe_open(path, framework="pt") as file:
            metadata = file.metadata()
            begin_s = min(begin_s, float(metadata["begin_s"]))
            by_rank.append(
                {
                    int(number): ReplicaSnapshot(
                        file.get_tensor(number),
                        int(metadata[f"samples {number}"]),
                        float(metadata[f"at_s {number}"]),
                    )
                    for number in file.keys()  # noqa: SIM118 not a dict
                }
            )
        path.unlink()
    _folder(out).rmdir()
    common = set.intersection(*(set(rank_snapshots) for rank_snapshots in by_rank))
    return begin_s, {
        number: [rank_snapshots[number] for rank_snapshots in by_rank] for number in sorted(common)
    }
