"""Processes that use a transport without training: all-reduces with known sums, a long stream, and
timed transfers.
"""

import itertools
import os
import statistics
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import torch

import lasgd
from lasgd.errors import PeerError
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.secret import Secret
from rank_processes import RankProcesses, fork_server, launch

_ZEROS_THEN_ONES = memoryview(bytes(10**6) + b"\1" * 10**6)
"""The messages of a stream are overlapping views of this buffer, so they all differ and need no
memory."""


class SumCounts(NamedTuple):
    """Shared counters of the all-reduces among all ranks that were correct, and of any that were
    wrong.

    They may miss an increment. They have no lock, because a killed rank would never release it.
    """

    correct: Any
    wrong: Any


def start_known_sums(run: RankProcesses, ranks: int, transport: str) -> SumCounts:
    """Starts the ranks of an elastic run that all-reduce integers for ever, and compare each sum
    with the true one.
    """
    counts = SumCounts(*(fork_server().RawValue("q") for _ in range(2)))
    for _ in range(ranks):
        run.start(_check_sums, ranks, transport, counts)
    return counts


def _check_sums(ranks: int, transport: str, counts: SumCounts) -> None:
    group = lasgd.connect(lasgd.AveragingConfig(transport=transport))
    group.rendezvous.mark_synchronized()

    def values(
        rank: int, number: int
    ) -> torch.Tensor:  # different in every round, so that a replay changes the sum
        seed = zlib.crc32(f"{group.rendezvous.generation} {number} {rank}".encode())
        return torch.randint(2**60, (5000,), generator=torch.Generator().manual_seed(seed))

    while True:
        for number in itertools.count():
            wants_change = torch.tensor([float(group.rendezvous.is_change_requested)])
            total = values(group.rank, number)
            try:
                group.wait_all_reduce(wants_change, total, timeout_s=10.0)
            except PeerError:
                break
            is_correct = torch.equal(
                total, torch.stack([values(rank, number) for rank in group.members]).sum(0)
            )
            if not is_correct or group.world_size == ranks:
                counter = counts.correct if is_correct else counts.wrong
                counter.value += 1
            if wants_change:
                break
            time.sleep(0.01)
        group.wait_next_generation()


def start_stream(run: RankProcesses, megabytes: int) -> Any:
    """Starts a sender that queues all its messages at once, and a receiver.

    Returns a shared count of received MB.
    """
    context = fork_server()
    received_mb, (name_reader, name_writer) = context.RawValue("q"), context.Pipe(duplex=False)
    run.start(_send_stream, megabytes, name_reader)
    run.start(_receive_stream, megabytes, name_writer, received_mb)
    return received_mb


def _relayed_messenger() -> Messenger:
    return Messenger(
        Secret(os.environ["LASGD_SECRET"]), "127.0.0.1", os.environ["LASGD_LIGHTHOUSE"]
    )


def _message(number: int) -> memoryview:
    return _ZEROS_THEN_ONES[number : number + 10**6]


def _send_stream(megabytes: int, name_reader: Any) -> None:
    messenger, receiver = _relayed_messenger(), name_reader.recv()
    for number in range(megabytes):
        messenger.send(receiver, "stream", "", _message(number))
    time.sleep(3600)


def _receive_stream(megabytes: int, name_writer: Any, received_mb: Any) -> None:
    messenger = _relayed_messenger()
    name_writer.send(messenger.contact.name)
    for number in range(megabytes):
        if (message := messenger.wait_receive("stream", "", 120.0)) is None or bytes(
            message
        ) != bytes(_message(number)):
            raise RuntimeError(f"message {number} of the stream is missing or wrong")
        received_mb.value += 1


def measure_rates(transport: str, load: str, megabytes: int, repeats: int) -> dict[str, float]:
    """Returns the median MB/s that a broadcast and an all-reduce move between two ranks on
    loopback, in all directions.

    They run in a background thread, as in training. The main thread runs a `load` of "training" or
    a "Python loop".
    """
    context = fork_server()
    reader, writer = context.Pipe(duplex=False)
    with launch(context, 2, is_elastic=False) as run:
        for _ in range(2):
            run.start(_time_transfers, transport, load, megabytes, repeats, writer)
        run.wait_finished()
    first, second = reader.recv(), reader.recv()
    return {operation: min(first[operation], second[operation]) for operation in first}


def _time_transfers(transport: str, load: str, megabytes: int, repeats: int, writer: Any) -> None:
    group = lasgd.connect(lasgd.AveragingConfig(transport=transport))
    vector = torch.zeros(megabytes * 10**6 // 4)
    operations = {
        "all-reduce": (2 * megabytes, lambda: group.wait_all_reduce(torch.zeros(1), vector, 60.0)),
    }

    def measure() -> dict[str, float]:
        rates: dict[str, list[float]] = {name: [] for name in operations}
        for name, (moved_mb, operation) in list(operations.items()) * (1 + repeats):
            group.wait_all_reduce(torch.zeros(1), torch.zeros(0), 60.0)  # a barrier
            begin_s = time.monotonic()
            operation()
            rates[name].append(moved_mb / (time.monotonic() - begin_s))
        return {name: statistics.median(values[1:]) for name, values in rates.items()}

    model = torch.nn.Sequential(
        *(layer for _ in range(4) for layer in (torch.nn.Linear(256, 256), torch.nn.ReLU()))
    )
    optimizer, inputs = torch.optim.SGD(model.parameters(), lr=0.0), torch.randn(64, 256)
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(measure)
        while not result.done():
            if load == "training":
                model(inputs).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            else:
                # holds the GIL until another thread has waited for the switch interval
                for _ in range(10_000):
                    pass
    writer.send(result.result())
    group.leave()
