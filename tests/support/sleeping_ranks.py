"""Ranks whose steps mostly sleep, so that the network limits them, and which log every step and
round to a file.
"""

import contextlib
import json
import os
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from rank_processes import RankProcesses

WIDTH = 100
"""The number of inputs of the model, which is one linear layer."""


@dataclass(frozen=True)
class Workload:
    """The model and the options of a run. `config` holds fields of AveragingConfig."""

    parameters: int
    step_s: float = 0.1
    learning_rate: float = 1e-3
    has_equal_weights: bool = True
    config: dict[str, Any] = field(default_factory=dict)

    def initial_weights(self, index: int) -> Any:
        """Returns the weights, (parameters / WIDTH, WIDTH), with which the process number `index`
        starts.
        """
        import torch

        generator = torch.Generator().manual_seed(0 if self.has_equal_weights else index)
        return torch.randn(self.parameters // WIDTH, WIDTH, generator=generator)


def train(folder: Path, index: int, workload: Workload) -> None:
    """Trains one rank until the file `stop` exists in `folder`.

    Times in its log come from `time.monotonic()`.
    """
    import torch

    import lasgd

    model = torch.nn.Linear(WIDTH, workload.parameters // WIDTH, bias=False)
    model.weight.data.copy_(workload.initial_weights(index))
    optimizer = torch.optim.SGD(model.parameters(), lr=workload.learning_rate)
    descriptor = os.open(folder / f"{index}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def log(kind: str, **values: Any) -> None:
        os.write(
            descriptor,
            json.dumps({"kind": kind, "at_s": time.monotonic(), **values}).encode() + b"\n",
        )

    def log_round(kind: str, begin_s: float, end_s: float) -> None:
        if kind == "round":
            routes = sorted(link.route for link in group.links().values())
            log(kind, seconds=end_s - begin_s, ranks=group.world_size, routes=routes)

    config = lasgd.AveragingConfig(**workload.config)
    averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, config=config)
    group = averaging.runtime.group
    averaging.runtime.on_record(log_round)
    while not (averaging.finished or (folder / "stop").exists()):
        begin_s = time.monotonic()
        model(torch.randn(1, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, begin_s + workload.step_s - time.monotonic()))
        log("step", ranks=group.world_size, generation=group.rendezvous.generation)
    warnings.simplefilter("ignore")  # the run deliberately stops before its budget
    averaging.runtime.wait_end()
    log("end", model=averaging.runtime.replica.layout.content_digest())
    averaging.finish()


class SleepingRanks:
    """Starts ranks that run `train`, and reads their logs.

    Ranks are identified by the order of their start.
    """

    def __init__(self, run: RankProcesses, folder: Path, ranks: int, workload: Workload):
        self.run, self.indices, self._folder = run, range(ranks), folder
        self._events: list[list[dict[str, Any]]] = [[] for _ in self.indices]
        self._read_bytes = [0] * ranks
        for index in self.indices:
            run.start(train, folder, index, workload)

    def events(self, index: int, kind: str, after_s: float = 0.0) -> list[dict[str, Any]]:
        """Returns a rank's events of the kind "step", "round" or "end" that were logged after
        `after_s`.
        """
        with (
            contextlib.suppress(FileNotFoundError),
            open(self._folder / f"{index}.jsonl", "rb") as file,
        ):
            file.seek(self._read_bytes[index])
            for line in file:
                if line.endswith(b"\n"):
                    self._events[index].append(json.loads(line))
                    self._read_bytes[index] += len(line)
        return [
            event
            for event in self._events[index]
            if event["kind"] == kind and event["at_s"] > after_s
        ]

    def wait_event(
        self,
        kind: str,
        indices: Sequence[int],
        after_s: float,
        timeout_s: float,
        is_wanted: Callable[[Any], bool],
    ) -> float:
        """Returns the seconds from `after_s` until each rank had logged a wanted event, or infinity
        after a timeout.
        """
        while True:
            firsts = [
                next(filter(is_wanted, self.events(index, kind, after_s)), None)
                for index in indices
            ]
            if all(firsts):
                return max(event["at_s"] for event in firsts if event) - after_s
            if time.monotonic() > after_s + timeout_s or not all(
                self.run.processes[i].is_alive() for i in indices
            ):
                return float("inf")
            time.sleep(0.2)

    def wait_averaging(
        self, indices: Sequence[int], after_s: float, timeout_s: float = 120.0
    ) -> float:
        """Returns the seconds from `after_s` until these ranks, and no others, had all completed a
        later round.
        """

        def is_wanted(event: Any) -> bool:
            return event["ranks"] == len(indices) and event["at_s"] - event["seconds"] > after_s

        return self.wait_event("round", indices, after_s, timeout_s, is_wanted)

    def wait_members(
        self, indices: Sequence[int], after_s: float, timeout_s: float = 300.0
    ) -> float:
        """Returns the seconds from `after_s` until these ranks had all taken a step as the only
        members.
        """
        return self.wait_event(
            "step", indices, after_s, timeout_s, lambda step: step["ranks"] == len(indices)
        )

    def wait_started(self) -> float:
        """Waits until all ranks average, and returns the current time.

        Raises RuntimeError if they do not.
        """
        if self.wait_averaging(self.indices, time.monotonic(), timeout_s=300.0) == float("inf"):
            raise RuntimeError("the ranks do not all average")
        return time.monotonic()

    def membership_changes(self, after_s: float) -> int:
        """Returns the most generations that a rank has begun since `after_s`."""
        generations = (
            {step["generation"] for step in self.events(index, "step", after_s)}
            for index in self.indices
        )
        return max(map(len, generations)) - 1

    def longest_gap_s(self, kind: str, indices: Sequence[int], after_s: float) -> float:
        """Returns the longest time without a step or round on one of the ranks, from `after_s`
        until now.
        """
        now_s = time.monotonic()
        times = (
            [after_s, *(event["at_s"] for event in self.events(i, kind, after_s)), now_s]
            for i in indices
        )
        return max(end_s - begin_s for each in times for begin_s, end_s in pairwise(each))

    def wait_identical(self, indices: Sequence[int], timeout_s: float = 120.0) -> bool:
        """Ends the run, and returns whether these ranks have all finished with the same model."""
        stopped_s = time.monotonic()
        (self._folder / "stop").touch()
        for index in indices:
            self.run.processes[index].join(max(0.0, stopped_s + timeout_s - time.monotonic()))
        models = [event["model"] for index in indices for event in self.events(index, "end")]
        return len(models) == len(indices) and len(set(models)) == 1


@contextlib.contextmanager
def sleeping_ranks(run: RankProcesses, ranks: int, workload: Workload) -> Iterator[SleepingRanks]:
    """Starts `ranks` ranks in `run`, with a temporary folder that every user may write."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o1777)
        try:
            yield SleepingRanks(run, Path(folder), ranks, workload)
        finally:
            run.kill()
