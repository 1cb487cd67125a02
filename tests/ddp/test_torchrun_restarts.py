"""After a restart by torchrun, no rank reads the keys of an earlier start."""

import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist

from lasgd.ddp.interception.agent_store import wait_prefix
from lasgd.errors import PeerError
from ports import free_port
from program_runs import Cluster

PROGRAM = """
import os, signal, time, torch, torch.distributed as dist

rank, start = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if rank == start - 1:  # each rank is late once, so that the other would find its old address
    time.sleep(3)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(30):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    if (rank, step) == (1, 20):
        print("has trained in start", start, flush=True)
        if start < 2:
            os.kill(os.getpid(), signal.SIGKILL)
dist.destroy_process_group()
"""


def wait_prefixes(store: dist.Store, world_size: int) -> set[str]:
    with ThreadPoolExecutor(world_size) as pool:
        return set(pool.map(lambda rank: wait_prefix(store, rank, world_size), range(world_size)))


def test_the_ranks_of_each_start_share_a_new_prefix_whatever_their_number():
    store = dist.HashStore()
    starts = [wait_prefixes(store, world_size) for world_size in (3, 1, 2, 4, 4)]
    assert [len(prefixes) for prefixes in starts] == [1] * 5
    assert len(set.union(*starts)) == 5


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_waits_alone_names_the_remedy_and_does_not_disturb_the_next_start(rank):
    store = dist.HashStore()
    store.set_timeout(timedelta(seconds=0.05))
    with pytest.raises(PeerError, match=r"Give torchrun `-m lasgd\.ddp`"):
        wait_prefix(store, rank, 2)
    store.set_timeout(timedelta(seconds=60))
    assert len(wait_prefixes(store, 2)) == 1


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.linux
def test_every_restart_after_a_killed_rank_trains_whichever_rank_is_late(tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--nnodes=1:3", "--max-restarts=2", "--local-addr=127.0.0.1"]
    command += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
    command += ["--rdzv-conf=last_call_timeout=1", "-m", "lasgd.ddp", "../train.py"]
    with Cluster(tmp_path, {"LASGD_DDP": "averaging", "GLOO_SOCKET_IFNAME": "lo"}) as cluster:
        machine = cluster.start("machine", command)
        machine.wait_succeeded()
    assert machine.output.count("has trained in start") == 3, machine.output
