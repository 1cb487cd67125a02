"""Ranks as threads over a scripted network, with a hard limit on how long a test may wait."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from lasgd.elastic.checkpoint.file_format import Contents, encode_state, write_checkpoint
from scripted_network import ScriptedNetwork
from simulated_device import act_as_training_thread, current_device

LIMIT_S = 60.0
"""Much longer than anything takes, on a busy machine too. What ends sooner has not waited for a
time-out."""


def slow(*values: Any) -> Any:
    """Returns one case for `pytest.mark.parametrize` that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.slow)


def wait_all(targets: list[Callable[[], Any]], timeout_s: float = 3 * LIMIT_S) -> list[Any]:
    """Runs each target in its own thread, and returns their results or exceptions."""
    results: list[Any] = [TimeoutError("never ended")] * len(targets)

    def run(index: int) -> None:
        act_as_training_thread()
        try:
            results[index] = targets[index]()
        except BaseException as error:
            results[index] = error

    threads = [threading.Thread(target=run, args=(i,), daemon=True) for i in range(len(targets))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout_s)
    return results


def raise_any(results: list[Any]) -> list[Any]:
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


def alone(model: nn.Module, optimizer, **options) -> lasgd.Averaging:
    """attach as the only rank of a network that delivers at once."""
    options = {"samples": 10**9, "batch_size": 1, "fragments": 1, "timeout_s": LIMIT_S, **options}
    return lasgd.attach(
        model,
        optimizer,
        group=ScriptedNetwork(1, deliver_at_once=True).group(0),
        **attach_arguments(**options),
    )


def small_model(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).to(current_device())


def batch(seed: int, size: int = 8) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    x, y = torch.randn(size, 4, generator=generator), torch.randn(size, 2, generator=generator)
    return x.to(current_device()), y.to(current_device())


def train_step(model: nn.Module, optimizer, seed: int) -> None:
    x, y = batch(seed)
    nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()


def run_attached(
    n: int,
    algorithm: str,
    loop: Callable[..., None],
    network: ScriptedNetwork | None = None,
    **options,
) -> list[Any]:
    """loop(rank, model, averaging, optimizer) on every rank, each in a thread, from attach to the
    end.

    (model, averaging) of each, or what it raised.
    """
    network = network or ScriptedNetwork(n, deliver_at_once=True)
    # not in the threads, which share torch's generator
    models = [small_model(seed=r) for r in range(n)]
    options = {
        "samples": 24,
        "batch_size": 1,
        "timeout_s": LIMIT_S,
        "algorithm": algorithm,
        **options,
    }

    def rank(r: int) -> tuple[nn.Module, lasgd.Averaging]:
        model = models[r]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
        averaging = lasgd.attach(
            model, optimizer, group=network.group(r), **attach_arguments(**options)
        )
        try:
            with averaging:
                loop(r, model, averaging, optimizer)
        finally:
            averaging.close()
        return model, averaging

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def until_finished(r: int, model: nn.Module, averaging: lasgd.Averaging, optimizer) -> None:
    """A loop that trains on batches of its own."""
    while not averaging.finished:
        train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)


def values(model: nn.Module) -> torch.Tensor:
    """All parameters, one after the other."""
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).cpu()


def write_state(folder: Path, samples: int, state: Any, has_joined: bool = False) -> Path:
    """Writes a checkpoint whose model has this `state`, and returns its path."""
    tensors: dict[str, torch.Tensor] = {}
    states = {"model": encode_state(state, "model", tensors.__setitem__)}
    position = {"epochs_done": 0, "data": None}
    contents = Contents(samples, 0.0, 0, position, (None, 1.0), "0.1", [], states, has_joined)
    write_checkpoint(folder, contents, tensors)
    return folder / f"{samples:015d}.safetensors"


def record_resets(averaging: Any, resets: list[int] | None = None) -> list[int]:
    """Returns a list to which the rank is added whenever it is reset to the mean of the others."""
    found = [] if resets is None else resets
    recovery = averaging.runtime.replica.recovery
    on_reset = recovery.on_reset

    def record() -> None:
        on_reset()
        found.append(averaging.rank)

    recovery.on_reset = record
    return found
