"""Calls every collective, and saves the outputs to FOLDER/<rank>.pt: `backend_program.py FOLDER`.

With lasgd's backend, it also checks what Gloo lacks, and the errors.
"""

import contextlib
import itertools
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp, checkpoint
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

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
        # A subgroup may have Gloo, which in PyTorch 2.7 ignores this reduction.
        if group is dist.group.WORLD:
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
    dist.barrier(group)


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
    with torch.inference_mode():
        yield dist.all_reduce(draw(torch.float32, 2), async_op=True).get_future().wait()
    yield functional.all_reduce(draw(torch.float32, 2), "sum", dist.group.WORLD) + 0
    yield functional.all_gather_tensor(draw(torch.float32, 2), 0, dist.group.WORLD) + 0


def store_operations():
    store = dist.PrefixStore(f"own {RANK}", dist.distributed_c10d._get_default_store())
    results = [store.add("n", 2), store.add("n", -5), store.get("n"), store.check(["n", "m"])]
    results += [store.compare_set("m", old, "new" + old) for old in ("x", "", "y", "new")]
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
        dist.all_reduce(rows.to_sparse())
    with raises("does not support recv without a source"):
        dist.recv(rows)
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
    with raises("Omit that argument") if torch.__version__ < (2, 13) else contextlib.nullcontext():
        group = dist.new_group(backend="gloo")
        assert group.name() == "lasgd"
        dist.monitored_barrier(group)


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
        dist.init_process_group(backend)
        check_beyond_gloo()
    assert dist.get_backend() in (backend, "gloo")  # programs such as Ignite check it
    print(f"backend {dist.group.WORLD.name()}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
