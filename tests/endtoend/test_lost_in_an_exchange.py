"""An elastic run loses a rank, or gets a malformed message, at the worst moment."""

import json
import logging
import os
import signal
import threading
import time
from pathlib import Path

import pytest
import torch

import lasgd
from lasgd.averaging import reducer as averager
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.loop import rounds
from lasgd.errors import PeerError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.rendezvous.group import RankGroup
from warm_python import server

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LIMIT_S = 45.0
"""A rank that waits for a timeout takes at least 60 s."""


def fail_in_collective(number: int, folder: Path) -> None:
    """Loses rank 2 in a collective of the training thread, which only rank 0 then completes."""
    run = RankGroup._run
    count = 0

    def failing(group: RankGroup, collective, *arguments):
        nonlocal count
        result = run(group, collective, *arguments)
        if threading.current_thread() is threading.main_thread():
            count += 1
            if count == number and group.rank == 2:
                (folder / "lost").touch()
                time.sleep(0.2)  # for its messages to leave
                os.kill(os.getpid(), signal.SIGKILL)
            if count == number and group.rank == 1:
                group.abort()
                raise PeerError("the message of rank 2 has not arrived")
        return result

    RankGroup._run = failing


def train(folder: Path, environment: dict[str, str], samples: int, fault: int | str) -> None:
    os.environ.update(environment)
    rank = int(environment["LASGD_RANK"])
    logging.basicConfig(filename=folder / f"{rank}.log", force=True)
    if isinstance(fault, int):
        fail_in_collective(fault, folder)
    if fault == f"malformed {rank}":  # or the sender would notice it, and leave by itself
        averager.check_header = rounds.check_header = lambda *_: None
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    optimizer = torch.optim.Adam(model.parameters())
    try:
        with lasgd.attach(
            model, optimizer, samples=samples, batch_size=4, run=folder / f"run{rank}"
        ) as averaging:
            for step, x in enumerate(averaging.batches([torch.randn(4, 4) + rank])):
                model(x).square().sum().backward()
                optimizer.step()
                # Equal counters would not be sent at the end, which would renumber the collectives.
                model[1].num_batches_tracked += 1000 * rank
                time.sleep(0.01)
                if fault == f"malformed {rank}" and step >= 20:
                    averaging.runtime.counters.record_first_batch(-1)
        outcome = model[0].weight.sum().item()
    except PeerError as error:
        outcome = f"{type(error).__name__}: {error}"
    (folder / f"{rank}.json").write_text(json.dumps(outcome))


def run_ranks(folder: Path, samples: int, fault: int | str) -> list[float | str | None]:
    """Returns the sum of each rank's final weights, or its error, or None if it has not ended."""
    secret = Secret.generate()
    files = [folder / f"{rank}.json" for rank in range(3)]
    for file in files:
        file.unlink(missing_ok=True)
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(3, is_new=True)]) as lighthouse:
        environment = secret.environment() | {"LASGD_LIGHTHOUSE": lighthouse.address}
        environment["LASGD_TRANSPORT"] = "zeromq"
        processes = []
        for rank in range(3):
            arguments = folder, environment | {"LASGD_RANK": str(rank)}, samples, fault
            processes.append(server.Process(target=train, args=arguments, daemon=True))
            processes[-1].start()
        deadline_s = time.perf_counter() + LIMIT_S
        for process in processes:
            process.join(max(0.0, deadline_s - time.perf_counter()))
            process.kill()
    return [json.loads(file.read_text()) if file.exists() else None for file in files]


@pytest.mark.parametrize(
    ("resumes", "number"),
    [*((False, number) for number in (1, 2, 3, 4, 5, 11, 12, 13, 14)), (True, 4), (True, 13)],
)
def test_the_others_finish_without_a_timeout(tmp_path, resumes, number):
    if resumes:
        run_ranks(tmp_path, 300, "")
    first, second, _ = run_ranks(tmp_path, 1200, number)
    assert (tmp_path / "lost").exists()
    assert isinstance(first, float) and second == first


@pytest.mark.parametrize("culprit", [0, 2])
def test_the_sender_of_a_malformed_message_is_expelled_and_the_others_finish(tmp_path, culprit):
    outcomes = run_ranks(tmp_path, 1500, f"malformed {culprit}")
    assert "was removed from the run" in str(outcomes.pop(culprit))
    assert isinstance(outcomes[0], float) and outcomes[0] == outcomes[1]
