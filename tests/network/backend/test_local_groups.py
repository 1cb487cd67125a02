"""The process groups of `lasgd run` that lie within one machine, and use NCCL for its GPUs.

The rank under test is the last of four on the second machine. It is alone in its groups, so its
global rank, its local rank and its rank within the group all differ.
"""

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from lasgd.network.backend import functions
from lasgd.network.backend.initialization import GroupFactory
from lasgd.network.backend.rank_environment import Launch

pytestmark = pytest.mark.linux

HOSTS = 2 * ["first"] + 4 * ["second"]
RANK = 5
LOCAL_RANK = 3
TIMEOUT = timedelta(hours=3)
CUDA = torch.device("cuda")


def gpu(index: int) -> torch.device:
    return torch.device("cuda", index)


def pretend_gpus(monkeypatch) -> None:
    monkeypatch.setenv("LOCAL_RANK", str(LOCAL_RANK))
    monkeypatch.setattr("lasgd.system.devices.accelerator_type", lambda: "cuda")
    monkeypatch.setattr("lasgd.system.devices.count_accelerators", lambda: 4)


def new_group(folder, default="nccl", default_device=None, **arguments):
    """Calls `new_group` in a program that has passed the defaults to `init_process_group`."""
    factory = GroupFactory.__new__(GroupFactory)
    launch = Launch("run", 0, RANK, HOSTS, "", "", str(folder), None)
    vars(factory).update(
        _launch=launch, _prefix="0", _own_backend=default, _bound_device=default_device
    )
    # PyTorch passes neither the backend nor the device on.
    return functions._new_group(
        lambda **_: factory._new_group([RANK], TIMEOUT, "name"), **arguments
    )


class Options:
    """Has only attributes that the options of all releases have."""

    __slots__ = ("_timeout", "global_ranks_in_group", "group_name")


@pytest.fixture
def lazy_nccl(monkeypatch):
    """Stands in for the NCCL of PyTorch 2.10, which takes no device. Returns its options."""
    created = []

    def create(store, rank, size, options):
        created.append(options)
        return dist.ProcessGroupGloo(store, rank, size)

    create.Options = Options
    pretend_gpus(monkeypatch)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", create, raising=False)
    return created


@pytest.fixture
def eager_nccl(monkeypatch):
    """Stands in for the NCCL of PyTorch 2.16. Returns the GPUs on which it has connected."""
    connected = []

    def create(store, rank, size, options, device_id=None):
        connected.append(device_id or gpu(rank))
        return dist.ProcessGroupGloo(store, rank, size)

    create.Options = Options
    pretend_gpus(monkeypatch)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", create, raising=False)
    monkeypatch.setattr(dist, "ProcessGroupNCCL2", create, raising=False)
    return connected


@pytest.mark.parametrize(
    ("default", "requested", "has_nccl"),
    [
        ("gloo", "nccl", True),
        ("gloo", "cpu:gloo,cuda:nccl", True),
        ("gloo", None, False),
        ("gloo", "lasgd", False),
        ("nccl", "gloo", False),
        ("cpu:gloo,cuda:gloo", None, False),
        (None, None, True),
    ],
)
def test_a_group_has_the_requested_backend(default, requested, has_nccl, lazy_nccl, tmp_path):
    assert new_group(tmp_path, default, backend=requested).group_name == "name"
    assert bool(lazy_nccl) == has_nccl


def test_nccl_gets_the_timeout_the_ranks_and_the_name_of_the_group(lazy_nccl, tmp_path):
    new_group(tmp_path)
    [options] = lazy_nccl
    assert options._timeout == TIMEOUT
    assert options.global_ranks_in_group == [RANK]
    assert options.group_name == "name"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, gpu(LOCAL_RANK)),
        ({"default_device": gpu(1)}, gpu(1)),
        ({"device_id": gpu(2)}, gpu(2)),
    ],
)
def test_nccl_connects_on_the_programs_device_or_else_on_that_of_the_local_rank(
    arguments, expected, eager_nccl, tmp_path
):
    group = new_group(tmp_path, **arguments)
    assert eager_nccl == [expected]
    assert group.bound_device_id == expected  # PyTorch binds the backend to it again


def test_ranks_that_see_one_gpu_connect_on_it(eager_nccl, monkeypatch, tmp_path):
    monkeypatch.setattr("lasgd.system.devices.count_accelerators", lambda: 1)
    new_group(tmp_path)
    assert eager_nccl == [gpu(0)]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.processes
def test_pytorchs_own_nccl_is_bound_to_the_gpu_of_the_local_rank(tmp_path):
    if not (dist.is_nccl_available() and hasattr(dist.ProcessGroupNCCL.Options, "lazy_init")):
        pytest.skip("needs an NCCL backend that can be bound to a GPU without connecting")
    command = [sys.executable, __file__, str(tmp_path)]
    output = subprocess.check_output(command, text=True, timeout=120)
    assert output.strip() == str(gpu(LOCAL_RANK))


def print_device_of_real_nccl(folder: Path) -> None:
    options = dist.ProcessGroupNCCL.Options()
    options.lazy_init = True
    monkeypatch = pytest.MonkeyPatch()
    monkeypatch.setattr(dist.ProcessGroupNCCL, "Options", lambda: options)
    pretend_gpus(monkeypatch)
    group = new_group(folder)
    print(group._get_backend(CUDA).bound_device_id, flush=True)
    os._exit(0)  # without a driver, the backend's destructor aborts the process


if __name__ == "__main__":
    print_device_of_real_nccl(Path(sys.argv[1]))
