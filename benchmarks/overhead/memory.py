"""Measures the memory overhead of averaging and the time spent at step boundaries, with 25 million
parameters.

Two fresh processes average over Gloo. They only run the optimizer, on constant gradients that
differ between the ranks. This produces real corrections without activations, which would obscure
the measurement. F is the number of fragments.

    extra memory: resident set with averaging minus without
        without outer momentum                       <= (1 + 2/F) parameter bytes + 16 MB
        with outer momentum, which stores the mean   <= (2 + 2/F) parameter bytes + 16 MB
        with int8                                    <= 3 parameter bytes + 16 MB
    time in lasgd's optimizer hooks per step         <= 2 plain copies of the parameters
    tensors allocated per round after the first cycle, and growth of the resident set

    python benchmarks/overhead/memory.py            about 10 minutes
    python benchmarks/overhead/memory.py --quick    smoke test
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import lasgd

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.communication.rendezvous.torchrun import wait_transport
from lasgd.runtime.averaging import Averaging
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from shared.resnet50 import parameter_bytes, seeded_resnet50

MB = 1_000_000
RANKS = 2
ALLOWANCE_BYTES = 16 * MB
MAX_BOUNDARY_COPIES = 2.0
MAX_QUANTIZED_COPIES = 3.0
"""The allowed extra memory with a quantized wire format, which needs additional buffers, in
parameter copies."""
SMALL_BYTES = 1024
"""Tensors up to this size, such as the result of a NaN check, do not count as allocations."""
MAX_GROWTH_BYTES = 10 * MB
"""Half of the smallest fragment, so one leaked buffer exceeds it. Gloo holds a few MB during a
round."""
RANK_TIMEOUT_S = 1800


@dataclass(frozen=True)
class Cell:
    """One averaging configuration of the memory benchmark."""

    fragments: int
    outer_momentum: float = 0.0
    wire: str = "fp32"

    @classmethod
    def parse(cls, text: str) -> Cell:
        """Parses `FRAGMENTS[:OUTER_MOMENTUM[:WIRE]]`."""
        fragments, *more = text.split(":")
        return cls(
            int(fragments),
            *(convert(word) for convert, word in zip((float, str), more, strict=False)),
        )

    @property
    def name(self) -> str:
        """The label of this configuration in the report."""
        momentum = f", outer momentum {self.outer_momentum:g}" if self.outer_momentum else ""
        return f"F = {self.fragments}{momentum}" + (f", {self.wire}" if self.is_quantized else "")

    @property
    def is_quantized(self) -> bool:
        """Whether the wire format has lower precision than fp32."""
        return self.wire != "fp32"

    @property
    def allowed_copies(self) -> float:
        """The allowed extra memory in copies of the parameters, excluding the fixed allowance of 16
        MB.
        """
        if self.is_quantized:
            return MAX_QUANTIZED_COPIES
        return (2 if self.outer_momentum else 1) + 2 / self.fragments


class StepTimer:
    """Times everything in `optimizer.step()` except the update of the parameters, which leaves the
    hooks.
    """

    def __init__(self, optimizer: torch.optim.SGD) -> None:
        self._optimizer = optimizer
        self._begin_s = self._elapsed_s = 0.0
        self.dispatch_mode: TorchDispatchMode | None = None
        """A dispatch mode that is active while the hooks run."""
        # Hooks of our own could not enclose those of lasgd, which stay closest to the step.
        module = sys.modules[torch.optim.SGD.__module__]
        self._update, module.sgd = module.sgd, self._untimed_update

    def step(self) -> float:
        """Steps the optimizer, and returns the seconds that its hooks have taken."""
        self._elapsed_s = 0.0
        self._begin()
        self._optimizer.step()
        self._end()
        return self._elapsed_s

    def _untimed_update(self, *arguments: Any, **options: Any) -> None:
        self._end()
        self._update(*arguments, **options)
        self._begin()

    def _begin(self) -> None:
        if self.dispatch_mode is not None:
            self.dispatch_mode.__enter__()
        self._begin_s = time.perf_counter()

    def _end(self) -> None:
        self._elapsed_s += time.perf_counter() - self._begin_s
        if self.dispatch_mode is not None:
            self.dispatch_mode.__exit__(None, None, None)


class AllocationCounter(TorchDispatchMode):
    """Counts the tensors that are allocated in the current thread. Views are not counted."""

    def __init__(self) -> None:
        super().__init__()
        self.tensors = 0
        self.bytes = 0
        self.largest_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        input_addresses = {
            _address(tensor) for tensor in tree_leaves((args, kwargs)) if isinstance(tensor, Tensor)
        }
        for tensor in tree_leaves(result):
            if (
                isinstance(tensor, Tensor)
                and tensor.untyped_storage().nbytes()
                and _address(tensor) not in input_addresses
            ):
                size = tensor.untyped_storage().nbytes()
                self.tensors += 1
                self.bytes += size
                self.largest_bytes = max(self.largest_bytes, size)
        return result


class RoundAllocationCounter:
    """A timeline callback that counts the communicator thread's allocations over whole rounds while
    enabled.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.counter = AllocationCounter()
        self.rounds = 0
        self._is_entered = False

    def __call__(self, kind: str, begin_s: float, end_s: float) -> None:
        if kind != "round":
            return
        self.rounds += self._is_entered
        if self.is_enabled and not self._is_entered:
            self.counter.__enter__()
            self._is_entered = True
        elif not self.is_enabled and self._is_entered:
            self.counter.__exit__(None, None, None)
            self._is_entered = False


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def resident_bytes() -> dict[str, int]:
    """Returns the resident, proportional and anonymous memory of this process. Linux only."""
    sizes = {}
    for line in Path("/proc/self/smaps_rollup").read_text().splitlines()[1:]:
        key, _, rest = line.partition(":")
        if key in ("Rss", "Pss", "Anonymous"):
            sizes[key.lower()] = int(rest.split()[0]) * 1024
    return sizes


def tensor_bytes() -> int:
    """Returns the size of all CPU tensors reachable from Python, counting each storage once."""
    gc.collect()
    storages = {}
    for obj in gc.get_objects():
        if type(obj) in (Tensor, torch.nn.Parameter) and obj.device.type == "cpu":
            storages[_address(obj)] = obj.untyped_storage().nbytes()
    return sum(storages.values())


def rank_main(rank: int, cell: Cell, rounds: int, cycles: int, seed: int, folder: str) -> None:
    """Runs one rank of the benchmark. Rank 0 writes its measurements to `folder`."""
    torch.set_num_threads(max(1, (os.cpu_count() or 1) // RANKS))
    model = seeded_resnet50(seed)
    parameters = list(model.parameters())
    # the momenta compound; the buffer size is the same
    momentum = 0.5 if cell.outer_momentum else 0.9
    optimizer = torch.optim.SGD(parameters, lr=1e-3, momentum=momentum)
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    for parameter in parameters:
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    copies = [torch.empty_like(parameter) for parameter in parameters]
    plain_copy_s(copies, parameters)
    clock = StepTimer(optimizer)
    for _ in range(10):
        clock.step()
    baseline_tensors, baseline = tensor_bytes(), resident_bytes()

    store = dist.FileStore(f"{folder}/store", RANKS)
    os.environ["LOCAL_WORLD_SIZE"] = str(RANKS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
    group = wait_transport(120.0)
    averaging = lasgd.attach(
        *(model, optimizer),
        samples=10**12,
        batch_size=1,
        adapt_steps=False,
        timeout_s=300.0,
        group=group,
        config=lasgd.AveragingConfig(
            fragments=cell.fragments,
            wire=cell.wire,
            algorithm_settings={"outer_momentum": cell.outer_momentum},
        ),
    )
    on_round = RoundAllocationCounter()
    averaging.runtime.on_record(on_round)
    with averaging:
        if rank == 0:
            figures = measure(
                averaging, clock, on_round, copies, parameters, rounds, cycles, baseline
            )
            extra_tensors = figures.pop("tensor_bytes") - baseline_tensors
            figures |= {
                "parameter_bytes": parameter_bytes(model),
                "extra_tensor_bytes": extra_tensors,
            }
            figures |= {"parameter_tensors": len(parameters), "threads": torch.get_num_threads()}
            Path(folder, "figures.json").write_text(json.dumps(figures))
            averaging.stop()
        while not averaging.finished:
            optimizer.step()


def measure(
    averaging: Averaging,
    clock: StepTimer,
    on_round: RoundAllocationCounter,
    copies: list[Tensor],
    parameters: Sequence[Tensor],
    rounds: int,
    cycles: int,
    baseline: dict[str, int],
) -> dict[str, Any]:
    """Steps the optimizer on rank 0 and returns the memory, timing and allocation measurements."""
    fragments = len(averaging.runtime.replica.fragments)
    for _ in range(3):
        time_cycle_s(averaging, clock)
    steady_state_tensors, steady_state = tensor_bytes(), resident_bytes()
    begin_round, boundary_s, copy_s = averaging.runtime.run_state.round, [], []
    while averaging.runtime.run_state.round < begin_round + rounds or len(boundary_s) < cycles:
        boundary_s.append(statistics.mean(time_cycle_s(averaging, clock)))
        copy_s.append(plain_copy_s(copies, parameters))
    later = resident_bytes()

    # Counting slows every operation down, so it comes last.
    on_round.is_enabled, clock.dispatch_mode = True, AllocationCounter()
    while on_round.rounds < 2 * fragments + 1:
        clock.step()
    on_round.is_enabled = False
    boundary_counter, clock.dispatch_mode = clock.dispatch_mode, None
    return {
        "fragments": fragments,
        "extra_bytes": {key: steady_state[key] - baseline[key] for key in baseline},
        "tensor_bytes": steady_state_tensors,
        "rounds": averaging.runtime.run_state.round - begin_round,
        "growth_bytes": {key: later[key] - steady_state[key] for key in later},
        "boundary_s_per_step": quantiles(boundary_s),
        "plain_copy_s": quantiles(copy_s),
        "boundary_in_copies": statistics.median(boundary_s) / statistics.median(copy_s),
        "deferred_merges": averaging.runtime.replica.deferred_merges,
        "waited_s": averaging.runtime.counters.waited_s,
        "allocated_per_round": {
            "rounds": on_round.rounds,
            "tensors": (on_round.counter.tensors + boundary_counter.tensors) / on_round.rounds,
            "bytes": (on_round.counter.bytes + boundary_counter.bytes) / on_round.rounds,
            "largest_bytes": max(on_round.counter.largest_bytes, boundary_counter.largest_bytes),
        },
    }


def time_cycle_s(averaging: Averaging, clock: StepTimer) -> list[float]:
    """Steps until every fragment has been corrected once, and returns the time in the hooks of each
    step.
    """
    staleness, times_s = averaging.runtime.counters.staleness, []
    end = staleness.merges + len(averaging.runtime.replica.fragments)
    while staleness.merges < end:
        times_s.append(clock.step())
    return times_s


@torch.no_grad()
def plain_copy_s(copies: list[Tensor], parameters: Sequence[Tensor]) -> float:
    """Returns the time to copy all parameters into preallocated tensors."""
    begin_s = time.perf_counter()
    torch._foreach_copy_(copies, list(parameters))
    return time.perf_counter() - begin_s


def quantiles(values: Sequence[float]) -> dict[str, float]:
    """Returns the median, quartiles and count of `values`."""
    low, middle, high = statistics.quantiles(values, n=4) if len(values) > 1 else [values[0]] * 3
    return {"median": middle, "lower_quartile": low, "upper_quartile": high, "count": len(values)}


def make_bars(cell: Cell, figures: dict[str, Any]) -> list[Bar]:
    """Returns the bars for the measurements of one configuration."""
    name = cell.name
    allowed = cell.allowed_copies * figures["parameter_bytes"] + ALLOWANCE_BYTES
    extra = max(figures["extra_bytes"]["rss"], figures["extra_tensor_bytes"])
    growth = figures["growth_bytes"]["rss"]
    largest_bytes = figures["allocated_per_round"]["largest_bytes"]
    # Quantized formats are exempt, because encoding allocates the scales of its blocks.
    without_allocation = Bar(
        f"{name}: largest tensor allocated per round",
        largest_bytes,
        at_most=SMALL_BYTES,
        unit=" bytes",
    )
    return [
        Bar(
            f"{name}: extra memory",
            round(extra / MB, 1),
            at_most=round(allowed / MB, 1),
            unit=" MB",
        ),
        Bar(
            f"{name}: time in the hooks per step",
            figures["boundary_in_copies"],
            at_most=MAX_BOUNDARY_COPIES,
            unit=" copies",
        ),
        *(() if cell.is_quantized else (without_allocation,)),
        Bar(
            f"{name}: growth over {figures['rounds']} rounds",
            round(growth / MB, 2),
            at_most=MAX_GROWTH_BYTES / MB,
            unit=" MB",
        ),
    ]


def run_ranks(cell: Cell, rounds: int, cycles: int, seed: int) -> dict[str, Any]:
    """Starts the ranks as fresh processes; returns rank 0's figures.

    Raises SystemExit if one of them fails.
    """
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="lasgd-memory-") as folder:
        ranks = [
            context.Process(
                target=rank_main, args=(rank, cell, rounds, cycles, seed, folder), daemon=True
            )
            for rank in range(RANKS)
        ]
        for process in ranks:
            process.start()
        deadline_s = time.monotonic() + RANK_TIMEOUT_S
        while any(process.is_alive() for process in ranks) and not any(
            process.exitcode for process in ranks
        ):
            ranks[0].join(0.2)
            if time.monotonic() > deadline_s:
                break
        for process in ranks:
            process.join(10.0)
            if process.exitcode != 0:
                for other in ranks:
                    other.kill()
                raise SystemExit(f"memory: a rank ended with {process.exitcode} (None: timeout)")
        return json.loads(Path(folder, "figures.json").read_text())


def main(argv: Sequence[str] | None = None) -> int:
    """Measures each cell; returns the exit code."""
    parser = make_parser("memory", __doc__)
    parser.add_argument(
        "--fragments",
        default="1,5,4:0.8,4:0.8:int8,4:0.8:fp32:3,4:0.8:int8:3",
        help=("comma-separated list of FRAGMENTS[:OUTER_MOMENTUM[:WIRE]]; default %(default)s"),
    )
    parser.add_argument(
        "--rounds", type=int, help="rounds over which growth is measured; default 200"
    )
    arguments = parser.parse_args(argv)
    if not Path("/proc/self/smaps_rollup").exists():
        raise SystemExit(
            "memory: reads /proc/self/smaps_rollup, which this system does not have; run it on "
            "Linux"
        )
    try:
        cells = [Cell.parse(text) for text in arguments.fragments.split(",")]
    except ValueError:
        parser.error(f"--fragments: expected such as 1,5,4:0.8, got {arguments.fragments!r}")
    rounds = arguments.rounds or (10 if arguments.quick else 200)
    cycles = 3 if arguments.quick else 25
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    settings = {
        "quick": arguments.quick,
        "ranks": RANKS,
        "rounds": rounds,
        "fragments": arguments.fragments,
        "model": "ResNet50",
    }
    report = Report("memory", run_card(settings, [arguments.seed]))
    for cell in cells:
        figures = run_ranks(cell, rounds, cycles, arguments.seed)
        report.figures[cell.name] = figures
        for bar in make_bars(cell, figures):
            report.add(bar)
    return report.finish(result_path("memory", arguments))


if __name__ == "__main__":
    sys.exit(main())
