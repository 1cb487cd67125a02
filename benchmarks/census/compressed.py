"""Measures how much of DDP's learning gradients of 4.5 bits keep, on the tasks of the census.

    python benchmarks/census/compressed.py --data cifar10 --cache images

One process computes each rank's gradient in turn, and rounds as the all-reduce does: each gradient,
and with more than two ranks their sum too. It needs the references that run.py has stored.
"""

import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import data
from census.runs import SEEDS, Case, Row, geometric_mean
from census.tasks import TASKS, Task
from census.training import ProgramLoop, initial_model
from lasgd.averaging.compression.quantized_sum import Blocks
from lasgd.averaging.compression.stochastic import CODECS
from shared import stored_runs
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

NAME = "census_compressed"
CODEC = CODECS[4]
RANKS = (2, 8, 32)
ROWS = [Row("", Case("", ranks, None, variant=CODEC.name), 0.88, 0.97) for ranks in RANKS]


class CompressedLoop(ProgramLoop):
    """All ranks of a program with compressed gradients, which share one model."""

    def __init__(self, task: Task, model: nn.Module, seed: int, ranks: int):
        super().__init__(task, model, seed, 0, ranks)
        self._ranks = ranks
        self._alternates = task.alternates
        self._random = np.random.default_rng(seed)

    def gradient(self) -> None:
        self._reduce(lambda: self.next_loss(self.model))

    def step_optimizers(self) -> None:
        if not self._alternates:
            super().step_optimizers()
            return
        of_critic, of_generator = self.optimizers
        of_critic.step()
        self._reduce(partial(self.model, self._generator, self._batch_size, False, False))
        of_generator.step()

    def _reduce(self, next_loss: Callable[[], Tensor]) -> None:
        parameters = [each for each in self.model.parameters() if each.requires_grad]
        means = [torch.zeros(each.shape, dtype=each.dtype) for each in parameters]
        total = Blocks([each.view(-1) for each in means], CODEC.block)
        used = set()
        for _ in range(self._ranks):
            gradients = torch.autograd.grad(next_loss(), parameters, allow_unused=True)
            used.update(index for index, each in enumerate(gradients) if each is not None)
            pairs = zip(gradients, means, strict=True)
            own = [(zeros if each is None else each).reshape(-1) for each, zeros in pairs]
            self._add_rounded(Blocks(own, CODEC.block).values.div_(self._ranks), total.values)
        if self._ranks > 2:
            exact = total.values.clone()
            self._add_rounded(exact, total.values.zero_())
        total.write_back()
        for index, parameter in enumerate(parameters):
            parameter.grad = means[index] if index in used else None

    def _add_rounded(self, values: Tensor, total: Tensor) -> None:
        codes = torch.empty(len(values) // CODEC.block, CODEC.block_bytes, dtype=torch.uint8)
        CODEC.quantize(values, codes, self._random)
        CODEC.add_decoded(codes.unsqueeze(0), total)


def train(case: Case, seed: int) -> dict[str, float | None]:
    """Returns the record of one run, whose loss is None if it has diverged."""
    task = case.scaled_task()
    loop = CompressedLoop(task, initial_model(task, seed), seed, case.ranks)
    for _ in range(task.steps):
        loop.gradient()
        loop.update()
    loop.begin()
    loss = task.held_out_loss(loop.final_model)
    return {"loss": round(loss, 6) if math.isfinite(loss) else None}


def bars(census: Runs, runs: Runs) -> Iterator[Bar]:
    for row in ROWS:
        if seeds := row.seeds(runs):
            label = f"{row.cluster.ranks} ranks ({seeds} of {len(SEEDS)} seeds)"
            by_task = row.efficiencies({**census, **runs})
            worst = min(by_task, key=by_task.__getitem__)
            yield Bar(f"{label}: worst task, {worst}", by_task[worst], at_least=row.worst)
            yield Bar(f"{label}: mean", geometric_mean(by_task.values()), at_least=row.mean)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for decoded images")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--ranks", nargs="+", type=int, choices=RANKS, default=RANKS)
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    data.use_images(arguments.data, arguments.cache)
    census = read_results()["census"]["figures"]["runs"]
    stored = StoredRuns(NAME, arguments, run_card({}, SEEDS), partial(bars, census))
    rows = [row for row in ROWS if row.cluster.ranks in arguments.ranks]
    cases = [case for row in rows for case in row.cases(arguments.tasks)]
    if arguments.quick:
        cases = [Case(task, 3, None, steps=0.01, variant=CODEC.name) for task in arguments.tasks]
    for seed in arguments.seeds:
        stored.measure({case.name(seed): partial(train, case, seed) for case in cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
