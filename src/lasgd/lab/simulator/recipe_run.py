"""Implements `lasgd simulate`: trains the image recipe in virtual time and writes a run folder."""

from __future__ import annotations

import copy
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.lab.simulator.optimizer_state import adapt_optimizers, optimizer_hooks
from lasgd.lab.simulator.recipe_setup import (
    build_simulation,
    check_memory,
    lacks_step_time,
    load_workload,
)
from lasgd.lab.simulator.simulation import (
    SimulationResult,
    build_cluster,
    collect_result,
    make_timing_replicas,
)
from lasgd.library.common import devices
from lasgd.library.common.errors import DivergenceError, LasgdError
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import graceful_stop
from lasgd.library.core.mean_collector import MeanCollector, MeanSnapshot
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_distance import consensus_distance
from lasgd.library.core.run_state import EndReason
from lasgd.library.recording.rank_reports import RankReport, WarningLog, build_record, rank_record
from lasgd.library.run_folder.records import write_json_atomically, write_unfinished
from lasgd.library.run_folder.timeline import Timeline
from lasgd.library.system.cpu_cores import usable_cores
from lasgd.library.system.signals import STOP_SIGNALS
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import Batch, MultiRankBatchLoader
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.display.progress_view import ProgressState
from lasgd.recipe.eval_snapshots import EvalSnapshot, EvalSnapshotStore
from lasgd.recipe.evaluation import ResultWriter, recorded_settings
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import make_optimizer, rank_seed

DISPLAY_INTERVAL_S = 0.25
GRADIENT_TIMEOUT_S = 3600.0
MAX_TIMELINE_RANKS = 64
MAX_TIMELINE_INTERVALS = 1_000_000  # of all ranks together


class SimulatedRecipeTrainer:
    """Trains one simulated rank, with its own model, optimizer and batches."""

    def __init__(
        self,
        rank: int,
        settings: SimulationSettings,
        model: nn.Module,
        batches: MultiRankBatchLoader,
        notes: WarningLog,
        pool: Executor | None,
    ):
        """Creates the optimizer and the random number generator of one rank.

        `pool` computes gradients ahead of their virtual time. Without it, they are computed when
        they are due.
        """
        self.model = model
        self.optimizer = make_optimizer(settings, model)
        self.loss: Tensor | None = None
        """The loss of the latest batch."""
        self._rank = rank
        self._settings = settings
        self._batches = batches
        self._notes = notes
        self._device = next(model.parameters()).device
        self._pool = pool
        self._pending_loss: Future[Tensor] | None = None
        self._rng_state = torch.Generator().manual_seed(rank_seed(settings, rank)).get_state()

    def begin(self) -> None:
        """Takes the next batch, and submits its gradient to the thread pool, if there is one."""
        self._batch = self._batches.take(self._rank)
        self._notes.add_skipped(self._batch.skipped)
        if self._pool is not None:
            self._pending_loss = self._pool.submit(self._compute, self._batch)

    def gradient(self) -> None:
        """Computes the gradient on the rank's next batch, or waits for the pool to finish it."""
        if self._pending_loss is not None:
            self.loss = self._pending_loss.result(GRADIENT_TIMEOUT_S)
            return
        # All ranks share this process's global generator, so each swaps in its own state.
        torch.set_rng_state(self._rng_state)
        self.loss = self._compute(self._batch)
        self._rng_state = torch.get_rng_state()

    def update(self, progress: float) -> None:
        """Takes an optimizer step at the learning rate that the schedule gives for `progress`."""
        local_step.step_optimizer(self.optimizer, self._settings, progress)

    def _compute(self, batch: Batch) -> Tensor:
        return local_step.compute_gradients(self.model, *batch.on(self._device), self._settings)


def may_compute_ahead(model: nn.Module, data: ImageSplits) -> bool:
    """Returns whether gradients can be computed early on other threads, with the same results.

    They cannot if the forward pass updates averaged buffers (BatchNorm) or uses the global RNG
    (dropout). On a GPU, additional threads would not help.
    """
    if next(model.parameters()).device.type != "cpu" or any(True for _ in model.buffers()):
        return False
    rng_state = torch.get_rng_state()
    images = torch.zeros(2, data.channels, data.image_size, data.image_size)
    copy.deepcopy(model).train()(images)
    uses_rng = not torch.equal(rng_state, torch.get_rng_state())
    torch.set_rng_state(rng_state)
    return not uses_rng


class SimulatedRun:
    """One simulated training run of the image recipe.

    Settings are validated before the replicas are allocated.
    """

    def __init__(self, settings: SimulationSettings, out: Path, display: ProgressDisplay):
        self.begin_s = time.perf_counter()
        self.settings = settings
        self.out = out
        self.display = display
        self.device = devices.select_device(settings.device)
        self.notes = WarningLog()
        if settings.model_bytes is None:
            display.status("opening data and model")
        self.workload = load_workload(settings)
        self.simulation = build_simulation(settings, self.workload)
        self.ranks = self.simulation.ranks
        if settings.no_gradients:
            check_memory(self.ranks)
        else:
            check_memory(self.ranks, self.workload.vector, vectors=self._vectors_per_rank())
        recorded_ranks = min(self.ranks, MAX_TIMELINE_RANKS)
        self.timelines = [
            Timeline(rank, MAX_TIMELINE_INTERVALS // recorded_ranks)
            for rank in range(recorded_ranks)
        ]
        self.eval_snapshots = EvalSnapshotStore(out)
        self.stop_requested = False
        self._trainers: list[SimulatedRecipeTrainer] = []
        self._pool: ThreadPoolExecutor | None = None
        self._first_step_s = self.begin_s
        self._end_s = self.begin_s
        if settings.no_gradients:
            replicas = make_timing_replicas(self.simulation)
        else:
            replicas = self._create_replicas()
        means = None
        if isinstance(replicas[0], Replica):
            means = MeanCollector(replicas[0].layout.size, replicas[0].layout.dtype)
            means.deliver_evaluations(self._save_mean)
        self.cluster, self.run_states = build_cluster(
            self.simulation,
            replicas,
            self._trainers,
            record=self._record,
            recorded_ranks=recorded_ranks,
            means=means,
        )
        if self.simulation.adapts_steps:
            for trainer, rank in zip(self._trainers, self.cluster.ranks, strict=False):
                adapt_optimizers(
                    [trainer.optimizer], rank.replica, self.run_states[0], self.simulation.algorithm
                )

    def _vectors_per_rank(self) -> int:
        """Returns the number of tensors of the model's size that each rank holds."""
        vectors = 5  # parameters, gradients, momentum, residual and snapshot
        if self.settings.wire != "fp32":
            vectors += 1  # rounding errors
        if self.simulation.algorithm.keeps_mean:
            vectors += 1
        return vectors

    def _create_replicas(self) -> list[Replica]:
        """Creates a model and a trainer for each simulated rank, and returns their replicas."""
        data = self.workload.data
        model = self.workload.model
        assert model is not None and data is not None
        settings = self.settings
        self.display.status(f"creating {self.ranks:,} replicas")
        models = [model, *(copy.deepcopy(model) for _ in range(1, self.ranks))]
        self._batches = MultiRankBatchLoader(
            data,
            seed=settings.seed,
            ranks=self.ranks,
            batch_size=settings.batch_size,
            workers=settings.workers,
            fixed_shards=not self.simulation.algorithm.supports_elastic,
            note=self.notes.add,
        )
        threads = 1
        if may_compute_ahead(model, data):
            threads = min(usable_cores(), self.ranks)
        if threads > 1:
            self._pool = ThreadPoolExecutor(
                threads, "lasgd-gradient", initializer=torch.set_num_threads, initargs=(1,)
            )
        replicas = []
        for rank, model in enumerate(models):
            trainer = SimulatedRecipeTrainer(
                rank, settings, model, self._batches, self.notes, self._pool
            )
            counters = RankCounters(settings.batch_size, rank)
            replica = Replica(
                model,
                counters,
                self.simulation.initial_fragments,
                keeps_mean=self.simulation.algorithm.keeps_mean,
                hooks=optimizer_hooks([trainer.optimizer], counters),
            )
            self._trainers.append(trainer)
            replicas.append(replica)
        return replicas

    def stop(self) -> None:
        """Stops the simulation immediately, or the evaluation that follows it."""
        self.stop_requested = True
        self.cluster.stop()

    def run(self) -> SimulationResult:
        """Simulates training and the final average, unless stopped.

        Raises DivergenceError if all ranks diverge.
        """
        self.display.status("")
        self._first_step_s = time.perf_counter()
        torch_state = nullcontext() if self.settings.no_gradients else _isolated_torch_state()
        try:
            with self._live_display(), torch_state:
                self.cluster.run()
        finally:
            if self._trainers:
                self._batches.close()
            if self._pool is not None:
                self._pool.shutdown(cancel_futures=True)
        self._end_s = time.perf_counter()
        self.display.update(self._progress_state())
        if self.run_states[0].end is EndReason.DIVERGED:
            raise DivergenceError(
                f"virtual time {self.cluster.ended_s or 0:.6g} s, round "
                f"{self.run_states[0].round}: every rank holds NaN or Inf, so no mean is left to "
                "recover from. Lower the learning rate or lengthen the warm-up"
            )
        return collect_result(self.cluster, self.run_states)

    def finish(self, result: SimulationResult) -> int:
        """Evaluates the model, writes the run folder and returns the exit code."""
        was_interrupted = self.cluster.was_stopped
        identical = None
        consensus = None
        if self._trainers and not was_interrupted:
            consensus = self._consensus()
            digests = {rank.replica.layout.content_digest() for rank in self.cluster.present}
            identical = len(digests) == 1
        status = "interrupted" if was_interrupted else "finished"
        record = build_record(
            self._reports(),
            self.run_states[0],
            status=status,
            condition=self.settings.condition.canonical,
            settings=self._recorded_settings(),
            link_emulation="virtual",
            fragments=result.fragments,
            start_s=self._first_step_s - self.begin_s,
            wall_s=self._end_s - self._first_step_s,
            virtual_s=result.virtual_s,
            replicas_identical=identical,
        )
        models = []
        if self._trainers:
            models.append(self._trainers[self.run_states[0].members[0]].model)
        data = self.workload.data
        averaged_s = result.virtual_s + self.cluster.average_s
        writer = ResultWriter(
            self.out, self.settings, data, models, self.display, lambda: self.stop_requested
        )
        writer.write(
            record, self.timelines, wall_s=record.wall_s, virtual_s=averaged_s, consensus=consensus
        )
        print_summary(record.model_dump(mode="json"), out=str(self.out))
        # The status is read again, because the writer changes it if the evaluation is stopped.
        return INTERRUPTED if record.status == "interrupted" else 0

    def _recorded_settings(self) -> dict[str, Any]:
        settings = recorded_settings(self.settings, self.simulation.samples)
        if not lacks_step_time(self.settings):
            return settings
        # With the measured or assumed step time, the settings in run.json reproduce the run.
        return settings | {"compute": f"{self.workload.default_step_s * 1e3:.6g}ms"}

    def _reports(self) -> list[RankReport]:
        records = []
        for index, rank in enumerate(self.cluster.ranks):
            if self.simulation.algorithm.uses_p2p:
                rounds = rank.counters.exchanges
            else:
                rounds = self.run_states[index % len(self.run_states)].round
            record = rank_record(index, rank.counters, rounds, rank.compute_s, rank.bytes_sent)
            records.append(record)
        # All ranks share one warning log, which the first one reports.
        first = RankReport(
            record=records[0],
            notes=self.notes.messages,
            skipped_images=list(self.notes.skipped_images),
        )
        return [first, *(RankReport(record=record) for record in records[1:])]

    def _record(self, rank: int, kind: str, begin_s: float, end_s: float) -> None:
        self.timelines[rank].add(kind, begin_s, end_s)

    def _save_mean(self, mean: MeanSnapshot) -> None:
        wall_s = mean.at_s - self._first_step_s
        virtual_s = self.cluster.now_s
        snapshot = EvalSnapshot(
            mean.vector, mean.samples, wall_s, virtual_s=virtual_s, consensus=self._consensus()
        )
        try:
            self.eval_snapshots.save(snapshot)
        except LasgdError as error:
            self.notes.add(str(error))

    def _consensus(self) -> float:
        return consensus_distance([rank.replica for rank in self.cluster.present])

    @contextmanager
    def _live_display(self) -> Iterator[None]:
        """Refreshes the progress display on a background thread until the context exits."""
        done = threading.Event()

        def refresh() -> None:
            while not done.wait(DISPLAY_INTERVAL_S):
                self.display.update(self._progress_state())

        thread = threading.Thread(target=refresh, name="lasgd-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def _progress_state(self) -> ProgressState:
        run_state = self.run_states[0]
        first = self.cluster.ranks[0]
        virtual_s = self.cluster.ended_s
        if virtual_s is None:
            virtual_s = self.cluster.now_s
        has_ended = self._end_s > self._first_step_s
        now_s = self._end_s if has_ended else time.perf_counter()
        wall_s = now_s - self._first_step_s
        loss = None
        if self._trainers and self._trainers[0].loss is not None:
            loss = self._trainers[0].loss.item()
        staleness_steps = None
        if first.counters.staleness.merges:
            staleness_steps = first.counters.staleness.mean_steps
        # Before the first round the run state has no sample count, so the ranks' local counts are
        # shown.
        samples = run_state.samples or sum(rank.counters.samples for rank in self.cluster.ranks)
        samples_per_s = None
        left_s = None
        if samples:
            left_s = wall_s * max(0, run_state.expected_samples - samples) / samples
            if virtual_s:
                samples_per_s = samples / virtual_s
        return ProgressState(
            samples=samples,
            budget=run_state.expected_samples,
            samples_per_s=samples_per_s,
            loss=loss,
            rounds=run_state.round,
            staleness_steps=staleness_steps,
            waited_s=first.counters.waited_s,
            wall_s=wall_s,
            virtual_s=virtual_s,
            left_s=left_s,
            world_size=self.ranks,
            fragments=len(first.replica.fragments),
            notes=tuple(self.notes.lines),
        )


@contextmanager
def _isolated_torch_state() -> Iterator[None]:
    """Limits torch to one thread per gradient, and restores that and the RNG state on exit."""
    rng_state = torch.get_rng_state()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_rng_state(rng_state)
        torch.set_num_threads(threads)


def run_simulation(settings: SimulationSettings, out: Path) -> int:
    """Simulates one run into the folder `out`.

    Returns 0, or 130 if it was interrupted. Raises LasgdError.
    """
    stored = settings.model_dump(mode="json")
    write_json_atomically(out / "settings.json", stored)
    try:
        with ProgressDisplay(_title(settings)) as display:
            run = SimulatedRun(settings, out, display)
            with graceful_stop(run.stop, STOP_SIGNALS):
                return run.finish(run.run())
    except KeyboardInterrupt:
        reason = "interrupted before the first local step"
        write_unfinished(
            out,
            stored,
            settings.world_size,
            link_emulation="virtual",
            status="interrupted",
            error=reason,
        )
        raise
    except Exception as error:
        with suppress(LasgdError):  # the first error matters more
            write_unfinished(
                out,
                stored,
                settings.world_size,
                link_emulation="virtual",
                status="failed",
                error=str(error),
            )
        raise


def _title(settings: SimulationSettings) -> str:
    model = settings.model_bytes
    if model is None:
        model = f"{settings.model} on {Path(settings.data).name}"
    gradients = ", no gradients" if settings.no_gradients else ""
    return f"virtual {settings.algorithm}: {model}, {settings.world_size:,} ranks{gradients}"
