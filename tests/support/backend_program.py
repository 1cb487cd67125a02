"""Calls every collective, and saves the outputs to FOLDER/<rank>.pt: `backend_program.py FOLDER`.

With lasgd's backend, it also checks what Gloo lacks, and the errors.
"""

import contextlib
import itertools
import os
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp, checkpoint
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.distributed_c10d import _coalescing_manager, _set_pg_timeout

from lasgd.launcher.ddp.program_hooks import INITIALIZED_FILE
from lasgd.network.backend.rank_environment import Launch
from lasgd.system.torch_distributed import group_timeout_s

# ruff: noqa: TID251  programs do exchange pickles

FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
INTEGERS = [torch.int64, torch.int32, torch.int8, torch.uint8]
ARITHMETIC = [ReduceOp.SUM, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX]
REDUCTIONS = [
    *itertools.product(FLOATS + INTEGERS, ARITHMETIC),
    *itertools.product(INTEGERS, [ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR]),
    (torch.bool, ReduceOp.MIN),
    (torch.bool, ReduceOp.MAX),
]
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DEVICE = torch.device("cuda", 0)


def draw(dtype, *shape):
    """Returns small integers, whose sums and products are exact in every dtype and order."""
    return torch.randint(5, shape).to(dtype)


def as_tensor(value):
    return torch.tensor(list(repr(value).encode()))


def collectives(group, is_async):
    root = dist.get_process_group_ranks(group)[-1]
    size = group.size()

    def call(function, output, *args):
        work = function(output, *args, group=group, async_op=is_async)
        assert not is_async or work.wait()
        return output

    for dtype, op in REDUCTIONS:
        for shape in ((), (5, 1001)):
            yield call(dist.all_reduce, draw(dtype, *shape), op)
        reduced = call(dist.reduce, draw(dtype, 7), root, op)
        yield reduced if root == RANK else None
        yield call(dist.reduce_scatter_tensor, draw(dtype, 2), draw(dtype, 2 * size), op)
    yield call(dist.all_reduce, draw(torch.complex64, 3) * 1j)
    yield call(dist.all_reduce, draw(torch.float32, 0))
    yield call(dist.all_reduce, draw(torch.float32, 3, 4).T)
    for dtype in (*FLOATS, *INTEGERS, torch.bool):
        yield call(dist.broadcast, draw(dtype, 3, 2), root)
        yield call(dist.all_gather, list(draw(dtype, size, 3)), draw(dtype, 3))
        yield call(dist.all_gather_into_tensor, draw(dtype, 2 * size, 3), draw(dtype, 2, 3))
        rows = list(draw(dtype, size, 3)) if root == RANK else None
        call(dist.gather, draw(dtype, 3), rows, root)
        yield rows
        yield call(dist.scatter, draw(dtype, 3), rows, root)
        yield call(dist.all_to_all_single, draw(dtype, size, 2), draw(dtype, size, 2))
        sent, received = list(range(1, size + 1)), [group.rank() + 1] * size
        output = draw(dtype, sum(received))
        yield call(dist.all_to_all_single, output, draw(dtype, sum(sent)), received, sent)
    yield call(dist.all_reduce, draw(torch.float32, 4, 3).to_sparse(1)).to_dense()
    lists = [[draw(torch.float32, 2), draw(torch.float32, 3)] for _ in range(1 + size)]
    dist.all_gather_coalesced(lists[1:], lists[0], group)
    yield lists
    dist.barrier(group)
    dist.monitored_barrier(group)


def objects_and_messages():
    rows = [None] * WORLD_SIZE
    dist.all_gather_object(rows, {"x" * RANK: RANK})
    yield as_tensor(rows)
    dist.gather_object(RANK, rows if RANK == 0 else None)
    dist.broadcast_object_list(rows)
    own = [None]
    dist.scatter_object_list(own, rows)
    yield as_tensor([rows, own])

    received = draw(torch.float32, 2, 3)
    works = [dist.irecv(received[tag], (RANK - 1) % WORLD_SIZE, tag=tag) for tag in (0, 1)]
    pending = draw(torch.float32, 50, 2)
    works += [dist.all_reduce(row, async_op=True) for row in pending]
    dist.barrier()
    for tag in (1, 0):
        dist.send(draw(torch.float32, 3), (RANK + 1) % WORLD_SIZE, tag=tag)
    assert all(work.wait() for work in works)
    yield [received, pending]
    following, previous = (RANK + 1) % WORLD_SIZE, (RANK - 1) % WORLD_SIZE
    sent, batched, anonymous = draw(torch.float32, 3, 2)
    batch = [dist.P2POp(dist.isend, sent, following), dist.P2POp(dist.irecv, batched, previous)]
    assert all(work.wait() for work in dist.batch_isend_irecv(batch))
    sending = dist.isend(sent, following, tag=2)
    assert dist.recv(anonymous, tag=2) == previous and sending.wait()
    yield [batched, anonymous]
    with torch.inference_mode():
        yield dist.all_reduce(draw(torch.float32, 2), async_op=True).get_future().wait()
    yield functional.all_reduce(draw(torch.float32, 2), "sum", dist.group.WORLD) + 0
    yield functional.all_gather_tensor(draw(torch.float32, 2), 0, dist.group.WORLD) + 0


def store_operations():
    store = dist.PrefixStore(f"own {RANK}", dist.distributed_c10d._get_default_store())
    results = [store.add("n", 2), store.add("n", -5), store.get("n"), store.check(["n", "m"])]
    results += [store.compare_set("m", old, "new" + old) for old in ("x", "", "y", "new")]
    assert store.num_keys() >= 2
    yield as_tensor([*results, store.delete_key("m"), store.delete_key("m")])


def trainings():
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    hooks = [(), (None, default_hooks.allreduce_hook), (state, powerSGD_hook.powerSGD_hook)]
    for hook in hooks:
        module = torch.nn.Sequential(torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 16))
        model = torch.nn.parallel.DistributedDataParallel(module, find_unused_parameters=not hook)
        if hook:
            model.register_comm_hook(*hook)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(5):
            optimizer.zero_grad()
            model(torch.randn(8, 16)).square().mean().backward()
            optimizer.step()
        yield module.state_dict()
    table = torch.nn.Embedding(8, 2, sparse=True)
    model = torch.nn.parallel.DistributedDataParallel(table)
    for _ in range(3):
        model(torch.randint(8, (3,))).sum().backward()
    yield table.weight.grad.to_dense()


@contextlib.contextmanager
def raises(text):
    try:
        yield
    except Exception as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error that says {text!r}")


def check_beyond_gloo():
    value = torch.tensor(float(RANK))
    dist.all_reduce(value, ReduceOp.AVG)
    assert value == (WORLD_SIZE - 1) / 2
    rows = torch.zeros(WORLD_SIZE)
    dist.all_to_all(list(rows), list(torch.arange(WORLD_SIZE) + 10.0 * RANK))
    assert rows.tolist() == [10 * peer + RANK for peer in range(WORLD_SIZE)]
    with raises("does not support sparse tensors"):
        dist.broadcast(rows.to_sparse(), 0)
    with raises("All ranks must call the same collectives"):
        own = torch.zeros(1, dtype=torch.int32 if RANK else torch.float32)
        dist.all_gather([own.clone() for _ in rows], own, dist.new_group())
    if WORLD_SIZE == 2:  # with more ranks, only some would notice it
        with raises("All ranks must call the same collectives"):
            dist.all_reduce(value, ReduceOp.MAX if RANK else ReduceOp.SUM, dist.new_group())
    checkpoint.async_save({"value": value}, checkpoint_id=f"{sys.argv[1]}/checkpoint").result()
    impatient = dist.new_group(timeout=timedelta(seconds=0.1))
    if RANK == 0:
        with raises("rank 1 has not called it within the group's timeout"):
            dist.barrier(impatient)
    group = dist.new_group(backend="gloo")
    assert group.name() == "lasgd"
    dist.monitored_barrier(group)


def sum_of_ranks(group):
    total = torch.tensor(RANK)
    dist.all_reduce(total, group=group)
    return total.item()


def check_splitting():
    everyone = list(range(WORLD_SIZE))
    ends = dist.split_group(split_ranks=[[0, WORLD_SIZE - 1]])
    if RANK in (0, WORLD_SIZE - 1):
        assert sum_of_ranks(ends) == WORLD_SIZE - 1 and ends.bound_device_id == DEVICE
    else:
        assert ends in (None, dist.GroupMember.NON_GROUP_MEMBER)
    # The ranks now differ in their numbers of groups, from which PyTorch derives names.
    dist.new_group([0])
    parent = dist.new_group()
    for _ in range(2):
        assert sum_of_ranks(dist.split_group(parent, [everyone])) == sum(everyone)
        own = dist.split_group(parent, [[0]])
        assert RANK or sum_of_ranks(own) == 0
    # With a GPU and a `device_id`, a mesh splits the default group. Only rank 0 pretends to.
    with (
        mock.patch("torch.accelerator.is_available", return_value=RANK == 0),
        mock.patch("lasgd.system.devices.accelerator_type", return_value=None),
    ):
        mesh = init_device_mesh("cpu", (WORLD_SIZE, 1), mesh_dim_names=("all", "own"))
    assert [sum_of_ranks(group) for group in mesh.get_all_groups()] == [sum(everyone), RANK]
    assert functional.all_reduce(torch.ones(1), "sum", mesh["all"]) == WORLD_SIZE


def check_calls_of_gpu_programs():
    world = dist.group.WORLD
    assert world.bound_device_id == DEVICE and world.get_group_store().num_keys() > 0
    dist.barrier(device_ids=[0])
    for device in (None, torch.device("cpu")):
        values = torch.ones(2, 3)
        with _coalescing_manager(world, device, async_ops=True) as manager:
            for row in values:
                dist.all_reduce(row)
        manager.wait()
        assert (values == WORLD_SIZE).all()
    for group in (world, dist.new_subgroups(1)[0]):
        _set_pg_timeout(timedelta(hours=5), group)
        assert group_timeout_s(group) == 5 * 3600
    dist.barrier()  # after which no rank writes the file
    published = Path(Launch.from_environment().folder, INITIALIZED_FILE)
    assert float(published.read_bytes()) == 5 * 3600


def main():
    os.environ["LASGD_DDP"] = "exact"
    torch.manual_seed(RANK)
    backend = os.environ.get("BACKEND", "gloo")
    dist.init_process_group(backend)
    results = [*collectives(dist.group.WORLD, False), *collectives(dist.group.WORLD, True)]
    for ranks in ([0, 1], [0, WORLD_SIZE - 1], [1]):
        group = dist.new_group(ranks)
        if RANK in ranks:
            results += collectives(group, False)
    results += [*objects_and_messages(), *store_operations(), *trainings()]
    torch.save(results, f"{sys.argv[1]}/{RANK}.pt")
    if dist.group.WORLD.name() == "lasgd":
        dist.destroy_process_group()
        dist.init_process_group(backend, device_id=DEVICE)
        check_beyond_gloo()
        check_splitting()
        check_calls_of_gpu_programs()
    assert dist.get_backend() in (backend, "gloo")  # programs such as Ignite check it
    print(f"backend {dist.group.WORLD.name()}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
