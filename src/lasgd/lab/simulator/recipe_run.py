"""Runs a simulation, from settings to a run folder, with real gradients on every rank or without any.

Reading order: virtual_setup.py describes the cluster, `SimulatedRun` makes its ranks and runs them, and results.py
writes the results, as it does for real ranks.
"""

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

from lasgd.core.consensus import consensus_distance
from lasgd.core.counters import RankCounters
from lasgd.core.mean_collector import MeanCollector, MeanSnapshot
from lasgd.core.replica import Replica
from lasgd.core.run_state import EndReason
from lasgd.errors import DivergenceError, LasgdError
from lasgd.lab.emulation.fault_injection import match_fault_records, missed_faults_error
from lasgd.lab.simulator.recipe_setup import (
    build_simulation,
    check_memory,
    lacks_step_time,
    load_workload,
)
from lasgd.lab.simulator.simulation import SimulationResult, build_cluster, collect_result, make_timing_replicas
from lasgd.processes.cores import usable_cores
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.processes.signals import STOP_SIGNALS, graceful_stop
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import Batch, MultiRankBatchLoader
from lasgd.recipe.data.dataset import ImageData
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.display.progress_view import ProgressState
from lasgd.recipe.eval_snapshots import EvalSnapshot, EvalSnapshotStore
from lasgd.recipe.evaluation import ResultWriter, recorded_settings
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import make_optimizer, pick_device, rank_seed
from lasgd.recording.reports import RankReport, WarningLog, build_record, rank_record
from lasgd.run_folder.records import write_json_atomically, write_unfinished
from lasgd.run_folder.timeline import Timeline
from lasgd.runtime.lifecycle.optimizer_hooks import HyperparameterOverride

SHOW_EVERY_S = 0.25
MAX_GRADIENT_S = 3600.0
RANKS_IN_TIMELINE = 64
INTERVALS_IN_TIMELINE = 1_000_000  # of all ranks together


class RecipeWork:
    """Computes one virtual rank's gradients and updates, with a model, an optimizer and batches of its own."""

    def __init__(
        self,
        rank: int,
        settings: SimulationSettings,
        model: nn.Module,
        batches: MultiRankBatchLoader,
        notes: WarningLog,
        pool: Executor | None,
    ):
        """`pool` computes gradients ahead of their virtual time. Without it, the calling thread does so on time."""
        self.model = model
        self.optimizer = make_optimizer(settings, model)
        if settings.supports_outer_momentum:
            of_mean = settings.algorithm_settings()
            HyperparameterOverride(
                [self.optimizer], settings.world_size, of_mean["outer_momentum"], boost=of_mean["boost"]
            )
        self.loss: Tensor | None = None
        """The loss of the latest batch."""
        self._rank, self._settings, self._batches, self._notes = rank, settings, batches, notes
        self._device = next(model.parameters()).device
        self._pool = pool
        self._computing: Future[Tensor] | None = None
        self._randomness = torch.Generator().manual_seed(rank_seed(settings, rank)).get_state()

    def begin(self) -> None:
        """Starts to compute the next gradient in the pool, if there is one."""
        if self._pool is not None:
            self._computing = self._pool.submit(self._compute, self._next_batch())

    def gradient(self) -> None:
        """Computes the gradient on the rank's next batch, or waits for the pool to finish it."""
        if self._computing is not None:
            self.loss = self._computing.result(MAX_GRADIENT_S)
            return
        torch.set_rng_state(self._randomness)
        self.loss = self._compute(self._next_batch())
        self._randomness = torch.get_rng_state()

    def update(self, progress: float) -> None:
        """Takes the optimizer's step."""
        local_step.step_optimizer(self.optimizer, self._settings, progress)

    def _next_batch(self) -> Batch:
        batch = self._batches.take(self._rank)
        self._notes.add_skipped(batch.skipped)
        return batch

    def _compute(self, batch: Batch) -> Tensor:
        return local_step.compute_gradients(self.model, *batch.on(self._device), self._settings)


def may_compute_ahead(model: nn.Module, data: ImageData) -> bool:
    """Whether gradients may be computed ahead of their virtual time, on other cores, with the same results.

    Not if the forward pass changes buffers, which are averaged (BatchNorm), or draws random numbers (dropout) from the
    generator that all threads share. A GPU has no idle cores to use.
    """
    if next(model.parameters()).device.type != "cpu" or any(True for _ in model.buffers()):
        return False
    before = torch.get_rng_state()
    copy.deepcopy(model).train()(torch.zeros(2, data.channels, data.image_size, data.image_size))
    draws = not torch.equal(before, torch.get_rng_state())
    torch.set_rng_state(before)
    return not draws


class SimulatedRun:
    """One simulated run. Raises LasgdError; a ConfigurationError comes before large memory is allocated."""

    def __init__(self, settings: SimulationSettings, out: Path, display: ProgressDisplay):
        self.begin_s = time.monotonic()
        self.settings, self.out, self.display = settings, out, display
        self.device = pick_device(settings.device)
        self.notes = WarningLog()
        if settings.model_bytes is None:
            display.status("opening data and model")
        self.subject = load_workload(settings)
        self.simulation = build_simulation(settings, self.subject)
        self.ranks = self.simulation.slots
        if settings.no_gradients:
            check_memory(self.ranks)
        else:
            # Parameters, gradients, momentum, residual and snapshot; with some settings also rounding errors or a mean.
            keeps_mean = self.simulation.keeps_mean
            check_memory(self.ranks, self.subject.vector, vectors=5 + (settings.wire != "fp32") + keeps_mean)
        self.timelines = [
            Timeline(rank, INTERVALS_IN_TIMELINE // min(self.ranks, RANKS_IN_TIMELINE))
            for rank in range(min(self.ranks, RANKS_IN_TIMELINE))
        ]
        self.saved_means = EvalSnapshotStore(out)
        self.asked_to_stop = False
        self._works: list[RecipeWork] = []
        self._pool: ThreadPoolExecutor | None = None
        self._first_step_s = self._end_s = self.begin_s
        replicas = make_timing_replicas(self.simulation) if settings.no_gradients else self._replicas_with_gradients()
        means = None
        if isinstance(replicas[0], Replica):
            means = MeanCollector(replicas[0].layout.size, replicas[0].layout.dtype)
            means.deliver_evaluations(self._save_mean)
        self.cluster, self.run_states = build_cluster(
            self.simulation,
            replicas,
            self._works,
            record=self._record,
            recorded_ranks=len(self.timelines),
            means=means,
        )

    def _replicas_with_gradients(self) -> list[Replica]:
        """Makes `self._works`, and the replicas that they train."""
        data, model = self.subject.data, self.subject.model
        assert model is not None and data is not None
        settings = self.settings
        self.display.status(f"making {self.ranks:,} replicas")
        models = [model, *(copy.deepcopy(model) for _ in range(1, self.ranks))]
        self._batches = MultiRankBatchLoader(
            data,
            seed=settings.seed,
            ranks=self.ranks,
            batch_size=settings.batch_size,
            workers=settings.workers,
            note=self.notes.add,
        )
        threads = min(usable_cores(), self.ranks) if may_compute_ahead(model, data) else 1
        self._pool = ThreadPoolExecutor(threads, "lasgd-gradient", torch.set_num_threads, (1,)) if threads > 1 else None
        self._works = [
            RecipeWork(rank, settings, model, self._batches, self.notes, self._pool)
            for rank, model in enumerate(models)
        ]
        replicas = [
            Replica(
                model,
                RankCounters(settings.batch_size, rank),
                self.simulation.initial_fragments,
                keeps_mean=self.simulation.keeps_mean,
            )
            for rank, model in enumerate(models)
        ]
        for replica, work in zip(replicas, self._works, strict=True):
            replica.on_recovery = work.optimizer.state.clear
        return replicas

    def stop(self) -> None:
        """Ends the virtual ranks at this moment, or the evaluations after them."""
        self.asked_to_stop = True
        self.cluster.stop()

    def run(self) -> SimulationResult:
        """Simulates until the agreed end and the last exact average, or until `stop`."""
        self.display.status("")
        self._first_step_s = time.monotonic()
        try:
            with self._shown_meanwhile(), nullcontext() if self.settings.no_gradients else _computing_as_ranks():
                self.cluster.run()
        finally:
            if self._works:
                self._batches.close()
            if self._pool is not None:
                self._pool.shutdown(cancel_futures=True)
        self._end_s = time.monotonic()
        self.display.update(self._snapshot())
        if self.run_states[0].end is EndReason.DIVERGED:
            raise DivergenceError(
                f"virtual time {self.cluster.ended_s or 0:.6g} s, round {self.run_states[0].round}: every rank holds NaN or "
                "Inf, so no mean is left to recover from. Lower the learning rate or lengthen the warm-up"
            )
        return collect_result(self.cluster, self.run_states)

    def finish(self, simulated: SimulationResult) -> int:
        """Evaluates the model and writes the results. Returns the exit code.

        Raises LasgdError if a fault has not happened.
        """
        was_interrupted, faults = (
            self.cluster.was_stopped,
            match_fault_records(self.simulation.faults, self.cluster.fault_records),
        )
        if not was_interrupted and (error := missed_faults_error(faults)) is not None:
            raise error
        identical = consensus = None
        if self._works and not was_interrupted:
            consensus = self._consensus()
            digests = {rank.replica.layout.content_digest() for rank in self.cluster.present}
            identical = len(digests) == 1
        # run.json names the step time that was measured or assumed, so that its settings give the same run again.
        measured = {"compute": f"{self.subject.default_step_s * 1e3:.6g}ms"} if lacks_step_time(self.settings) else {}
        record = build_record(
            self._reports(),
            self.run_states[0],
            status="interrupted" if was_interrupted else "finished",
            condition=self.settings.condition.canonical,
            settings=recorded_settings(self.settings, self.simulation.samples) | measured,
            link_emulation="virtual",
            fragments=simulated.fragments,
            start_s=self._first_step_s - self.begin_s,
            wall_s=self._end_s - self._first_step_s,
            virtual_s=simulated.virtual_s,
            replicas_identical=identical,
            faults=faults,
        )
        models = [self._works[self.cluster.present[0].counters.rank].model] if self._works else []
        data, averaged_s = self.subject.data, simulated.virtual_s + self.cluster.average_s
        writer = ResultWriter(self.out, self.settings, data, models, self.display, lambda: self.asked_to_stop)
        writer.write(record, self.timelines, wall_s=record.wall_s, virtual_s=averaged_s, consensus=consensus)
        print_summary(record.model_dump(mode="json"), out=str(self.out))
        return INTERRUPTED if record.status == "interrupted" else 0

    def _reports(self) -> list[RankReport]:
        reports = []
        for index, rank in enumerate(self.cluster.ranks):
            run_state = self.run_states[index % len(self.run_states)]
            rounds = rank.counters.exchanges if self.simulation.algorithm.uses_p2p else run_state.round
            record = rank_record(index, rank.counters, rounds, rank.compute_s, rank.bytes_sent)
            reports.append(RankReport(record=record))
        reports[0].notes, reports[0].skipped_images = self.notes.messages, list(self.notes.skipped_images)
        return reports

    def _record(self, rank: int, kind: str, begin_s: float, end_s: float) -> None:
        self.timelines[rank].add(kind, begin_s, end_s)

    def _save_mean(self, mean: MeanSnapshot) -> None:
        try:
            wall_s = mean.at_s - self._first_step_s
            self.saved_means.save(
                EvalSnapshot(
                    mean.vector, mean.samples, wall_s, virtual_s=self.cluster.now_s, consensus=self._consensus()
                )
            )
        except LasgdError as error:
            self.notes.add(str(error))

    def _consensus(self) -> float:
        return consensus_distance([rank.replica for rank in self.cluster.present])

    @contextmanager
    def _shown_meanwhile(self) -> Iterator[None]:
        """Updates the display from another thread, because the simulation keeps this one busy."""
        is_over = threading.Event()

        def show() -> None:
            while not is_over.wait(SHOW_EVERY_S):
                self.display.update(self._snapshot())

        watching = threading.Thread(target=show, name="lasgd-watch", daemon=True)
        watching.start()
        try:
            yield
        finally:
            is_over.set()
            watching.join()

    def _snapshot(self) -> ProgressState:
        run_state, first = self.run_states[0], self.cluster.ranks[0]
        virtual_s = self.cluster.now_s if self.cluster.ended_s is None else self.cluster.ended_s
        wall_s = (self._end_s if self._end_s > self._first_step_s else time.monotonic()) - self._first_step_s
        loss = self._works[0].loss if self._works else None
        # Before the first round the ranks have not agreed on a number, so their own counts show that they are at work.
        samples = run_state.samples or sum(rank.counters.samples for rank in self.cluster.ranks)
        return ProgressState(
            samples=samples,
            budget=run_state.expected_samples,
            samples_per_s=samples / virtual_s if virtual_s and samples else None,
            loss=None if loss is None else loss.item(),
            rounds=run_state.round,
            staleness_steps=first.counters.staleness.mean_steps if first.counters.staleness.merges else None,
            waited_s=first.counters.waited_s,
            wall_s=wall_s,
            virtual_s=virtual_s,
            left_s=wall_s * max(0, run_state.expected_samples - samples) / samples if samples else None,
            world_size=self.ranks,
            fragments=len(first.replica.fragments),
            notes=tuple(self.notes.lines),
        )


@contextmanager
def _computing_as_ranks() -> Iterator[None]:
    """Gives each gradient one thread, because the other cores can compute other ranks' gradients in the meantime.

    Restores the number of threads and torch's random state afterwards, which the ranks' own generators replace.
    """
    randomness, threads = torch.get_rng_state(), torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_rng_state(randomness)
        torch.set_num_threads(threads)


def run_simulation(settings: SimulationSettings, out: Path) -> int:
    """Simulates one run into the folder `out`. Returns 0, or 130 if it was interrupted. Raises LasgdError."""
    stored = settings.model_dump(mode="json")
    write_json_atomically(out / "settings.json", stored)
    try:
        with ProgressDisplay(_title(settings)) as display:
            run = SimulatedRun(settings, out, display)
            with graceful_stop(run.stop, STOP_SIGNALS):
                return run.finish(run.run())
    except KeyboardInterrupt:
        why = "interrupted before the first local step"
        write_unfinished(out, stored, settings.world_size, link_emulation="virtual", status="interrupted", error=why)
        raise
    except Exception as error:
        with suppress(LasgdError):  # the first error matters more
            write_unfinished(
                out, stored, settings.world_size, link_emulation="virtual", status="failed", error=str(error)
            )
        raise


def _title(settings: SimulationSettings) -> str:
    what = f"{settings.model} on {Path(settings.data).name}" if settings.model_bytes is None else settings.model_bytes
    gradients = ", no gradients" if settings.no_gradients else ""
    return f"virtual {settings.algorithm}: {what}, {settings.world_size:,} ranks{gradients}"
