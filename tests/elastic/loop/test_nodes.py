"""Two nodes of two ranks: within a node they wait for each other in every step, between nodes
nobody waits.
"""

import hashlib
import json
import os
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import torch
from torch import nn

from lasgd.averaging.interface.status import HEADER_COLUMNS, Health
from lasgd.elastic.loop.node_roles import NodeFollower
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.system import host
from ports import free_port
from warm_python import server

TIMEOUT_S = 300
"""The limit for one run. Ranks that wait for each other in every step are many times slower on a
busy machine."""

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TIMEOUT_S + 30)]

STEPS = 300
TEST = torch.randn(512, 6, generator=torch.Generator().manual_seed(9))
UNHEALTHY_STEP = 5
FRAGMENTS = 2
LEARNT = 1.5
"""The error that training ends below. It begins at 6, and its end depends on how many rounds a busy
machine completes."""


def digest(tensors) -> str:
    return hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()


def train(rank: int, port: int, folder: str, wire: str) -> None:
    """One of four ranks, of which the first holds NaN for a while.

    Notes what its model was after every local step.
    """
    os.environ.update(
        RANK=str(rank), WORLD_SIZE="4", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.nn.parallel import DistributedDataParallel

    import lasgd
    from lasgd.elastic.progress import end_plan

    # as on a slow link, sparse rounds end without an exact average
    end_plan.MIN_END_S = end_plan.END_SHARE = 0.0
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "ranks"))["ranks"]
    torch.manual_seed(rank // 2)  # nodes begin with different models, and attach makes them equal
    model = nn.Sequential(nn.Linear(6, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 1))
    model = DistributedDataParallel(model, device_mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    config = lasgd.AveragingConfig(fragments=FRAGMENTS, wire=wire)
    averaging = lasgd.attach(model, optimizer, samples=4 * 8 * STEPS, batch_size=8, config=config)
    data = torch.Generator().manual_seed(rank)
    after: list[str] = []
    while not averaging.finished:
        # At a constant learning rate, the error varies fiftyfold with the step that is the last.
        optimizer.param_groups[0]["lr"] = 0.01 * (1 - averaging.progress)
        x = torch.randn(8, 6, generator=data)
        loss = (averaging.model(x) - x.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0 and len(after) == UNHEALTHY_STEP:
            with torch.no_grad():
                next(iter(model.parameters())).fill_(torch.nan)
        after.append(digest(model.parameters()))
    averaging.runtime.wait_end()
    incidents = averaging.runtime.run_state.membership.health_incidents
    told = {
        "after": after,
        "end": digest(model.parameters()),
        "mean": digest(t for t in averaging.mean_weights().values() if t.is_floating_point()),
        "samples": averaging.runtime.run_state.samples,
        "members": averaging.runtime.group.members,
        "sent": averaging.runtime.bytes_sent,
        "rounds": averaging.runtime.run_state.round,
        "uses_latest_mean": averaging.runtime.run_state.uses_latest_mean,
        "unhealthy": [incident.rank for incident in incidents],
        "not finite": [
            incident.rank for incident in incidents if incident.health is Health.NOT_FINITE
        ],
    }
    model.eval()
    with torch.no_grad():
        told["error"] = (averaging.model(TEST) - TEST.sum(1, keepdim=True)).square().mean().item()
    averaging.finish()
    Path(folder, f"{rank}.json").write_text(json.dumps(told))
    dist.destroy_process_group()


def run(folder: Path, wire: str = "auto") -> list[dict]:
    port = free_port()
    ranks = [
        server.Process(target=train, args=(r, port, str(folder), wire), daemon=True)
        for r in range(4)
    ]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join(TIMEOUT_S)
    assert [rank.exitcode for rank in ranks] == [0] * 4
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(4)]


@pytest.mark.slow
@pytest.mark.smoke
def test_ranks_of_a_node_have_the_same_model_after_every_step_and_all_have_it_at_the_end(tmp_path):
    told = run(tmp_path)
    assert_they_learnt_although_one_held_nan(told)
    for one, other in (told[:2], told[2:]):
        differs = [
            step
            for step, pair in enumerate(zip(one["after"], other["after"], strict=True))
            if len({*pair}) > 1
        ]
        assert differs == ([UNHEALTHY_STEP] if one is told[0] else [])
    assert told[0]["after"] != told[2]["after"], "nodes do not wait for each other"
    assert len({rank["end"] for rank in told}) == 1
    assert len({rank["mean"] for rank in told}) == 1
    assert [rank["members"] for rank in told] == [[0, 2]] * 4
    model = 4 * (6 * 32 + 32 + 4 * 32 + 32 + 1)
    sent = sum(rank["sent"] for rank in told[:2]) - 2 * 8 * HEADER_COLUMNS * told[0]["rounds"]
    assert sent < 1.1 * model * told[0]["rounds"] / FRAGMENTS, (
        "one model per node and cycle, not one per rank"
    )


@pytest.mark.slow
def test_nodes_learn_and_end_identical_with_sparse_rounds_over_gloo(tmp_path):
    told = run(tmp_path, "sparse")
    assert_they_learnt_although_one_held_nan(told)
    assert told[0]["uses_latest_mean"] and told[2]["uses_latest_mean"]
    assert [rank["end"] for rank in told[:2]] == [rank["end"] for rank in told[2:]]


def assert_they_learnt_although_one_held_nan(told: list[dict]) -> None:
    assert all(rank["samples"] >= 4 * 8 * STEPS for rank in told)
    assert len({rank["error"] for rank in told}) == 1
    found = [rank["not finite"] for rank in told[:2]]
    assert max(map(len, found)) == 1, "no NaN survives the recovery"
    assert told[0]["error"] < LEARNT


def test_a_follower_shows_its_leaders_group_on_windows_which_has_no_hash_store(monkeypatch):
    monkeypatch.setattr(host, "NAME", "Windows")
    monkeypatch.delattr(torch.distributed, "HashStore")
    node = MagicMock(module=nn.Linear(1, 1), local_rank=1, ranks=(0, 1))
    node.wait_first.side_effect = [[4, 5], [[0, 4], False]]
    config = AveragingConfig()
    group = NodeFollower(node.module, node, config).wait_group(config, MagicMock())
    assert (group.rank, group.members) == (4, (0, 4))
    group.leave()
