"""Implements `lasgd simulate`: runs the image recipe in virtual time and writes a run folder, as real runs do."""

from __future__ import annotations

import copy
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import torch
from torch import Tensor, nn

from lasgd.emulation.fault_injection import match_fault_records, missed_faults_error
from lasgd.lab.simulator.optimizer_state import optimizer_hooks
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
from lasgd.library.common.cpu_cores import usable_cores
from lasgd.library.common.errors import DivergenceError, LasgdError
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import STOP_SIGNALS, graceful_stop
from lasgd.library.core.mean_collector import MeanCollector, MeanSnapshot
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_distance import consensus_distance
from lasgd.library.core.run_state import EndReason
from lasgd.library.recording.rank_reports import RankReport, WarningLog, build_record, rank_record
from lasgd.library.run_folder.records import write_json_atomically, write_unfinished
from lasgd.library.run_folder.timeline import Timeline
from lasgd.library.runtime.optimizer.hyperparameters import HyperparameterOverride
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import Batch, MultiRankBatchLoader
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.display.progress_view import ProgressState
from lasgd.recipe.eval_snapshots import EvalSnapshot, EvalSnapshotStore
from lasgd.recipe.evaluation import ResultWriter, recorded_settings
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import make_optimizer, pick_device, rank_seed

DISPLAY_INTERVAL_S = 0.25
GRADIENT_TIMEOUT_S = 3600.0
MAX_TIMELINE_RANKS = 64
MAX_TIMELINE_INTERVALS = 1_000_000  # of all ranks together


class SimulatedRecipeTrainer:
    """Computes the gradients and optimizer steps of one simulated rank, with its own model, optimizer and batches."""

    def __init__(
        self,
        rank: int,
        settings: SimulationSettings,
        model: nn.Module,
        batches: MultiRankBatchLoader,
        notes: WarningLog,
        pool: Executor | None,
    ):
        """`pool` computes gradients ahead of their virtual time.

        Without it, they are computed when they are due.
        """
        self.model = model
        self.optimizer = make_optimizer(settings, model)
        if settings.supports_outer_momentum:
            outer = settings.algorithm_settings()
            HyperparameterOverride(
                [self.optimizer], settings.world_size, outer["outer_momentum"], boost=outer["boost"]
            )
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
        """Takes the next batch, and submits its forward and backward pass to the thread pool, if there is one."""
        self._batch = self._batches.take(self._rank)
        self._notes.add_skipped(self._batch.skipped)
        if self._pool is not None:
            self._pending_loss = self._pool.submit(self._compute, self._batch)

    def gradient(self) -> None:
        """Computes the gradient on the rank's next batch, or waits for the pool to finish it."""
        if self._pending_loss is not None:
            self.loss = self._pending_loss.result(GRADIENT_TIMEOUT_S)
            return
        torch.set_rng_state(self._rng_state)
        self.loss = self._compute(self._batch)
        self._rng_state = torch.get_rng_state()

    def update(self, progress: float) -> None:
        """Takes an optimizer step at the learning rate that the schedule gives for `progress`."""
        local_step.step_optimizer(self.optimizer, self._settings, progress)

    def _compute(self, batch: Batch) -> Tensor:
        return local_step.compute_gradients(self.model, *batch.on(self._device), self._settings)


def may_compute_ahead(model: nn.Module, data: ImageSplits) -> bool:
    """Returns whether simulated ranks can compute gradients early on other threads without changing the results.

    They cannot if the forward pass updates averaged buffers (BatchNorm) or uses the global RNG
    (dropout). On a GPU, additional threads would not help.
    """
    if next(model.parameters()).device.type != "cpu" or any(True for _ in model.buffers()):
        return False
    rng_state = torch.get_rng_state()
    copy.deepcopy(model).train()(torch.zeros(2, data.channels, data.image_size, data.image_size))
    uses_rng = not torch.equal(rng_state, torch.get_rng_state())
    torch.set_rng_state(rng_state)
    return not uses_rng


class SimulatedRun:
    """One simulated training run of the image recipe.

    Settings are validated before the replicas are allocated.
    """

    def __init__(self, settings: SimulationSettings, out: Path, display: ProgressDisplay):
        self.begin_s = time.monotonic()
        self.settings = settings
        self.out = out
        self.display = display
        self.device = pick_device(settings.device)
        self.notes = WarningLog()
        if settings.model_bytes is None:
            display.status("opening data and model")
        self.workload = load_workload(settings)
        self.simulation = build_simulation(settings, self.workload)
        self.ranks = self.simulation.slots
        if settings.no_gradients:
            check_memory(self.ranks)
        else:
            # Parameters, gradients, momentum, residual and snapshot; with some settings also
            # rounding errors or a mean.
            keeps_mean = self.simulation.keeps_mean
            check_memory(
                self.ranks, self.workload.vector, vectors=5 + (settings.wire != "fp32") + keeps_mean
            )
        recorded_ranks = min(self.ranks, MAX_TIMELINE_RANKS)
        self.timelines = [
            Timeline(rank, MAX_TIMELINE_INTERVALS // recorded_ranks)
            for rank in range(recorded_ranks)
        ]
        self.eval_snapshots = EvalSnapshotStore(out)
        self.stop_requested = False
        self._trainers: list[SimulatedRecipeTrainer] = []
        self._pool: ThreadPoolExecutor | None = None
        self._first_step_s = self._end_s = self.begin_s
        replicas = (
            make_timing_replicas(self.simulation)
            if settings.no_gradients
            else self._create_replicas()
        )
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

    def _create_replicas(self) -> list[Replica]:
        """Creates a model copy and a trainer for each simulated rank, and returns their replicas."""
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
        threads = min(usable_cores(), self.ranks) if may_compute_ahead(model, data) else 1
        self._pool = (
            ThreadPoolExecutor(threads, "lasgd-gradient", torch.set_num_threads, (1,))
            if threads > 1
            else None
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
                keeps_mean=self.simulation.keeps_mean,
                hooks=optimizer_hooks(trainer.optimizer, counters),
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
        self._first_step_s = time.monotonic()
        try:
            with (
                self._live_display(),
                nullcontext() if self.settings.no_gradients else _isolated_torch_state(),
            ):
                self.cluster.run()
        finally:
            if self._trainers:
                self._batches.close()
            if self._pool is not None:
                self._pool.shutdown(cancel_futures=True)
        self._end_s = time.monotonic()
        self.display.update(self._progress_state())
        if self.run_states[0].end is EndReason.DIVERGED:
            raise DivergenceError(
                f"virtual time {self.cluster.ended_s or 0:.6g} s, round "
                f"{self.run_states[0].round}: every rank holds NaN or Inf, so no mean is left to "
                "recover from. Lower the learning rate or lengthen the warm-up"
            )
        return collect_result(self.cluster, self.run_states)

    def finish(self, result: SimulationResult) -> int:
        """Evaluates the model, writes the run folder and returns the exit code.

        Raises LasgdError if a planned fault was not injected.
        """
        was_interrupted = self.cluster.was_stopped
        faults = match_fault_records(self.simulation.faults, self.cluster.fault_records)
        if not was_interrupted and (error := missed_faults_error(faults)) is not None:
            raise error
        identical = consensus = None
        if self._trainers and not was_interrupted:
            consensus = self._consensus()
            digests = {rank.replica.layout.content_digest() for rank in self.cluster.present}
            identical = len(digests) == 1
        # run.json records the measured or assumed step time, so that its settings reproduce the
        # run.
        step_time = (
            {"compute": f"{self.workload.default_step_s * 1e3:.6g}ms"}
            if lacks_step_time(self.settings)
            else {}
        )
        record = build_record(
            self._reports(),
            self.run_states[0],
            status="interrupted" if was_interrupted else "finished",
            condition=self.settings.condition.canonical,
            settings=recorded_settings(self.settings, self.simulation.samples) | step_time,
            link_emulation="virtual",
            fragments=result.fragments,
            start_s=self._first_step_s - self.begin_s,
            wall_s=self._end_s - self._first_step_s,
            virtual_s=result.virtual_s,
            replicas_identical=identical,
            faults=faults,
        )
        models = (
            [self._trainers[self.cluster.present[0].counters.rank].model] if self._trainers else []
        )
        data = self.workload.data
        averaged_s = result.virtual_s + self.cluster.average_s
        writer = ResultWriter(
            self.out, self.settings, data, models, self.display, lambda: self.stop_requested
        )
        writer.write(
            record, self.timelines, wall_s=record.wall_s, virtual_s=averaged_s, consensus=consensus
        )
        print_summary(record.model_dump(mode="json"), out=str(self.out))
        return INTERRUPTED if record.status == "interrupted" else 0

    def _reports(self) -> list[RankReport]:
        reports = []
        for index, rank in enumerate(self.cluster.ranks):
            run_state = self.run_states[index % len(self.run_states)]
            rounds = (
                rank.counters.exchanges if self.simulation.algorithm.uses_p2p else run_state.round
            )
            record = rank_record(index, rank.counters, rounds, rank.compute_s, rank.bytes_sent)
            reports.append(RankReport(record=record))
        reports[0].notes, reports[0].skipped_images = (
            self.notes.messages,
            list(self.notes.skipped_images),
        )
        return reports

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
        """Refreshes the progress display on a background thread while the simulation runs on the calling thread."""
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
        virtual_s = self.cluster.now_s if self.cluster.ended_s is None else self.cluster.ended_s
        wall_s = (
            self._end_s if self._end_s > self._first_step_s else time.monotonic()
        ) - self._first_step_s
        loss = self._trainers[0].loss if self._trainers else None
        # Before the first round the run state has no sample count, so the ranks' local counts are
        # shown.
        samples = run_state.samples or sum(rank.counters.samples for rank in self.cluster.ranks)
        return ProgressState(
            samples=samples,
            budget=run_state.expected_samples,
            samples_per_s=samples / virtual_s if virtual_s and samples else None,
            loss=None if loss is None else loss.item(),
            rounds=run_state.round,
            staleness_steps=first.counters.staleness.mean_steps
            if first.counters.staleness.merges
            else None,
            waited_s=first.counters.waited_s,
            wall_s=wall_s,
            virtual_s=virtual_s,
            left_s=wall_s * max(0, run_state.expected_samples - samples) / samples
            if samples
            else None,
            world_size=self.ranks,
            fragments=len(first.replica.fragments),
            notes=tuple(self.notes.lines),
        )


@contextmanager
def _isolated_torch_state() -> Iterator[None]:
    """Limits torch to one thread per gradient, and restores the thread count and the global RNG state on exit."""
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
    model = (
        f"{settings.model} on {Path(settings.data).name}"
        if settings.model_bytes is None
        else settings.model_bytes
    )
    gradients = ", no gradients" if settings.no_gradients else ""
    return f"virtual {settings.algorithm}: {model}, {settings.world_size:,} ranks{gradients}"
