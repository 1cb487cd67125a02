"""Measures the CPU time, the end and the memory of two ranks with a large model. Linux only.

python benchmarks/overhead/large_models.py                           352 M parameters; needs 14 GB
python benchmarks/overhead/large_models.py --billion                 1 B in bfloat16; needs 30 GB
python benchmarks/overhead/large_models.py --billion --spill FOLDER  the same with 14 GB and a disk

A step applies one shared gradient to some parameters in turn, and then sleeps. Updating all of them
would leave two cores no time for averaging, whose cost does not depend on the values.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
import zlib
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from lasgd.core.model.fragment_store import FragmentStore
from rank_processes import fork_server, launch
from shared.peak_memory import PeakMemory
from shared.reporting import Bar, Report, load_note, make_parser, result_path, run_card

SHAPE = (1000, 4000)
RANKS = 2
STEPS_PER_PASS = 8
STEPS_PER_ROUND = 3
TIMEOUT_S = 600.0


@dataclass(frozen=True)
class Job:
    """The model and the run."""

    millions: int
    step_s: float
    seconds: float
    dtype: str = "float32"
    momentum: float = 0.9
    fragments: int | Literal["auto"] = "auto"
    transport: str = "auto"


LARGE = Job(millions=352, step_s=2.0, seconds=90.0)
BILLION = Job(1000, step_s=4.0, seconds=60.0, dtype="bfloat16", momentum=0.0, fragments=16)


def spill_vectors(folder: Path) -> list[int]:
    """Puts the residual and the latest mean into mapped files. The list receives their sizes."""
    allocate = FragmentStore.allocate
    sizes = []

    def allocate_in_file(
        self: FragmentStore, size: int, dtype: torch.dtype, *arguments: Any, **options: Any
    ) -> Tensor:
        if size < self.layout.size:
            return allocate(self, size, dtype, *arguments, **options)
        sizes.append(size * dtype.itemsize)
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            return torch.from_file(file.name, shared=True, size=size, dtype=dtype)

    FragmentStore.allocate = allocate_in_file
    return sizes


def create_training(job: Job, seed: int) -> tuple[nn.ParameterList, torch.optim.SGD]:
    """Returns the model, which is equal on all ranks, and an optimizer that has its state."""
    dtype = getattr(torch, job.dtype)
    torch.manual_seed(seed)
    weights = torch.randn(SHAPE).to(dtype)
    count = job.millions * 10**6 // weights.numel()
    model = nn.ParameterList(weights.clone() for _ in range(count))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=job.momentum)
    gradient = torch.zeros_like(weights)
    for parameter in model:
        parameter.grad = gradient
    optimizer.step()
    return model, optimizer


def checksum(model: nn.ParameterList) -> int:
    """Returns the CRC-32 of all parameters."""
    value = 0
    for parameter in model:
        value = zlib.crc32(parameter.detach().view(torch.uint8).numpy(), value)
    return value


def train(job: Job, seed: int, spill: Path | None, path: Path) -> None:
    """Runs one rank, and writes its measurements to `path`."""
    Path("/proc/self/oom_score_adj").write_text("1000")  # no other process may pay for this one
    spilled_sizes = spill_vectors(spill) if spill else []
    model, optimizer = create_training(job, seed)
    memory = PeakMemory()
    training_bytes = memory.peak_bytes
    initial_checksum = checksum(model)
    config = lasgd.AveragingConfig(
        steps_per_round=STEPS_PER_ROUND,
        fragments=job.fragments,
        transport=job.transport,
        start_timeout_s=TIMEOUT_S,
    )

    steps = 0
    with lasgd.attach(
        model, optimizer, seconds=job.seconds, batch_size=1, timeout_s=TIMEOUT_S, config=config
    ) as averaging:
        generator = torch.Generator().manual_seed(seed + 1 + averaging.rank)
        gradient = torch.randn(SHAPE, generator=generator).to(model[0].dtype)
        begin_s = time.perf_counter()
        background_before_s = time.process_time() - time.thread_time()
        while not averaging.finished:
            until_s = time.perf_counter() + job.step_s
            optimizer.zero_grad()
            for parameter in list(model)[steps % STEPS_PER_PASS :: STEPS_PER_PASS]:
                parameter.grad = gradient
            optimizer.step()
            steps += 1
            time.sleep(max(0.0, until_s - time.perf_counter()))
        loop_end_s = time.perf_counter()
        background_s = time.process_time() - time.thread_time() - background_before_s
        cpu_before_end_s = time.process_time()
        stats = averaging.stats()
    end_s = time.perf_counter()

    result = {
        "steps": steps,
        "rounds": stats.rounds,
        "fragments": len(averaging.runtime.replica.fragments),
        "wire": stats.wire,
        "loop_s": loop_end_s - begin_s,
        "background_cpu_s": background_s,
        "end_s": end_s - loop_end_s,
        "end_cpu_s": time.process_time() - cpu_before_end_s,
        "training_bytes": training_bytes,
        "peak_bytes": memory.peak_bytes + sum(spilled_sizes),
        "spilled_bytes": sum(spilled_sizes),
        "initial_checksum": initial_checksum,
        "checksum": checksum(model),
    }
    path.write_text(json.dumps(result))


def measure(job: Job, seed: int, spill: Path | None) -> list[dict[str, Any]]:
    """Returns the measurements of each rank."""
    with (
        tempfile.TemporaryDirectory() as folder,
        launch(fork_server(), RANKS, is_elastic=False) as run,
    ):
        paths = [Path(folder, str(rank)) for rank in range(RANKS)]
        for path in paths:
            run.start(train, job, seed, spill, path)
        run.wait_finished()
        return [json.loads(path.read_text()) for path in paths]


def add_cost_bars(report: Report, job: Job, ranks: list[dict[str, Any]]) -> None:
    """Adds the background CPU time and the duration of the end, each of the worse rank."""
    percent = max(100 * rank["background_cpu_s"] / rank["loop_s"] for rank in ranks)
    report.add(Bar("CPU time of all background threads", percent, at_most=25.0, unit=" %"))
    # On a busy machine steps take longer, which flatters that share and lengthens the end.
    slowdown = max(rank["loop_s"] / rank["steps"] for rank in ranks) / job.step_s
    report.add(Bar("undisturbed: duration of a step / its padding", slowdown, at_most=1.25))
    for key, what in (("end_s", "the end"), ("end_cpu_s", "CPU time of the end")):
        steps = max(rank[key] for rank in ranks) / job.step_s
        report.add(Bar(what, steps, at_most=3.0, unit=" steps"))


def summarize(job: Job, rank: dict[str, Any]) -> str:
    """Returns the sentences that describe one rank's run."""
    text = (
        f"A rank took {rank['steps']} steps in {rank['loop_s']:.0f} s, beside {rank['rounds']} "
        f"rounds in {rank['wire']} with {rank['fragments']} fragments. It needed "
        f"{rank['training_bytes'] / 1e9:.1f} GB before `attach` and {rank['peak_bytes'] / 1e9:.1f} "
        "GB at its peak, so averaging took "
        f"{(rank['peak_bytes'] - rank['training_bytes']) / job.millions / 1e6:.1f} bytes per "
        "parameter."
    )
    if rank["spilled_bytes"]:
        text += f" Of the peak, {rank['spilled_bytes'] / 1e9:.1f} GB were in mapped files."
    return text


def main() -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("large_models", __doc__)
    parser.add_argument("--billion", action="store_true", help="store billion_parameters.json")
    parser.add_argument("--spill", type=Path, help="a folder for the residual and the latest mean")
    parser.add_argument("--transport", choices=("auto", "zeromq"), default="auto")
    arguments = parser.parse_args()
    name = "billion_parameters" if arguments.billion else "large_models"
    job = replace(BILLION if arguments.billion else LARGE, transport=arguments.transport)
    if arguments.quick:
        job = replace(job, millions=8, step_s=0.1, seconds=2.0)

    report = Report(name, run_card(asdict(job) | {"quick": arguments.quick}, [arguments.seed]))
    ranks = measure(job, arguments.seed, arguments.spill)
    report.figures["ranks"] = ranks
    if not arguments.billion:
        add_cost_bars(report, job, ranks)
    checksums = {rank["checksum"] for rank in ranks}
    has_trained = ranks[0]["initial_checksum"] not in checksums
    report.add(Bar("both ranks end with one trained model", len(checksums) == 1 and has_trained))
    report.notes.append(summarize(job, max(ranks, key=lambda rank: rank["peak_bytes"])))
    report.notes.append(load_note())
    return report.finish(result_path(name, arguments, is_complete=arguments.transport == "auto"))


if __name__ == "__main__":
    sys.exit(main())
