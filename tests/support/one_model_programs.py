"""Programs that rely on one model or one gradient: `one_model_programs.py NAME` runs NAME.

They use the data and the link of ddp_programs.py, and the wrappers of pause_programs.py.
"""

import contextlib
import itertools
import multiprocessing
import os
import random
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import ddp_programs
import lasgd
from ddp_programs import RANK, Training, batch, mlp
from lasgd.ddp.choice.lead import Lead
from lasgd.ddp.ranks import lockstep
from pause_programs import Program, fingerprint
from sharded_programs import import_deepspeed, loss_of, shard, zero_config, zero_engine


def counts():
    stats = lasgd.stats()
    return {name: stats.get(f"lasgd/{name}_steps", 0) for name in ("averaged", "compressed")}


def summary(program):
    saved = program.saved()
    return {"loss": program.evaluate(saved), "digest": fingerprint(saved.parameters()), **counts()}


# Compressed gradients


def trains():
    result = summary(Program().train(40))
    return result | {"random": torch.rand(()).item(), "bits": lasgd.stats().get("lasgd/wire_bits")}


class Mixed(nn.Module):
    """Has a sparse, a complex, a tiny and an unused gradient, and one with zeros."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(10, 24, sparse=True)
        self.dense_table = nn.Embedding(10, 24)
        self.body = mlp()
        self.phase = nn.Parameter(torch.ones(6, dtype=torch.complex64))
        self.tiny = nn.Parameter(torch.ones(3))
        self.convolution = nn.Conv2d(2, 6, (3, 4)).to(memory_format=torch.channels_last)
        self.unused = nn.Linear(3, 3)

    def forward(self, x, y):
        outputs = self.body(x + self.table(y) + self.dense_table(y)) * self.phase.abs()
        return (
            outputs + self.convolution(x.view(-1, 2, 3, 4)).flatten(1) + 1e-9 * self.tiny.repeat(2)
        )


def gradients_of_all_kinds():
    """Returns the gradients of the third pass, and whether an Inf on one rank reaches this one."""
    options = {"find_unused_parameters": True, "bucket_cap_mb": 0.01}
    model = DistributedDataParallel(
        Mixed(), gradient_as_bucket_view="VIEW" in os.environ, **options
    )
    for factor in (1, torch.inf if RANK == 1 else 1, 1):
        has_overflowed = not all(
            each.grad is None or each.grad.isfinite().all()
            for each in model.module.body.parameters()
        )
        model.zero_grad()
        x, y = batch()
        (factor * cross_entropy(model(x, y), y)).backward()
    gradients = {}
    for name, each in model.module.named_parameters():
        values = torch.zeros(0) if each.grad is None else each.grad.to_dense()
        gradients[name] = torch.view_as_real(values.cfloat()).flatten().tolist()
    return {"gradients": gradients, "has overflowed": has_overflowed}


def sharded_gradients():
    """Accumulates two passes, in each of which one layer runs twice."""
    body = mlp()
    body.insert(3, body[2])
    model = shard(body)
    if "STEPS_IN_HOOK" in os.environ:
        seen = {}
        for each in model.parameters():
            each.register_post_accumulate_grad_hook(lambda p: seen.update({p: p.grad.clone()}))
    for _ in range(2):
        loss_of(model).backward()
    gradients = {
        name: (seen[each] if "STEPS_IN_HOOK" in os.environ else each.grad).full_tensor()
        for name, each in model.named_parameters()
    }
    return {"gradients": {name: each.flatten().tolist() for name, each in gradients.items()}}


def zero_gradients():
    """Returns the gradients of the third step, and the bytes that each of its parts has sent."""
    deepspeed = import_deepspeed()
    results = {}
    for stage, micro_batches in (1, 1), (2, 1), (2, 2), (3, 1), (3, 2):
        config = zero_config(stage, {"gradient_accumulation_steps": micro_batches})
        config["zero_optimization"]["reduce_bucket_size"] = 3000
        config["optimizer"] = {"type": "SGD", "params": {"lr": 0.0}}
        engine = zero_engine(config | {"zero_allow_untested_optimizer": True})
        for _ in range(3 * micro_batches):
            sent = [sent_bytes()]
            engine.backward(loss_of(engine))
            sent.append(sent_bytes())
            if engine.is_gradient_accumulation_boundary():
                whole = map(deepspeed.utils.safe_get_full_grad, engine.parameters())
                gradients = dict(enumerate(each.flatten().tolist() for each in whole))
            engine.step()
        sent.append(sent_bytes())
        parts = [later - earlier for earlier, later in itertools.pairwise(sent)]
        results[f"{stage} {micro_batches}"] = {"gradients": gradients, "sent": parts}
    return results


def sent_bytes():
    return lasgd.stats().get("lasgd/sent_bytes", 0)


# What comes to differ


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = mlp().requires_grad_(False)
        self.adapter = nn.Parameter(torch.zeros(96, 24))

    def forward(self, x):
        return self.base[1:](self.base[0](x) + x @ self.adapter.T)


def merges_its_adapter():
    program = Program(Adapted())
    weight, adapter = program.module.base[0].weight, program.module.adapter
    original = weight.clone()
    for _ in range(15):
        program.train(4)
        weight.data += adapter.data
        program.evaluate()
        weight.data -= adapter.data
    drift = (weight - original).norm() / original.norm()
    return {"drift": drift.item(), "digest": fingerprint(program.module.parameters()), **counts()}


def grows_its_mask():
    training = Training(steps=80)
    weight = training.model.module[2].weight
    mask = torch.rand(weight.shape, generator=torch.Generator().manual_seed(0)) < 0.2
    for step in training.steps:
        weight.data.mul_(mask)
        training.optimizer.zero_grad()
        training.loss().backward()
        if step % 20 == 19:
            mask.view(-1)[(weight.grad * ~mask).abs().flatten().topk(100).indices] = True
        weight.grad.mul_(mask)
        training.optimizer.step()
    return training.result() | {"mask": fingerprint([mask]), **counts()}


def prunes_once_by_its_gradient():
    program = Program().train(20)
    weight = program.module[2].weight
    importance = (weight * weight.grad).abs()
    mask = importance > importance.median()
    return summary(program.train(60, lambda: weight.data.mul_(mask)))


class Masked(nn.Linear):
    mask = 1

    def forward(self, x):
        return nn.functional.linear(x, self.weight * self.mask, self.bias)


def masks_its_forward_pass():
    module = mlp()
    layer = module[2] = Masked(96, 96)
    program = Program(module).train(20)
    importance = (layer.weight.detach() * layer.weight.grad).abs()
    layer.mask = importance > importance.median()
    return {"loss": program.train(30).evaluate(), "mask": fingerprint([layer.mask]), **counts()}


def evaluates_in_a_fork():
    program = Program().train(40)
    context = multiprocessing.get_context("fork")
    results = context.SimpleQueue()
    child = context.Process(target=lambda: results.put(program.evaluate()))
    child.start()
    child.join(60)
    return {"child": results.get(), "parent": program.evaluate(), **counts()}


# Ranks that act on a signal


def saves_a_step_apart():
    """A signal finds rank 0 one step ahead, as it may on a link with a long latency."""
    Lead.add_pass = lambda lead, _: vars(lead).update(passes=2)
    lockstep.CONFIRM_S = 0.5
    program = Program().train(20 + (RANK == 0))
    program.module.state_dict()
    dist.barrier()
    if "CONTINUES" not in os.environ:
        return counts()
    return summary(program.train(20 - (RANK == 0)))


# No needless fallback


def joins():
    """HOW is "disabled", "validation", "once" or "uneven"."""
    how = os.environ["HOW"]
    program = Program()
    model = program.model
    for epoch in range(3):
        is_uneven = how == "uneven" or (how == "once" and epoch == 0)
        join = model.join(divide_by_initial_world_size=False, enable=is_uneven)
        with contextlib.nullcontext() if how == "validation" else join:
            program.train(20 + 3 * RANK * is_uneven * (how == "uneven"))
        if how == "validation":
            with model.join(), model.no_sync():
                for _ in range(2 + RANK):
                    program.evaluate(model)
    return summary(program)


def divides_by_the_ranks_with_inputs():
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    with model.join(divide_by_initial_world_size=False):
        for _ in range(4 * RANK):  # rank 0 has no input at all
            model.zero_grad()
            model(torch.ones(1)).backward()
    return {"gradient": RANK and model.module.weight.grad.item()}


def varies_its_accumulation():
    program = Program()
    lengths = random.Random(0)
    for step in range(60):
        for _ in range(lengths.choice([1, 1, 2, 3]) + step // 30):
            loss_of(program.model).backward()
        program.optimizer.step()
        program.optimizer.zero_grad()
    return summary(program)


if __name__ == "__main__":
    ddp_programs.main(globals()[sys.argv[1]])
