"""Starts real training runs for tests, either through `lasgd train` or as torchrun would."""

import contextlib
import importlib
import json
import os
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from lasgd.records.folder.run_info import RunRecord, read_run
from lasgd.records.folder.versions import find_checkpoints
from ports import free_port
from warm_python import Python

LIMIT_S = 240.0


def wait_until(condition: Callable[[], Any], what: str, timeout_s: float = LIMIT_S) -> Any:
    """Polls `condition` until it returns a true value, and returns that value.

    Raises TimeoutError.
    """
    deadline_s = time.perf_counter() + timeout_s
    while not (value := condition()):
        if time.perf_counter() > deadline_s:
            raise TimeoutError(f"not within {timeout_s:g} s: {what}")
        time.sleep(0.02)
    return value


def saved_samples(out: Path) -> int:
    """Returns the samples of the newest checkpoint in a run folder, or 0."""
    return max((int(path.stem) for path in find_checkpoints(out / "checkpoints")), default=0)


def wait_checkpoint(out: Path, count: int = 1) -> int:
    """Waits until `count` newer checkpoints have been saved, and returns the last one's samples."""
    seen = {saved_samples(out)}

    def has_all() -> bool:
        seen.add(saved_samples(out))
        return len(seen) > count

    wait_until(has_all, f"{count} checkpoints in {out}")
    return max(seen)


class Command:
    """`lasgd train OPTIONS`, or another command, with the ranks that it starts."""

    def __init__(
        self,
        *options: str,
        cwd: Path,
        command: Sequence[str] = ("-m", "lasgd", "train"),
        **environment: str,
    ) -> None:
        self._files = [cwd / f"{uuid.uuid4().hex}.{name}" for name in ("out", "err")]
        out, err = self._files
        self.process = Python(
            *command,
            *options,
            cwd=cwd,
            environment=_clean_environment(environment),
            out=out,
            err=err,
        )

    @property
    def out(self) -> str:
        """The standard output so far."""
        return self._files[0].read_text()

    @property
    def err(self) -> str:
        """The standard error so far."""
        return self._files[1].read_text()

    def wait(self, timeout_s: float = LIMIT_S) -> int:
        """Waits for the command and returns its exit code."""
        code = self.process.wait(timeout_s)
        if code is None:
            self.process.print_stacks()
            raise TimeoutError(
                f"still runs after {timeout_s:g} s, with this output:\n{self.out}\n{self.err}"
            )
        return code

    def signal(self, number: int) -> None:
        self.process.signal(number)

    def rank(self, number: int) -> int:
        """Returns the process ID of a rank."""
        return wait_until(lambda: self.process.children()[number : number + 1], f"rank {number}")[0]

    def wait_gone(self, timeout_s: float = 10.0) -> None:
        """Waits until all processes that the command started have exited."""
        wait_until(lambda: not self.process.session(), "its processes are gone", timeout_s)

    def close(self) -> None:
        self.process.close()


class Ranks:
    """`lasgd train OPTIONS` in `world_size` processes with the environment that torchrun sets; rank
    0 has the store.
    """

    def __init__(
        self,
        *options: str,
        cwd: Path,
        world_size: int = 2,
        started: Sequence[int] | None = None,
        own_options: dict[int, Sequence[str]] | None = None,
        port: int | None = None,
        before: str = "",
        **environment: str,
    ) -> None:
        """`before` names a function `module:function` of the tests that each rank calls with its
        rank first.
        """
        self._cwd, self._name = cwd, uuid.uuid4().hex
        common = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port or free_port()),
            "WORLD_SIZE": str(world_size),
        }
        self.processes: dict[int, Python] = {}
        for rank in range(world_size) if started is None else started:
            identity = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            self.processes[rank] = Python(
                *((__file__, before) if before else ("-m", "lasgd")),
                *("train", *options, *(own_options or {}).get(rank, ())),
                cwd=cwd,
                environment=_clean_environment(common | identity | environment),
                out=self._log(rank),
                leads=False,
            )

    def _log(self, rank: int) -> Path:
        return self._cwd / f"{self._name}-{rank}.txt"

    def output(self, rank: int) -> str:
        """Returns what a rank has printed so far."""
        return self._log(rank).read_text()

    def wait(self, timeout_s: float = LIMIT_S) -> list[int]:
        """Waits for all ranks and returns their exit codes, which are negative for a signal."""
        deadline_s = time.perf_counter() + timeout_s
        codes = {
            rank: process.wait(deadline_s - time.perf_counter())
            for rank, process in self.processes.items()
        }
        if None in codes.values():
            output = "\n".join(f"rank {rank} output:\n{self.output(rank)}" for rank in codes)
            raise TimeoutError(f"exit codes after {timeout_s:g} s: {codes}. {output}")
        return [code for code in codes.values() if code is not None]

    def kill(self) -> None:
        """Kills all ranks and their workers."""
        for rank in self.processes:
            with contextlib.suppress(ProcessLookupError):
                self.signal(rank, signal.SIGKILL)
        for process in self.processes.values():
            process.close()

    def signal(self, rank: int, number: int) -> None:
        self.processes[rank].signal(number)

    def close(self) -> None:
        self.kill()


def _clean_environment(overrides: dict[str, str]) -> dict[str, str]:
    """One thread for each rank: on a busy machine, threads that share a small operation wait for
    each other.
    """
    rank_variables = ("RANK", "WORLD_SIZE", "LOCAL_", "MASTER_", "LASGD", "TORCHELASTIC")
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(rank_variables)
    }
    return inherited | {"OMP_NUM_THREADS": "1"} | overrides


def finished(out: Path) -> RunRecord:
    """Returns the record of a run, after asserting that it finished with identical replicas."""
    record = read_run(out)
    assert record.status == "finished", record.error
    assert record.replicas_identical is True
    return record


def positions(folder: Path, rank: int) -> list[list[int]]:
    """Returns the image indices of each batch of a rank, as logged by `record_positions`."""
    return [
        json.loads(line) for line in (folder / f"positions-{rank}.txt").read_text().splitlines()
    ]


def record_positions(rank: int) -> None:
    """Patches the trainer in a rank process to log the image indices of every batch."""
    import torch

    from lasgd.lab.recipe.data.batches import Batch

    to_device = Batch.on

    def recording(batch: Batch, device: Any) -> Any:
        if torch.is_grad_enabled():  # unlike in the evaluation
            with open(f"positions-{rank}.txt", "a") as file:
                file.write(f"{list(batch.indices)}\n")
        return to_device(batch, device)

    Batch.on = recording  # type: ignore[method-assign]


@contextlib.contextmanager
def running(run: Any) -> Iterator[Any]:
    """Yields a run, and kills it at the end of the block if it is still alive."""
    try:
        yield run
    finally:
        run.close()


if __name__ == "__main__":  # in a rank: a function of the tests first, then `lasgd ...`
    module, _, function = sys.argv[1].partition(":")
    getattr(importlib.import_module(module), function)(int(os.environ["RANK"]))
    from lasgd.commands.app import main

    sys.exit(main(sys.argv[2:]))
