"""Prints the seconds that each kind of small collective takes, when one follows the other.

A collective with a root has the next rank as its root each time, so that they cannot overlap.
"""

import json
import time

import torch
import torch.distributed as dist

REPETITIONS = 24

dist.init_process_group("gloo")
rank = dist.get_rank()
ranks = dist.get_world_size()
one = torch.ones(1)
each = torch.ones(ranks)


def at(root):
    return list(each.split(1)) if rank == root else None


KINDS = {
    "all_reduce": lambda root: dist.all_reduce(one, dist.ReduceOp.MAX),
    "all_gather": lambda root: dist.all_gather(list(each.split(1)), one),
    "all_gather_single": lambda root: dist.all_gather_single(each, one),
    "reduce_scatter_single": lambda root: dist.reduce_scatter_single(one, each),
    "all_to_all_single": lambda root: dist.all_to_all_single(each.clone(), each),
    "barrier": lambda root: dist.barrier(),
    "broadcast": lambda root: dist.broadcast(one, root),
    "reduce": lambda root: dist.reduce(one, root, dist.ReduceOp.MAX),
    "gather": lambda root: dist.gather(one, at(root), root),
    "scatter": lambda root: dist.scatter(one, at(root), root),
    "broadcast_object_list": lambda root: dist.broadcast_object_list([root], root),  # noqa: TID251
    "all_gather_object": lambda root: dist.all_gather_object([None] * ranks, rank),  # noqa: TID251
}

durations_s = {}
for name, call in KINDS.items():
    dist.barrier()
    begin_s = time.perf_counter()
    for index in range(REPETITIONS):
        call(index % ranks)
    durations_s[name] = (time.perf_counter() - begin_s) / REPETITIONS
print(f"\nRESULT {json.dumps(durations_s)}", flush=True)
dist.destroy_process_group()
