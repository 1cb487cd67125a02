"""Reads from a finished run how fast its machines and network are and how large its model is, for simulations.

    step times   the `compute` intervals of timeline.json.gz and the `update` intervals that follow them, without each
                 rank's first step
    network      the link that the run's condition names; without one, an estimate from the `round` intervals
    vector       all floating-point values of model.safetensors; without that file, the bytes that each round has sent

The duration of a round is its shortest interval, that of the rank that joined last. Latency and bandwidth can be told
apart only where rounds have two sizes, as with `--fragments auto`: a run begins with few fragments in fp32, and on a
slow link it ends with more, or with smaller numbers.
"""

from __future__ import annotations

import dataclasses
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.algorithms import registry
from lasgd.core.autotune import FragmentCountTuner
from lasgd.core.codec import Codec, chunk_bytes
from lasgd.core.codec import wire as wire_named
from lasgd.core.header import HEADER_COLUMNS
from lasgd.core.momentum import MIN_FRAGMENTS
from lasgd.errors import ConfigurationError, DataError
from lasgd.lab.cluster import spec as conditions
from lasgd.lab.cluster.compute_models import ComputeModel, RecordedStepTimes
from lasgd.lab.cluster.network_model import NetworkModel, payload_fraction
from lasgd.lab.cluster.step_time_files import read_step_times
from lasgd.lab.simulator.timing_replica import VectorSize
from lasgd.recipe.display.live import OVERRUN_LIMIT
from lasgd.recipe.settings import Settings
from lasgd.run_folder.records import RunRecord, has_checkpoint, read_run
from lasgd.run_folder.timeline import read_chrome_trace
from lasgd.transport.cost import ring_all_reduce_s, ring_bytes_sent

_KEPT_STEPS = 2000  # of each rank, the latest ones
_MAX_HEADER = 100_000_000  # bytes that the safetensors format allows
_FLOATING_POINT = frozenset({"F64", "F32", "F16", "BF16"})


@dataclass(frozen=True)
class ClusterProfile:
    """A cluster and the model that it trains, measured by a run or described by the user."""

    ranks: int
    compute: ComputeModel
    network: NetworkModel
    vector: VectorSize
    batch_size: int
    notes: Sequence[str] = ()
    """A sentence for each figure that says where it comes from."""


def read_cluster_profile(run_folder: Path, ranks: int | None = None) -> ClusterProfile:
    """The cluster and model of the finished run in `run_folder`, with `ranks` ranks (None: as many as the run had).

    Raises ConfigurationError, naming the folder or file, where there is no finished run or it says nothing about the
    network, and DataError where its step times cannot be read.
    """
    run_folder = Path(run_folder)
    run = read_run(run_folder)
    if run.status != "finished":
        if run.link_emulation == "virtual":
            remedy = "Simulate it once more, to its end."
        elif has_checkpoint(run_folder):
            remedy = f"Finish it first: lasgd train --resume {run_folder}"
        else:
            remedy = "It has no checkpoint to go on from: train once more, to the end."
        raise ConfigurationError(
            f"{run_folder} holds a run whose status is {run.status!r}; only a finished run says how long its rounds "
            f"took. {remedy}"
        )
    if run.settings.get("nodes") is not None:
        raise ConfigurationError(
            f"{run_folder} holds a run on nodes, whose ranks share out the model and wait for each other. So it does "
            "not say how single ranks would do. Describe the nodes with --nodes, --compute and --network instead."
        )
    ranks = run.world_size if ranks is None else ranks
    if ranks < 1:
        raise ConfigurationError(f"ranks is {ranks}; expected at least 1")
    said: list[str] = []
    timeline = run_folder / "timeline.json.gz"
    if not timeline.exists():
        raise ConfigurationError(f"{timeline} does not exist, so the step times of this run are unknown.")
    intervals = [event for event in read_chrome_trace(timeline) if event["ph"] == "X"]
    intervals.sort(key=lambda interval: (interval["pid"], interval["ts"]))
    times = _step_times(timeline, intervals, run.world_size)
    said.append(
        f"step times: {sum(map(len, times)):,} local steps of {run.world_size} ranks in the run's timeline, "
        f"{_range(times)}; each rank's first step is left out"
    )
    if run.padding_overrun > OVERRUN_LIMIT:
        said.append(
            f"{run.padding_overrun:.1%} of the steps took longer than the condition says, so these step times mean "
            "little"
        )
    vector, source = _vector(run_folder, run)
    said.append(f"vector: {vector.elements:,} values, {vector.nbytes / 1e6:.3g} MB, {source}")
    network, source = _network(run_folder, run, intervals, vector, ranks)
    said.append(f"network: {source}")
    batch_size = run.settings.get("batch_size")
    if not isinstance(batch_size, int) or batch_size < 1:
        raise ConfigurationError(f"{run_folder / 'run.json'} has no batch_size among its settings.")
    said.append(f"batch size: {batch_size} a rank, the run's setting")
    if ranks > run.world_size:
        said.append(
            f"ranks: {ranks}, of which {run.world_size} were measured; the others repeat their step times, each from "
            "another moment on"
        )
    elif ranks < run.world_size:
        said.append(f"ranks: {ranks}, the first of {run.world_size} that were measured")
    return ClusterProfile(ranks, RecordedStepTimes(_repeated(times, ranks)), network, vector, batch_size, said)


# Step times


def _step_times(path: Path, intervals: Sequence[dict[str, Any]], world_size: int) -> list[list[float]]:
    """The step times of each rank. Where a rank waits within a step, the update after the wait belongs to it too."""
    read = read_step_times(path)  # checks the steps too
    if len(read) != world_size:
        raise DataError(
            f"{path} has step times of {len(read)} ranks, and the run had {world_size}. Describe the cluster with "
            "--compute and --network in place of --run."
        )
    times: list[list[float]] = [[] for _ in read]
    for interval in intervals:
        of_rank, seconds = times[interval["pid"]], interval["dur"] * 1e-6
        if interval["name"] == "compute":
            of_rank.append(seconds)
        elif interval["name"] == "update" and of_rank:
            of_rank[-1] += seconds
    return [steps[1:][-_KEPT_STEPS:] or steps for steps in times]


def _range(times: Sequence[Sequence[float]]) -> str:
    medians = [statistics.median(steps) for steps in times]
    low, high = min(medians), max(medians)
    if high < 1.05 * low:
        return f"median {with_unit(low)}"
    return f"median {with_unit(low)} on the quickest and {with_unit(high)} on rank {medians.index(high)}, the slowest"


def _repeated(times: Sequence[Sequence[float]], ranks: int) -> list[list[float]]:
    """Gives ranks that were not measured the steps of one that was, beginning at another place in them."""
    copies = math.ceil(ranks / len(times))
    repeated: list[list[float]] = []
    for rank in range(ranks):
        steps = times[rank % len(times)]
        begin = len(steps) * (rank // len(times)) // copies
        repeated.append([*steps[begin:], *steps[:begin]])
    return repeated


# Model


def _vector(run_folder: Path, run: RunRecord) -> tuple[VectorSize, str]:
    path = run_folder / "model.safetensors"
    if path.exists():
        return _vector_of(path), "the floating-point tensors of model.safetensors"
    rounds, sent = run.ranks[0].rounds if run.ranks else 0, run.ranks[0].bytes_sent if run.ranks else 0
    is_cut = run.fragments != 1 or run.settings.get("fragments") == "auto"
    if not rounds or not sent or is_cut or _wire(run) is not None:
        raise ConfigurationError(
            f"{path} does not exist, and the bytes that the run has sent do not tell the length of its vector, because "
            "the vector was cut, coded or never sent."
        )
    n_bytes = sent / rounds / ring_bytes_sent(10**9, run.world_size) * 10**9 - _header_bytes(run.world_size)
    return VectorSize(max(1, round(n_bytes / 4))), "from the bytes sent in each round"


def _vector_of(path: Path) -> VectorSize:
    """Reads the file's header only: 8 bytes with its length, and JSON (huggingface.co/docs/safetensors)."""
    try:
        with open(path, "rb") as file:
            header = json.loads(file.read(min(int.from_bytes(file.read(8), "little"), _MAX_HEADER)))
        tensors = [entry for name, entry in header.items() if name != "__metadata__"]
        real = [entry for entry in tensors if entry["dtype"] in _FLOATING_POINT]
        elements = sum(math.prod(entry["shape"]) for entry in real)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigurationError(f"{path} is not a model that a run has written: {error!r}.") from error
    if not elements:
        raise ConfigurationError(f"{path} holds no floating-point values, so nothing was averaged.")
    return VectorSize(elements, 8 if any(entry["dtype"] == "F64" for entry in real) else 4)


# Network


def _network(
    run_folder: Path, run: RunRecord, intervals: Sequence[dict[str, Any]], vector: VectorSize, ranks: int
) -> tuple[NetworkModel, str]:
    """The network, and a phrase that says where its figures come from."""
    condition = conditions.parse_condition(run.condition)
    source = f"the run's condition {run.condition}"
    if condition.bandwidth_bytes_per_s is not None and run.link_emulation != "none":
        link = condition.bandwidth_bytes_per_s
        # Network namespaces also carry frames and headers; links in user space carry only what the ranks send.
        share = payload_fraction(link) if run.link_emulation == "namespaces" else 1.0
        network = NetworkModel(ranks, share * link, latency_s=condition.latency_s)
    elif condition.round_s is not None:
        network = NetworkModel(ranks, math.inf)
    else:
        network, source = _estimated(run_folder, run, intervals, vector, ranks)
    if condition.round_s is not None:
        network = dataclasses.replace(network, round_s=condition.round_s)
    return network, source


def _wire(run: RunRecord) -> Codec | None:
    return wire_named(run.wire or run.settings.get("wire", "fp32"))


def _travelling_bytes(run: RunRecord, vector: VectorSize, fragments: int) -> float:
    """The bytes of one of `fragments` fragments in the run's wire format."""
    wire, n = _wire(run), run.world_size
    return vector.nbytes / fragments if wire is None else n * chunk_bytes(wire, vector.elements // fragments, n)


def _why_unknown(run: RunRecord, rounds: Sequence[float]) -> str | None:
    """Why the run's `rounds` say nothing about the network; None if they do."""
    if run.world_size == 1:
        return "had one rank"
    if not rounds:
        return "had no rounds"
    algorithm = registry.find(run.algorithm) if run.algorithm in registry.names() else None
    if algorithm is not None and algorithm.averages_gradients and run.settings.get("ddp", True):
        return "averaged gradients in several buckets a step, while it computed"
    if algorithm is not None and algorithm.uses_p2p:
        return "sent its averages as messages between single ranks"
    return None


def _first_bytes(run: RunRecord, vector: VectorSize) -> tuple[int, float]:
    """With how many fragments a run with `fragments="auto"` has begun, and the bytes of one of them."""
    own = run.settings.get("algorithm_settings")  # of a training loop of the user's own
    if own is None:
        asked = {name: run.settings[name] for name in ("momentum", "outer_momentum") if name in run.settings}
        own = Settings(algorithm=run.algorithm, ranks=run.world_size, **asked).algorithm_settings()
    fragments = MIN_FRAGMENTS if own.get("outer_momentum") else 1
    if run.settings.get("wire") == "auto":
        return fragments, vector.nbytes / fragments  # it begins in fp32
    return fragments, _travelling_bytes(run, vector, fragments)


def _estimated(
    run_folder: Path, run: RunRecord, intervals: Sequence[dict[str, Any]], vector: VectorSize, ranks: int
) -> tuple[NetworkModel, str]:
    """A network on which the run's rounds would take as long as they did, with a ring all-reduce."""
    n = run.world_size
    rounds = _round_times(intervals, n)
    if (why := _why_unknown(run, rounds)) is not None:
        raise ConfigurationError(
            f"{run_folder}: the run {why}, and its condition '{run.condition}' names no link, so it says nothing about "
            f"the network. Give the network yourself, as in --network 100mbit, with the run's step times: "
            f"--compute trace={run_folder / 'timeline.json.gz'}"
        )
    fragments = run.fragments or 1
    n_bytes = _travelling_bytes(run, vector, fragments) + _header_bytes(n)
    # The run's last rounds have its final number of fragments. Its first round is slow, because ranks are starting.
    late_s = statistics.median(rounds[-max(fragments, len(rounds) // 2) :])
    messages = 2 * (n - 1)
    if fragments > 1 and run.settings.get("fragments") == "auto":
        first_fragments, first_bytes = _first_bytes(run, vector)
        first_bytes += _header_bytes(n)
        least_rounds = max(FragmentCountTuner.MIN_ROUNDS, first_fragments)  # before anything changes
        if first_bytes >= FragmentCountTuner.MIN_COUNT_RATIO * n_bytes and len(rounds) > least_rounds + fragments:
            s_per_byte = (min(rounds[1:least_rounds]) - late_s) / (first_bytes - n_bytes)
            fixed_s = late_s - s_per_byte * n_bytes
            if s_per_byte > 0 and fixed_s >= 0:
                network = NetworkModel(ranks, messages / n / s_per_byte, latency_s=fixed_s / messages)
                return network, _estimate(
                    network, f"rounds of {_cut(first_fragments)} at first and of {_cut(fragments)} later"
                )
    network = NetworkModel(
        ranks, n_bytes / late_s * ring_all_reduce_s(1.0, n, latency_s=0.0, bandwidth_bytes_per_s=1.0)
    )
    return network, (
        _estimate(network, f"rounds of {_cut(fragments)}, median {with_unit(late_s)}")
        + ". All of this time counts as bandwidth, because rounds of one size do not show the latency"
    )


def _cut(fragments: int) -> str:
    return "the whole vector" if fragments == 1 else f"one of {fragments} fragments"


def _estimate(network: NetworkModel, source: str) -> str:
    assert isinstance(network.up_bytes_per_s, float) and isinstance(network.latency_s, float)
    latency = f" and {with_unit(network.latency_s)} latency" if network.latency_s else ""
    mbit_per_s = float(f"{network.up_bytes_per_s * 8 / 1e6:.3g}")
    return f"an estimate, {mbit_per_s:,g} Mbit/s{latency}, from {source}"


def _round_times(intervals: Sequence[dict[str, Any]], world_size: int) -> list[float]:
    """The seconds of each round from when its last rank joined."""
    by_rank: list[list[float]] = [[] for _ in range(world_size)]
    for interval in intervals:
        if interval["name"] == "round":
            by_rank[interval["pid"]].append(interval["dur"] * 1e-6)
    return [least for least in map(min, zip(*by_rank, strict=False)) if least > 0]


def _header_bytes(world_size: int) -> int:
    return world_size * HEADER_COLUMNS * 8


def with_unit(seconds: float) -> str:
    """A short time: `1.5 s`, `20 ms`, `7 us`."""
    if seconds >= 1:
        return f"{seconds:.3g} s"
    return f"{seconds * 1e3:.3g} ms" if seconds >= 1e-3 else f"{seconds * 1e6:.3g} us"
