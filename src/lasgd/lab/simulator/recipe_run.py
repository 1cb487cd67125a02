"""Implements `lasgd simulate`: trains the image recipe in virtual time and writes a run folder.

`SimulatedRun` is the main class. Its ranks get their batches from `ShardBatches`, and the learning
curve measures the mean of their replicas.
"""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
from torch import Tensor, nn

from lasgd.algorithms import registry
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.data.sampler import ElasticSampler
from lasgd.elastic.recording.rank_reports import RankReport, build_record, rank_record
from lasgd.errors import ConfigurationError, DivergenceError
from lasgd.lab.recipe import training
from lasgd.lab.recipe.classifier import save_classifier
from lasgd.lab.recipe.data.batches import Batch, TrainingImages
from lasgd.lab.recipe.data.dataset import ImageSplits
from lasgd.lab.recipe.display import print_summary
from lasgd.lab.recipe.evaluation import SkippedImages, evaluate_run, save_snapshot
from lasgd.lab.recipe.settings import SimulationSettings, TrainSettings
from lasgd.lab.recipe.stored_settings import write_settings
from lasgd.lab.recipe.training import budget, make_model, make_optimizer, open_dataset, rank_seed
from lasgd.lab.simulator.simulation import (
    ModelSize,
    SimulationConfig,
    adapt_optimizers,
    build_cluster,
    create_replica,
)
from lasgd.records.folder.model_file import save_model
from lasgd.records.folder.run_info import write_run
from lasgd.records.folder.timeline import Timeline, write_chrome_trace
from lasgd.system import devices
from lasgd.system.host import available_memory_bytes, usable_cores
from lasgd.system.output import print_line


class ShardBatches:
    """Loads the training batches of simulated ranks, in the order in which real ranks get them.

    The dataset is split into `shards` fixed shards. With a single shard, whichever rank asks gets
    the next batch of the epoch's permutation, which models how real ranks divide the data by speed.
    Not thread-safe.
    """

    def __init__(self, data: ImageSplits, seed: int, batch_size: int, shards: int):
        self._images = TrainingImages(data, seed)
        self._sampler = ElasticSampler(data.train, seed=seed)
        self._batch_size = batch_size
        self._steps = [0] * shards

    def take(self, rank: int) -> Batch:
        """Returns the next batch of `rank`."""
        shards = len(self._steps)
        shard = rank % shards
        size = self._batch_size
        steps_per_epoch = len(self._sampler.fixed_shard(0, shard, shards, size))
        epoch, step = divmod(self._steps[shard], steps_per_epoch)
        self._steps[shard] += 1
        begin = self._sampler.fixed_shard(epoch, shard, shards, size)[step]
        return self._images.batch(epoch, self._sampler.indices(((begin, begin + size),)))


# The mean of the replicas and their consensus distance


def shared_model(replicas: Sequence[Replica]) -> Tensor:
    """Returns the averaged parameters to evaluate, (D,), valid until the simulation continues."""
    latest = replicas[0].latest_mean
    # The mean of the replicas would also hold progress that compression has not sent yet.
    if latest is not None and latest.is_complete:
        return latest.values
    return mean_replica(replicas)


def mean_replica(replicas: Sequence[Replica]) -> Tensor:
    """Returns the mean parameter vector of the replicas that are free of NaN and Inf.

    If there is no such replica, it returns the parameters of the first replica.
    """
    finite = _finite_replicas(replicas)
    if not finite:
        return replicas[0].parameters()
    return _mean(finite)


def consensus_distance(replicas: Sequence[Replica]) -> float:
    """Returns the RMS distance of the finite replicas from their mean, or NaN if none is finite."""
    finite = _finite_replicas(replicas)
    if not finite:
        return math.nan
    mean = _mean(finite)
    squares = [float((replica.parameters() - mean).double().square().sum()) for replica in finite]
    return math.sqrt(math.fsum(squares) / len(squares))


def _finite_replicas(replicas: Sequence[Replica]) -> list[Replica]:
    return [replica for replica in replicas if torch.isfinite(replica.parameters()).all()]


def _mean(replicas: Sequence[Replica]) -> Tensor:
    first = replicas[0].parameters()
    total = first.to(torch.float64, copy=True)
    for replica in replicas[1:]:  # one at a time, because `parameters` returns a copy
        total.add_(replica.parameters())
    return total.div_(len(replicas)).to(first.dtype)


# The simulated run


MAX_TIMELINE_INTERVALS = 1_000_000  # of all ranks together
COPIES_PER_RANK = 7
"""The number of model-sized tensors that a simulated rank keeps: parameters, gradients, momentum,
residual, snapshot, rounding errors and the latest mean."""


class SimulatedRecipeTrainer:
    """Trains one simulated rank, with its own model, optimizer and batches."""

    def __init__(
        self,
        rank: int,
        settings: SimulationSettings,
        model: nn.Module,
        batches: ShardBatches,
        skipped: SkippedImages,
        pool: Executor | None,
    ):
        """Creates the optimizer and the random number generator of one rank.

        `pool` computes gradients ahead of their virtual time. Without a pool, each gradient is
        computed when it is due.
        """
        self.model = model
        self.optimizer = make_optimizer(settings, model)
        self._rank = rank
        self._settings = settings
        self._batches = batches
        self._skipped = skipped
        self._device = next(model.parameters()).device
        self._pool = pool
        self._pending_loss: Future[Tensor] | None = None
        self._rng_state = torch.Generator().manual_seed(rank_seed(settings, rank)).get_state()

    def begin(self) -> None:
        """Takes the next batch, and starts computing its gradient if there is a thread pool."""
        self._batch = self._batches.take(self._rank)
        self._skipped.add(self._batch.skipped)
        if self._pool is not None:
            self._pending_loss = self._pool.submit(self._compute, self._batch)

    def gradient(self) -> None:
        """Computes the gradient on the rank's next batch, or waits for the pool to finish it."""
        if self._pending_loss is not None:
            self._pending_loss.result()
            return
        # All ranks share this process's global generator, so each swaps in its own state.
        torch.set_rng_state(self._rng_state)
        self._compute(self._batch)
        self._rng_state = torch.get_rng_state()

    def update(self, progress: float) -> None:
        """Takes an optimizer step at the learning rate that the schedule gives for `progress`."""
        training.step_optimizer(self.optimizer, self._settings, progress)

    def _compute(self, batch: Batch) -> Tensor:
        return training.compute_gradients(self.model, *batch.on(self._device), self._settings)


def may_compute_ahead(model: nn.Module, data: ImageSplits) -> bool:
    """Returns whether gradients can be computed early on other threads, with the same results.

    The results would differ if the forward pass updates averaged buffers (BatchNorm) or uses the
    global RNG (dropout). On a GPU, additional threads would not help.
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

    Raises ConfigurationError if the replicas would not fit into memory.
    """

    def __init__(self, settings: SimulationSettings, out: Path, stack: ExitStack):
        """Builds the ranks and the cluster. Closing `stack` shuts down the gradient threads."""
        self._settings = settings
        self._out = out
        self._data = open_dataset(settings)
        model = make_model(settings, self._data).to(devices.select_device(settings.device))
        layout = FlatLayout(model)
        self._simulation = _configure(settings, self._data, layout)
        self._trainers = self._create_trainers(model, stack)

        ranks = settings.world_size
        self._timelines = [Timeline(rank, MAX_TIMELINE_INTERVALS // ranks) for rank in range(ranks)]
        self._evaluations = 0
        self._replicas = [
            create_replica(self._simulation, rank, trainer.model, [trainer.optimizer])
            for rank, trainer in enumerate(self._trainers)
        ]
        self._cluster, self._run_state = build_cluster(
            self._simulation,
            self._replicas,
            self._trainers,
            record=self._record,
            on_round=self._save_mean_if_due,
        )
        self._describe_rule = lambda conditions: "with your hyperparameters"
        if self._simulation.adapts_steps:
            for trainer, replica in zip(self._trainers, self._replicas, strict=True):
                override = adapt_optimizers(
                    [trainer.optimizer], replica, self._run_state, self._simulation.algorithm
                )
                self._describe_rule = override.describe

    def _create_trainers(self, model: nn.Module, stack: ExitStack) -> list[SimulatedRecipeTrainer]:
        settings = self._settings
        ranks = settings.world_size
        shards = 1 if self._simulation.algorithm.supports_elastic else ranks
        batches = ShardBatches(self._data, settings.seed, settings.batch_size, shards)
        skipped = SkippedImages(self._out)
        pool = None
        threads = min(usable_cores(), ranks)
        if may_compute_ahead(model, self._data) and threads > 1:
            pool = ThreadPoolExecutor(
                threads, "lasgd-gradient", initializer=torch.set_num_threads, initargs=(1,)
            )
            stack.callback(pool.shutdown, cancel_futures=True)
        return [
            SimulatedRecipeTrainer(rank, settings, copy.deepcopy(model), batches, skipped, pool)
            for rank in range(ranks)
        ]

    def train(self) -> None:
        """Simulates training and the final average. Raises DivergenceError if all ranks diverge."""
        self._first_step_s = time.perf_counter()
        with _isolated_torch_state():
            self._cluster.run()
        run_state = self._run_state
        if run_state.end is EndReason.DIVERGED:
            raise DivergenceError(
                f"virtual time {self._cluster.ended_s or 0:.6g} s, round {run_state.round}: every "
                "rank holds NaN or Inf, so no mean is left to recover from. Lower the learning "
                "rate or lengthen the warm-up"
            )
        replica = self._replicas[0]
        conditions = run_state.conditions(replica.counters, len(replica.fragments))
        print_line(f"In the end, each rank stepped {self._describe_rule(conditions)}")

    def write_results(self) -> None:
        """Evaluates the model, and writes the run folder."""
        settings = self._settings
        run_state = self._run_state
        virtual_s = self._cluster.ended_s or 0.0
        digests = {replica.layout.content_digest() for replica in self._replicas}
        budget_in_samples = {"samples": self._simulation.samples, "epochs": None}
        record = build_record(
            self._reports(),
            run_state,
            status="finished",
            condition=str(settings.simulated_condition),
            settings=settings.model_dump(mode="json")
            | budget_in_samples
            | self._data.fingerprint(),
            link_emulation="virtual",
            fragments=len(self._replicas[0].fragments),
            wall_s=time.perf_counter() - self._first_step_s,
            virtual_s=virtual_s,
            replicas_identical=len(digests) == 1,
        )
        model = self._trainers[0].model
        save_model(self._out, model.state_dict())
        save_classifier(self._out, settings, self._data)
        write_chrome_trace(self._out / "timeline.json.gz", self._timelines)
        write_run(self._out, record)
        evaluate_run(
            self._out,
            model,
            self._data,
            settings.workers,
            wall_s=record.wall_s,
            virtual_s=virtual_s + self._cluster.average_s,
            consensus=consensus_distance(self._replicas),
        )
        print_summary(self._out)

    def _reports(self) -> list[RankReport]:
        records = []
        for index, rank in enumerate(self._cluster.ranks):
            if self._simulation.algorithm.uses_p2p:
                rounds = rank.counters.exchanges
            else:
                rounds = self._run_state.round
            record = rank_record(index, rank.counters, rounds, rank.compute_s, rank.bytes_sent)
            records.append(RankReport(record=record))
        return records

    def _record(self, rank: int, kind: str, begin_s: float, end_s: float) -> None:
        self._timelines[rank].add(kind, begin_s, end_s)

    def _save_mean_if_due(self) -> None:
        run_state = self._run_state
        samples = run_state.samples
        intervals = self._settings.evaluations
        due = run_state.budget.completed_intervals(samples, run_state.elapsed_s, intervals)
        if due == self._evaluations:
            return
        self._evaluations = due

        wall_s = time.perf_counter() - self._first_step_s
        virtual_s = self._cluster.now_s
        print_line(f"{samples:,} samples after {virtual_s:,.1f} virtual seconds")
        consensus = consensus_distance(self._replicas)
        mean = shared_model(self._replicas)
        # The mean lacks integer buffers, so the state dict takes them from a replica.
        weights = self._replicas[0].layout.state_dict(self._trainers[0].model, mean)
        save_snapshot(
            self._out,
            weights,
            due,
            samples,
            wall_s=wall_s,
            virtual_s=virtual_s,
            consensus=consensus,
        )


def make_algorithm(settings: TrainSettings) -> registry.Algorithm:
    """Returns the algorithm that `attach` would use. Raises ConfigurationError if it is invalid."""
    algorithm = registry.find(settings.algorithm, settings.explicit_algorithm_settings())
    # Both calls only check the settings.
    algorithm.wire(settings.wire)
    algorithm.check_momentum(settings.momentum)
    return algorithm


def _configure(
    settings: SimulationSettings, data: ImageSplits, layout: FlatLayout
) -> SimulationConfig:
    """Returns the simulation for `settings`. Raises ConfigurationError for too little memory."""
    ranks = settings.world_size
    vector = ModelSize(layout.size, layout.dtype.itemsize)
    needed_bytes = ranks * COPIES_PER_RANK * vector.nbytes
    if needed_bytes > available_memory_bytes():
        raise ConfigurationError(
            f"--ranks: {ranks:,} replicas need about {needed_bytes / 1e9:.3g} GB of memory, and "
            f"{available_memory_bytes() / 1e9:.3g} GB are free. Use fewer ranks or a smaller model."
        )
    condition = settings.simulated_condition
    return SimulationConfig(
        make_algorithm(settings),
        ranks=ranks,
        compute=condition.step_times(ranks, settings.seed),
        network=condition.network_model(ranks),
        vector=vector,
        samples=budget(settings, data),
        seconds=settings.seconds,
        batch_size=settings.batch_size,
        steps_per_round=settings.steps_per_round,
        fragments=settings.fragments,
        wire=settings.wire,
        adapts_steps=settings.adapts_steps and ranks > 1,
    )


@contextmanager
def _isolated_torch_state() -> Iterator[None]:
    """Limits torch to one thread per gradient. Restores the thread count and RNG state on exit."""
    rng_state = torch.get_rng_state()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_rng_state(rng_state)
        torch.set_num_threads(threads)


def run_simulation(settings: SimulationSettings, out: Path) -> int:
    """Simulates one run into the folder `out`, and returns the exit code 0.

    Raises LasgdError. Only a simulation that has finished writes run.json.
    """
    write_settings(out, settings)
    with ExitStack() as stack:
        run = SimulatedRun(settings, out, stack)
        run.train()
    run.write_results()
    return 0
