"""Counts what averaging and checkpoints cost a GPU, on the simulated CUDA device.

    python benchmarks/overhead/device_costs.py

One of 8 ranks has the tensors of GPT-2 (124 M parameters) on the device. It takes exactly one step
per round, so a round's counts include all that lasgd does in a step, but not the optimizer's own
kernels. Seven real peers would need 17 GB, so they only mirror this rank. A smaller model runs both
with mirrored and with real peers, to show that the counts are the same.

Nothing here is a time. But the sparsity follows the duration of rounds, so one scenario fixes it at
its highest value.
"""

import itertools
import json
import math
import queue
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
import simulated_device
from lasgd.averaging.compression import controller
from lasgd.elastic.checkpoint.file_format import read_newest
from lasgd.elastic.checkpoint.saving import CheckpointSaver
from lasgd.elastic.membership import initial_sync
from mirror_transport import MirrorTransport
from rank_processes import fork_server, launch
from shared.reporting import Bar, Report, make_parser, result_path, run_card

MAX_LAUNCHES = 300
MAX_SYNCHRONIZATIONS = 8
MAX_COPIES_WHEN_SHORT = 0.5

SIZES = {"124M": (768, 12, 50_257), "8M": (256, 6, 12_000), "tiny": (64, 2, 5000)}
"""The width, the depth and the vocabulary of each model."""

RANKS = 8
DEVICE_RANK = 3

WARM_UP_ROUNDS = 6
"""By then, the averages have moved to the device if it has room."""
MEASURED_ROUNDS = 8
TIMEOUT_S = 600.0
TRAINING_THREAD = "MainThread"


@dataclass(frozen=True)
class Scenario:
    """The settings of one run."""

    wire: str = "int8"
    has_real_peers: bool = False
    size: str = "124M"
    fragments: int = 4
    dtype: str = "float32"
    is_short: bool = False
    """Whether the device has only 0.6 copies of the parameters more than the script needs."""
    is_sparsest: bool = False
    saves: bool = False
    """Whether the rank trains with AdamW, and saves a checkpoint in the last round."""


def create_model(size: str) -> nn.Module:
    """Returns tensors of the shapes in GPT-2, which are equal on all ranks."""
    width, depth, vocabulary = SIZES[size]
    block = []
    for rows, columns in [(3, 1), (1, 1), (4, 1), (1, 4)]:
        block += [(rows * width, columns * width), (rows * width,)]
    block += [(width,)] * 4  # two LayerNorms
    shapes = [(vocabulary, width), (1024, width), *block * depth, (width,), (width,)]
    return nn.ParameterList(torch.full(shape, 0.02) for shape in shapes)


def library_costs() -> Counter[tuple[str, str, str]]:
    """Returns the device's counters by thread, name and line, without those of this script."""
    with simulated_device.state.lock:
        costs = simulated_device.costs_by_line.copy()
    own_file = Path(__file__).name
    return Counter({key: count for key, count in costs.items() if not key[2].startswith(own_file)})


def summarize(costs: Counter[tuple[str, str, str]]) -> dict[str, int]:
    """Returns the totals of all threads, and those of the training thread alone."""
    totals = Counter(dict.fromkeys(["launches", "synchronizations", "to_host_bytes"], 0))
    totals.update({f"training_{name}": 0 for name in totals})
    for (thread, name, _), count in costs.items():
        totals[name] += count
        if thread == TRAINING_THREAD:
            totals[f"training_{name}"] += count
    return dict(totals)


class LockStep:
    """Makes the communicator wait for one step after each round, and counts costs in between."""

    def __init__(self, averaging: lasgd.Averaging):
        self.marks: list[Counter[tuple[str, str, str]]] = []
        self._is_active = True
        self._rounds: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._steps: queue.SimpleQueue[None] = queue.SimpleQueue()
        averaging.runtime.on_record(self._after_interval)

    def _after_interval(self, kind: str, *_: Any) -> None:
        if kind == "round" and self._is_active:
            self.marks.append(library_costs())
            self._rounds.put(None)
            self._steps.get(timeout=TIMEOUT_S)

    def wait_round(self) -> None:
        self._rounds.get(timeout=TIMEOUT_S)

    def continue_rounds(self, is_last: bool) -> None:
        self._is_active = not is_last
        self._steps.put(None)


def train(scenario: Scenario, rank: int, folder: Path) -> None:
    """Runs one rank. The one on the device writes its figures into `folder`."""
    model = create_model(scenario.size).to(getattr(torch, scenario.dtype))
    optimizer_class = torch.optim.AdamW if scenario.saves else torch.optim.SGD
    optimizer = optimizer_class(model.parameters(), lr=0.0)
    if rank == DEVICE_RANK:
        # Nothing completes before somebody waits for it, so no synchronization can be skipped.
        model.to(simulated_device.install("cuda", latency_s=math.inf, capacity_bytes=2**35))
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
    optimizer.step()  # which allocates its state, and leaves the weights equal on all ranks
    optimizer.param_groups[0]["lr"] = 1e-4
    copy_bytes = 4 * sum(parameter.numel() for parameter in model.parameters())
    script_bytes = simulated_device.usage.peak_bytes
    if scenario.is_short:
        simulated_device.settings.capacity_bytes = script_bytes + int(0.6 * copy_bytes)

    if scenario.is_sparsest:
        controller.MIN_INDEX_BITS = controller.MAX_INDEX_BITS
    config = lasgd.AveragingConfig(
        wire=scenario.wire,
        fragments=scenario.fragments,
        steps_per_round=1e-6,
        checkpoint_every_s=0.0,
        algorithm_settings={"outer_momentum": 0.8},
        transport="zeromq",
        start_timeout_s=TIMEOUT_S,
    )
    group = None
    if not scenario.has_real_peers:
        group = MirrorTransport(rank, RANKS)
        initial_sync.wait_broadcast = lambda *_, **__: None  # mirrored peers have equal weights
    averaging = lasgd.attach(
        model,
        optimizer,
        samples=10**9,
        batch_size=1,
        adapt_steps=False,
        timeout_s=TIMEOUT_S,
        run=folder / "run" if scenario.saves else None,
        config=config,
        group=group,
    )
    lock_step = LockStep(averaging)
    figures: dict[str, Any] = {}
    optimizer.step()
    rounds = WARM_UP_ROUNDS + MEASURED_ROUNDS
    for index in range(rounds + 1):
        lock_step.wait_round()
        optimizer.step()
        if index == rounds and rank == DEVICE_RANK and scenario.saves:
            figures["checkpoint"] = measure_checkpoint(averaging, folder)
        lock_step.continue_rounds(is_last=index == rounds)
    is_offloaded = averaging.runtime.replica.fences.is_offloaded
    averaging.stop(final_average=scenario.is_short)  # which must need no more memory either
    averaging.finish()

    if rank == DEVICE_RANK:
        marks = lock_step.marks[WARM_UP_ROUNDS:]
        figures["rounds"] = [summarize(end - begin) for begin, end in itertools.pairwise(marks)]
        figures["lines"] = [[*key, count] for key, count in (marks[-1] - marks[0]).items()]
        figures["is_offloaded"] = is_offloaded
        figures["extra_copies"] = (simulated_device.usage.peak_bytes - script_bytes) / copy_bytes
        figures["hazards"] = sorted(map(str, set(simulated_device.hazards)))
        (folder / "figures.json").write_text(json.dumps(figures), encoding="utf-8")


def measure_checkpoint(averaging: lasgd.Averaging, folder: Path) -> dict[str, Any]:
    """Saves a checkpoint, and returns its costs and the bytes of the tensors in its file."""
    components = averaging.runtime.components
    [saver] = [each for each in components if isinstance(each, CheckpointSaver)]
    before = library_costs()
    saver._start_writing()
    costs = summarize(library_costs() - before)
    saver._wait_written()
    checkpoint, _ = read_newest(folder / "run" / "checkpoints")
    assert checkpoint is not None
    return costs | {"saved_bytes": sum(checkpoint.part_sizes[1:])}


def measure(context: Any, scenario: Scenario, shows_lines: bool) -> dict[str, Any]:
    """Runs all ranks of a scenario, and returns the figures of the one on the device."""
    with tempfile.TemporaryDirectory(prefix="lasgd-device-") as name:
        real_ranks = range(RANKS) if scenario.has_real_peers else [DEVICE_RANK]
        with launch(context, len(real_ranks), is_elastic=False) as ranks:
            for rank in real_ranks:
                ranks.start(train, scenario, rank, Path(name))
            ranks.wait_finished()
        figures = json.loads((Path(name) / "figures.json").read_text(encoding="utf-8"))
    lines = figures.pop("lines")
    if shows_lines:
        for thread, counter, line, count in sorted(lines):
            if counter in ("launches", "synchronizations"):
                print(f"{count / MEASURED_ROUNDS:7.1f} {counter:16} {thread:18} {line}")
    return {"scenario": asdict(scenario), **figures}


def create_scenarios(is_quick: bool) -> dict[str, Scenario]:
    scenarios = {
        "fp32": Scenario("fp32"),
        "int8": Scenario("int8"),
        "sparse": Scenario("sparse"),
        "sparse, highest sparsity": Scenario("sparse", is_sparsest=True),
        "8M, mirrored peers": Scenario(size="8M"),
        "8M, real peers": Scenario(size="8M", has_real_peers=True),
        "short memory": Scenario(is_short=True),
        "short memory, one fragment": Scenario(fragments=1, size="8M", is_short=True),
        "short memory, bfloat16": Scenario(dtype="bfloat16", size="8M", is_short=True),
        "checkpoint": Scenario("sparse", saves=True),
    }
    if not is_quick:
        return scenarios
    names = ["int8", "short memory", "checkpoint"]
    return {name: replace(scenarios[name], size="tiny") for name in names}


def add_bars(report: Report, name: str, figures: dict[str, Any]) -> None:
    scenario = Scenario(**figures["scenario"])

    def most(counter: str) -> int:
        return max(counts[counter] for counts in figures["rounds"])

    report.add(Bar(f"{name}: unordered accesses", len(figures["hazards"]), at_most=0))
    if scenario.saves:
        checkpoint = figures["checkpoint"]
        copies = checkpoint["training_to_host_bytes"] / checkpoint["saved_bytes"]
        waits = checkpoint["training_synchronizations"]
        report.add(Bar(f"{name}: copied bytes per saved byte", copies, at_most=1.001))
        report.add(Bar(f"{name}: synchronizations of the training thread", waits, at_most=0))
        return
    if scenario.is_short:
        extra = figures["extra_copies"]
        report.add(Bar(f"{name}: extra float32 copies", extra, at_most=MAX_COPIES_WHEN_SHORT))
    else:
        report.add(Bar(f"{name}: averages are on the device", not figures["is_offloaded"]))
        report.add(Bar(f"{name}: launches per round", most("launches"), at_most=MAX_LAUNCHES))
    waits = most("synchronizations")
    report.add(Bar(f"{name}: synchronizations per round", waits, at_most=MAX_SYNCHRONIZATIONS))
    report.add(Bar(f"{name}: on the training thread", most("training_synchronizations"), at_most=0))


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("device_costs", __doc__)
    parser.add_argument("--only", nargs="+", help="the names of the scenarios to run")
    parser.add_argument("--lines", action="store_true", help="print the costs of each line")
    arguments = parser.parse_args(argv)
    if reason := simulated_device.unavailable_reason():
        parser.error(reason)
    report = Report("device_costs", run_card({"quick": arguments.quick}, [0]))
    context = fork_server()
    for name, scenario in create_scenarios(arguments.quick).items():
        if arguments.only is None or name in arguments.only:
            report.figures[name] = measure(context, scenario, arguments.lines)
            add_bars(report, name, report.figures[name])
    return report.finish(result_path("device_costs", arguments, arguments.only is None))


if __name__ == "__main__":
    sys.exit(main())
