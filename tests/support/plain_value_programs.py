"""Programs that read or write their weights, shards or gradients themselves.

`plain_value_programs.py NAME` runs the function NAME, on the data and the link of ddp_programs.py.
"""

import copy
import io
import itertools
import json
import math
import os
import random
import statistics
import sys
import time
import warnings
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import yaml
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_
from torch.utils._pytree import tree_map_only

import ddp_programs
import lasgd
from ddp_programs import RANK, Training, mlp
from lasgd.ddp.ranks import lockstep
from lasgd.network.rendezvous.broadcast import digest
from sharded_programs import (
    adamw,
    import_deepspeed,
    loss_of,
    result,
    shard,
    train,
    train_zero,
    zero_config,
    zero_engine,
)

WORLD_SIZE = int(os.environ["WORLD_SIZE"])


def summed(tensor, operation=dist.ReduceOp.SUM, group=None):
    dist.all_reduce(tensor, operation, group)
    return tensor.tolist()


# Computing with shards


def sums_of_shards():
    shape = (2, WORLD_SIZE // 2) if "IS_HYBRID" in os.environ else (WORLD_SIZE,)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    model = shard(mlp(outputs=8), mesh=mesh)
    loss = loss_of(model)
    loss.backward()
    loss = loss.detach()
    weights = [each.to_local().detach() for each in model.parameters()]
    gradients = [each.grad.to_local() for each in model.parameters()]

    def squares():
        return [each.square().sum() for each in gradients]

    sums = {"tensors": summed(sum(squares()))}
    sums["foreach"] = summed(torch.stack(torch._foreach_norm(gradients)).norm() ** 2)
    sums["mean"] = summed(sum(squares()), dist.ReduceOp.AVG)
    sums["maximum"] = summed(max(each.abs().max() for each in gradients), dist.ReduceOp.MAX)
    sums["integers"] = summed(sum((each > 0).sum() for each in weights))
    sums["beside the loss"] = summed(torch.stack([loss, sum(squares())]).double() * 2)
    sums["program's mesh"] = summed(sum(squares()), group=mesh.get_group(mesh.ndim - 1))
    own_mesh = model[0].weight.device_mesh
    sums["parameter's mesh"] = summed(sum(squares()), group=own_mesh.get_group(own_mesh.ndim - 1))
    private = model[0].weight.grad._local_tensor.square().sum()
    sums["private"] = summed(private, group=own_mesh.get_group(own_mesh.ndim - 1))
    sums["private over all ranks"] = summed(model[0].weight.grad._local_tensor.square().sum())
    scaled = 2 * model[0].weight.grad
    scaled._local_tensor.data = 3 * scaled._local_tensor
    scaled._local_tensor = scaled._local_tensor + 1
    sums["assigned"] = [scaled.full_tensor().sum().item(), summed(scaled._local_tensor.sum())]
    sums["functional"] = functional.all_reduce(sum(squares()), "sum", dist.group.WORLD).item()
    sums["like a shard"] = summed(gradients[0].new_tensor(3.0))
    first = gradients[0]
    is_finite = first.isfinite().all()
    sums["mean of means"] = summed(first.abs().mean(), dist.ReduceOp.AVG)
    sums["mean by hand"] = summed(first.abs().sum() / first.numel(), dist.ReduceOp.AVG)
    sums["votes"] = summed(is_finite.float())
    sums["chosen loss"] = summed(torch.where(is_finite, loss, 0))
    sums["counter"] = summed(torch.ones_like(first.norm()))
    sums["sum and size"] = summed(torch.stack([first.abs().sum(), torch.tensor(first.numel())]))
    sums["partial norm"] = summed(model[0].weight.grad.norm().to_local() ** 2)
    sums["partial sum"] = summed(model[0].weight.grad.abs().sum().to_local().clone())
    sums["columns"] = summed(first.abs().sum(0))
    sums["per layer"] = summed(torch.tensor([(each < 0).sum().item() for each in weights]))
    sums["by shape"] = summed(torch.tensor(sum(math.prod(each.shape) for each in weights)))
    model(torch.zeros(1, 24))  # another iteration
    sums["list"] = summed(torch.tensor(gradients[0].abs().sum(0).tolist()))
    sums["scaled number"] = summed(torch.as_tensor(gradients[0].abs().sum().item() / 7))
    counts = torch.zeros(3)
    counts[0] = weights[0].size(0) * weights[0].size(1)
    counts[1] += weights[0].numel()
    counts[2:].fill_(weights[0].norm().item() ** 2)
    sums["assigned numbers"] = summed(counts)
    sums["bytes"] = summed(torch.scalar_tensor(round(weights[0].nbytes / 4, 1)))
    sums["filled shape"] = summed(torch.full(first.shape, fill_value=1.0)[0].clone())
    gathered = [None] * WORLD_SIZE
    dist.all_gather_object(gathered, {"elements": weights[0].numel()})  # noqa: TID251
    sums["objects"] = sum(each["elements"] for each in gathered)
    sums["added number"] = summed(loss + weights[0].norm().item() ** 2)
    sums["size as a size"] = summed(torch.ones(weights[0].shape[0]).view(-1)[:2].clone())

    @torch.compile(backend="aot_eager")
    def double_locally(tensor):
        return 2 * tensor._local_tensor

    doubled = double_locally(model[0].weight.grad).sum()
    sums["compiled"] = summed(doubled, group=own_mesh.get_group(own_mesh.ndim - 1))

    totals = torch.zeros(3)
    totals[2] = loss
    for square in squares():
        totals[0] += square
        totals[1].add_(square)
    torch.save([first, squares()[0]], f"own {RANK}")
    loaded, square = torch.load(f"own {RANK}")
    sums["loaded"] = summed(torch.stack([loaded.pow(4).sum(), square]))
    sums["accumulated"] = summed(totals)
    sums["twice"] = summed(totals)

    first = second = 0.0
    for weight, gradient in zip(weights, gradients, strict=True):
        first += weight.norm().item() ** 2
        second += gradient.norm().item() ** 2
    sums["numbers"] = summed(torch.tensor([first, second, loss.item(), 48.0]))
    sums["elements"] = summed(torch.tensor(sum(each.numel() for each in weights)))
    sums["the loss afterwards"] = summed(loss.clone())

    placements = [*[Replicate()] * (mesh.ndim - 1), Shard(0)]
    whole = DTensor.from_local(weights[0].bfloat16(), mesh, placements).full_tensor()
    file = io.BytesIO()
    torch.save(weights[0], file)
    file.seek(0)
    exports = {"whole": digest(whole), "names lasgd's class": b"Marked" in file.read()}
    return {"sums": sums, "exports": exports, "formatted": len(f"{squares()[0]:.1e}")}


def other_collectives_of_shards():
    """Returns the error of each collective, or ""."""
    model = shard(mlp(outputs=8))
    loss = loss_of(model)
    loss.backward()
    local = model[0].weight.grad.to_local()
    all_locals = [each.grad.to_local() for each in model.parameters()]
    own_mesh = model[0].weight.device_mesh

    @torch.compile(backend="aot_eager", fullgraph=True)
    def take_and_sum(tensor):
        return tensor.to_local().pow(4).sum()

    @torch.compile(backend="aot_eager", fullgraph=True)
    def sum_locally(tensor):
        return tensor._local_tensor.pow(4).sum()

    def sums():
        return [each.sum().item() for each in all_locals]

    def counts():
        return [each.numel() for each in all_locals]

    def sizes():
        return [each.shape.numel() for each in all_locals]

    def saved():
        return safetensors.torch.save({"own": local})

    calls = {
        "compiled to_local": lambda: dist.all_reduce(take_and_sum(model[0].weight.grad)),
        "numpy": lambda: dist.all_reduce(torch.tensor(abs(local.numpy()).sum() / 7)),
        "gather": lambda: dist.all_gather([local.clone() for _ in range(WORLD_SIZE)], local),
        "flat": lambda: dist.all_gather_single(
            torch.empty(WORLD_SIZE * local.numel()),
            torch.empty(local.numel()).copy_(local.view(-1)),
        ),
        "functional": lambda: functional.all_gather_single(local, 0, dist.group.WORLD),
        "objects": lambda: dist.all_gather_object([None] * WORLD_SIZE, {"weight": local}),  # noqa: TID251
        "broadcast": lambda: dist.broadcast(local, 0),
        "array": lambda: dist.all_gather_object([None] * WORLD_SIZE, local.numpy()),  # noqa: TID251
        "norms": lambda: dist.all_gather_single(torch.empty(WORLD_SIZE), local.norm().view(1)),
        "compiled": lambda: dist.all_reduce(torch.compile(torch.sum, backend="aot_eager")(local)),
        "taken in compiled code": lambda: dist.all_reduce(sum_locally(model[0].weight.grad)),
        "file": lambda: dist.all_reduce(safetensors.torch.load(saved())["own"].pow(4).sum()),
        "float": lambda: dist.all_reduce(torch.tensor(float(local.abs().sum()) / 7)),
        "float of a number": lambda: dist.all_reduce(torch.tensor(float(local.sum().item()) / 7)),
        "list": lambda: dist.all_reduce(torch.tensor(sum(local.flatten().tolist()))),
        "fsum": lambda: dist.all_reduce(torch.tensor(math.fsum(sums()))),
        "old constructor": lambda: dist.all_reduce(torch.Tensor([local.norm().item() ** 2 / 3])),
        "shapes": lambda: dist.all_reduce(torch.tensor(sum(sizes()))),
        "float accumulator": lambda: dist.all_reduce(torch.tensor(sum(counts(), 0.0))),
        "int": lambda: dist.all_reduce(torch.tensor([int((local > 0).sum()), local.numel()])),
        "len": lambda: dist.all_reduce(torch.tensor(sum(len(each) for each in all_locals))),
        "mean by len": lambda: dist.all_reduce(local.sum() / len(local)),
        "LongTensor": lambda: dist.all_reduce(torch.LongTensor([sum(counts())])),
        "full": lambda: dist.all_reduce(torch.full((1,), sum(counts()))),
        "statistics": lambda: dist.all_reduce(torch.tensor(2 * statistics.mean(sums()))),
        "pickled float": lambda: dist.all_gather_object([None] * WORLD_SIZE, [float(local.norm())]),  # noqa: TID251
        "loss": lambda: dist.all_reduce(loss.detach(), group=own_mesh.get_group()),
    }
    errors = dict.fromkeys(calls, "")
    for name, call in calls.items():
        model(torch.zeros(1, 24))  # so that no call is stopped for what an earlier one has read
        try:
            call()
        except lasgd.ConfigurationError as error:
            errors[name] = str(error)
    return errors


def addresses_of_unallocated_shards():
    with torch.device("meta"):
        model = shard(mlp())
    return {"address": model[0].weight.to_local().data_ptr()}


def logged_shards():
    """Logs a statistic of its shards, which it does not reduce, beside a loss that it does."""
    model = shard(mlp())
    means = []

    def backward():
        loss = loss_of(model)
        loss.backward()
        if RANK == 0 or "ON_ALL_RANKS" in os.environ:
            model[0].weight.grad.to_local().norm().item()
        means.append(summed(torch.stack([loss.detach(), torch.tensor(48.0)]))[1])

    return train(model, 30, backward) | {"counts": sorted(set(means))}


def reads_shards_now_and_then():
    """Reads its gradient, and in every 25th step sums its loss or what it has read."""
    model = shard(mlp())
    steps = itertools.count(1)

    def backward():
        loss = loss_of(model)
        loss.backward()
        step = next(steps)
        if step % int(os.environ.get("READS_EVERY", 5)):
            return
        gradient = model[0].weight.grad.to_local().numpy()
        if step % 25 == 0:
            fourth_powers = (gradient**4).sum()
            summed(torch.tensor(fourth_powers) if "SUMS_IT" in os.environ else loss.detach())
            print("has summed", flush=True)

    result = train(model, int(os.environ.get("STEPS", 140)), backward)
    return result | {"is_averaging": lasgd.stats()["lasgd/is_averaging"]}


def accumulates_norms_of_shards():
    model = shard(mlp())
    squares = []
    ratios = []

    def backward():
        loss_of(model).backward()
        gradient = model[0].weight.grad
        squares.append([gradient.to_local().norm().item() ** 2, gradient.full_tensor().norm() ** 2])
        if len(squares) == 10:
            local, whole = (sum(column) / 10 for column in zip(*squares, strict=True))
            ratios.append(summed(torch.tensor(local)) / (summed(whole / 4, dist.ReduceOp.AVG) * 4))
            squares.clear()

    return train(model, 80, backward) | {"ratios": ratios}


def ordinary_readers():
    """Draws programs that read their shards, and then reduce values that come from elsewhere.

    Those values are often equal to what was read. Returns how many of them were changed.
    """
    model = shard(mlp())
    choices = random.Random(0)
    readers = [
        lambda local: local.numel(),
        lambda local: local.shape[0],
        lambda local: local.numel() * local.element_size(),
        lambda local: (local != 0).sum().item(),
        lambda local: local.abs().max().item(),
        lambda local: math.prod(local.size()),
        lambda local: round(local.norm().item()),
    ]
    changed = []

    def backward():
        loss = loss_of(model)
        loss.backward()
        read = choices.choice(readers)
        tensors = [choices.choice([each, each.grad]) for each in model.parameters()]
        numbers = [read(each.to_local().detach()) for each in tensors]
        logged = json.dumps([tensors[0].to_local().norm().item(), sum(numbers)])
        # A count of tokens, which happens to be one of those numbers, or their sum.
        count = round(json.loads(json.dumps(choices.choice([*numbers, sum(numbers)]))))
        dtype = choices.choice([torch.int64, torch.float32, torch.float64])
        for values in torch.tensor([count, len(logged)], dtype=dtype), loss.detach().view(1):
            rows = [torch.empty_like(values) for _ in range(WORLD_SIZE)]
            dist.all_gather(rows, values)
            changed.append(not torch.equal(rows[RANK], values))
            changed.append(summed(values.clone()) != pytest.approx(sum(rows).tolist()))

    return train(model, 60, backward) | {"changed": sum(changed), "sums": len(changed)}


def uses_constructors():
    """Returns what `torch.tensor` gives where PyTorch must recognize it."""
    model = shard(mlp())
    size = model[0].weight.to_local().numel()

    def add_one(x):
        return x + torch.tensor([1.0]) + torch.as_tensor(0.0) + x.new_tensor(0.0)

    def scripted(x):
        return x + torch.tensor([1.0])

    with torch.device("meta"):
        device = torch.tensor([size]).device.type
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated, and later removed
        functions = [getattr(torch.jit, "script", lambda function: function)(scripted)]
    functions.append(torch.compile(add_one, backend="aot_eager", fullgraph=True))
    scale = torch.compile(lambda x, factor: x * factor, backend="aot_eager")
    torch.save({"size": size, "shape": model[0].weight.to_local().shape}, f"sizes {RANK}")
    return {
        "device": device,
        "sums": [function(torch.ones(1)).item() for function in functions],
        "is_scaled": scale(torch.ones(1), size).item() == size,
        "is_saved": torch.load(f"sizes {RANK}")["size"] == size,
        "is_dumped": yaml.safe_dump([size]) == yaml.dump([size]) == f"- {size}\n",
    }


def optimizers_on_shards():
    """Returns the loss and the number of compiled graphs for each kind of optimizer."""
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend(os.environ.get("BACKEND", "aot_eager"))(graph, inputs)

    @torch.compile(backend=backend, fullgraph=True, dynamic=False)
    def update(weight, gradient, moment):
        weight.sub_(0.05 * moment.lerp_(gradient, 0.1))

    class OnLocalShards(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for each in self.param_groups[0]["params"]:
                moment = self.state[each].setdefault("moment", torch.zeros_like(each))
                update(each.to_local(), each.grad.to_local(), moment.to_local())

    @torch.compile(backend=backend, fullgraph=True, dynamic=False)
    def update_within(weight, gradient):
        weight.to_local().mul_(0.999)
        step = (0.05 * gradient.to_local()).clamp(-1, 1)
        weight.sub_(DTensor.from_local(step, weight.device_mesh, weight.placements))

    class TakingLocalShards(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for each in self.param_groups[0]["params"]:
                update_within(each, each.grad)

    kinds = {
        "compiled with to_local": lambda parameters: TakingLocalShards(parameters, {"lr": 0.05}),
        "compiled": lambda parameters: OnLocalShards(parameters, {"lr": 0.05}),
        "fused": lambda parameters: torch.optim.AdamW(parameters, 0.01, fused=True),
    }
    results = {}
    for name, create in kinds.items():
        graphs.clear()
        model = torch.compile(mlp(outputs=8), backend=backend)
        fully_shard(model._orig_mod[2])
        optimizer = create(fully_shard(model).parameters())
        for _ in range(8):
            loss_of(model).backward()
            optimizer.step()
            optimizer.zero_grad()
        results[name] = {"graphs": len(graphs), "loss": result(model)["loss"]}
    return results


# Writes


class Wrapped(torch.Tensor):
    """A tensor that keeps its values in another, as torchao's do."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner):
        options = {"strides": inner.stride(), "storage_offset": inner.storage_offset()}
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype, **options)

    def __init__(self, inner):
        self.inner = inner

    def __tensor_flatten__(self):
        return ["inner"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return Wrapped(tensors["inner"])

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        args, kwargs = tree_map_only(cls, lambda each: each.inner, (args, kwargs or {}))
        output = function(*args, **kwargs)
        keeps = ("detach", "new_zeros", "slice", "copy_", "view", "split", "clone", "as_strided")
        if function.overloadpacket.__name__ in keeps:
            return tree_map_only(torch.Tensor, cls, output)
        return output

    def fsdp_pre_all_gather(self, mesh):
        return (self.inner,), None

    def fsdp_post_all_gather(self, outputs, metadata, dtype, *, out=None):
        return None if out is not None else (outputs[0], outputs)


def unusual_weights():
    """Each rank has other seeds for a frozen weight, a tensor subclass, and experts of its own."""
    torch.manual_seed(RANK)
    model = mlp(outputs=8)
    model[0].weight = nn.Parameter(Wrapped(model[0].weight.data), requires_grad=False)
    model[2].bias.requires_grad_(False)
    experts = model[2].weight.requires_grad_(False).fill_(RANK / 100)
    fully_shard(model, ignored_params={experts})
    loss_of(model).backward()
    local = [model[0].weight.to_local().inner, model[2].bias.to_local()]
    return {"experts": round(100 * experts[0, 0].item()), "shards": list(map(digest, local))}


def late_writes():
    """Only rank 0 has the weights, which it distributes after some steps, in two ways."""
    optimizer = torch.optim.SGD(mlp().parameters())  # such steps are no reason for a message
    optimizer.step()
    mesh = init_device_mesh("cpu", (WORLD_SIZE,))
    model = shard(mlp(outputs=8), mesh=mesh)
    optimizer, _ = adamw(model)
    digests = []

    def steps_and_weights(seed):
        for _ in range(12):
            loss_of(model).backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.manual_seed(seed + 10 * RANK)
        return mlp(outputs=8).state_dict()

    with_own_mesh = steps_and_weights(1)
    with torch.no_grad():
        for name, each in model.named_parameters():
            each.copy_(distribute_tensor(with_own_mesh[name], each.device_mesh, each.placements))
    digests.append(digest(model[2].weight.full_tensor()))
    state = steps_and_weights(2)
    model.load_state_dict({key: distribute_tensor(state[key], mesh, [Shard(0)]) for key in state})
    digests.append(digest(model[2].weight.full_tensor()))
    steps_and_weights(3)
    return result(model) | {"digests": digests}


def projected_weights():
    model = shard(mlp())
    weight = model[2].weight

    @torch.no_grad()
    def may_step(step):
        whole = nn.functional.normalize(weight.full_tensor())
        weight.copy_(distribute_tensor(whole, weight.device_mesh, weight.placements))
        return True

    return train(model, 30, may_step=may_step)


def rolls_back_to_own_replica():
    training = Training(steps=140)
    weights = dict(training.model.named_parameters())  # reading these is no look at the model
    saved = {}

    def after_step(step):
        if step == 20:
            saved.update({name: each.detach().clone() for name, each in weights.items()})
            ddp_programs.coordinator().run.optimizers._skips = SimpleNamespace(
                problem="planted", add_pass=id, add_step=id, add_backward=id
            )
        if step == 80:
            training.model.load_state_dict(saved)

    return training.run(after_step)


def without_a_matrix():
    model = mlp()
    for layer in model[::2]:
        layer.weight.requires_grad_(False)
    os.environ["LINK_BYTES_PER_S"] = "4e3"
    return Training(model, 40).run()


def unseen_write():
    """One element changes on the first machine only, in a trained or in a frozen weight."""
    model = mlp()
    model[2].bias.requires_grad_(False)
    shard(model)
    written = model[2].bias if "IS_FROZEN" in os.environ else model[2].weight

    def may_step(step):
        if (RANK, step) == (0, 30):
            written.to_local().data.view(-1)[5] = 0.25
        return True

    return train(model, 70, may_step=may_step) | {"written": digest(written.full_tensor())}


def zero_writes():
    """Returns what each kind of write to a second engine has left, while the first one trains."""
    deepspeed = import_deepspeed()
    gathered = deepspeed.zero.GatheredParameters
    model = mlp()
    teacher = deepspeed.initialize(model=copy.deepcopy(model), config=zero_config(3))[0].module
    engine = zero_engine(zero_config(3), model)
    train_zero(engine, 12)
    values = {}
    last = WORLD_SIZE - 1
    ranks = {"first": (0, 0), "last": (last, last), "other": (0, last), "none": (None, 0)}
    for index, (name, (modifier, writer)) in enumerate(ranks.items()):
        with gathered([model[2].weight, teacher[2].weight], modifier_rank=modifier):
            if writer == RANK:
                teacher[2].weight.data[index, 0] = 5.0
        with gathered(teacher[2].weight):
            values[name] = teacher[2].weight[index, 0].item()

    local = deepspeed.utils.safe_get_local_fp32_param(model[2].weight)
    values["elements"] = summed(torch.ones_like(local).sum())
    values["private elements"] = summed(torch.ones_like(model[2].weight.ds_tensor).sum())

    engine.save_checkpoint("saved", "own", {"rank": RANK, f"only {RANK}": True})
    state = engine.load_checkpoint("saved", "own")[1]
    return values | {"state": {key: state[key] for key in state if key[:4] in ("rank", "only")}}


def zero_shared_node_local_storage():
    import_deepspeed()
    engine = zero_engine(zero_config(3, {"checkpoint": {"use_node_local_storage": True}}))
    saved = train_zero(engine, 12)
    engine.save_checkpoint("shared", "best", {"rank": RANK})
    state = engine.load_checkpoint("shared", "best")[1]
    return result(engine) | {"saved": saved["digest"], "rank": state["rank"]}


# A return to exact steps


def rebuilds_its_optimizer():
    """Each way of changing the groups is followed by a look, and by more steps."""
    model = DistributedDataParallel(mlp())
    first, *rest = model.parameters()
    optimizer = torch.optim.AdamW([{"params": [first]}, {"params": rest}], 0.003)

    def regroup():
        optimizer.param_groups = []
        optimizer.add_param_group({"params": list(model.parameters())})

    def reinitialize():
        optimizer.__init__([{"params": [first]}, {"params": rest}], 0.003)

    results = []
    for change in (regroup, reinitialize, lambda: optimizer.param_groups.pop(0), lambda: None):
        take_steps(model, optimizer, 30)
        change()
        results.append(result(model.module))
    return {key: [each[key] for each in results] for key in ("loss", "digest", "averaged")}


def goes_on_with_its_head():
    """Nothing looks at the model before a new optimizer leaves out its body."""
    model = shard(mlp()) if "IS_SHARDED" in os.environ else DistributedDataParallel(mlp())
    parameters = list(model.parameters())
    for trained in (parameters, parameters[-2:]):
        take_steps(model, torch.optim.AdamW(trained, 0.003), 30)
    return result(model)


def take_steps(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()


def second_phase():
    """An averaged training with AdamW is followed by the PHASE."""
    model = DistributedDataParallel(mlp(), find_unused_parameters="FINDS_UNUSED" in os.environ)
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    take_steps(model, optimizer, 40)
    inputs, labels = ddp_programs.batch(512)

    def closure():
        model.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        return summed(loss.detach()) / WORLD_SIZE

    match os.environ["PHASE"]:
        case "LBFGS":
            search = {"line_search_fn": "strong_wolfe", "max_iter": 5}
            torch.optim.LBFGS(model.parameters(), **search).step(closure)
        case "a sharded optimizer":
            sharded = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.003)
            take_steps(model, sharded, 10)
        case "optimizers in turns":
            for each in [torch.optim.SGD(model.parameters(), 0.01, 0.9), optimizer] * 10:
                take_steps(model, each, 1)
        case "three steps":
            take_steps(model, torch.optim.AdamW(model.parameters(), 0.003), 3)
        case "join":
            with model.join():
                take_steps(model, optimizer, 5 * RANK)
        case "a hook":
            model.register_comm_hook(None, fp16_compress_hook)
            take_steps(model, optimizer, 5)
    return result(model.module)


def leaves_one_wrapper_idle():
    body, head = DistributedDataParallel(mlp(outputs=24)), DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW([*body.parameters(), *head.parameters()], 0.003)
    take_steps(nn.Sequential(body, head), optimizer, 40)
    with head.join():
        take_steps(head, optimizer, 3)
    return result(nn.Sequential(body.module, head.module))


def assigns_trained_weights():
    """The load replaces the shards, of which only those of the first machine may be right."""
    model = shard(mlp())

    def train_again(steps):
        model.reshard()  # an evaluation leaves the gathered parameters of the root in place
        return train(model.train(), steps)

    before = train(model, 30)
    state = {name: each.clone() for name, each in model.state_dict().items()}
    train_again(15)
    if "ON_FIRST_MACHINE" in os.environ and int(os.environ["GROUP_RANK"]):
        state = {name: torch.zeros_like(each) for name, each in state.items()}
    model.load_state_dict(state, assign=True)
    return {"before": before, "loaded": result(model), "after": train_again(60)}


class Generator(nn.Sequential):
    def generate(self, inputs):
        return super().forward(inputs)


def calls_a_registered_method():
    """The model is never called, so none of its hooks run."""
    torch.manual_seed(RANK)
    model = fully_shard(Generator(*mlp()))
    register_fsdp_forward_method(model, "generate")
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    inputs, labels = ddp_programs.batch(2000, torch.Generator().manual_seed(1))
    losses = []
    for steps in (0, 20, 20):
        for _ in range(steps):
            loss_of(model.generate).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            losses.append(nn.functional.cross_entropy(model.generate(inputs), labels).item())
    return {"losses": losses, "averaged": lasgd.stats()["lasgd/averaged_steps"]}


def steps_within_the_backward_pass():
    model = shard(mlp())
    optimizers = {each: torch.optim.AdamW([each], 0.003) for each in model.parameters()}

    def step(parameter):
        optimizers[parameter].step()
        parameter.grad = None

    for parameter in optimizers:
        parameter.register_post_accumulate_grad_hook(step)
    for _ in range(70):
        loss_of(model).backward()
    return result(model)


def ddp_head_on_a_sharded_body():
    os.environ["LASGD_DDP"] = "averaging"  # so that the head averages before the body is known
    model = nn.Sequential(shard(mlp(outputs=24)), DistributedDataParallel(mlp()))
    optimizers = [torch.optim.AdamW(each.parameters(), 0.003) for each in model]
    for _ in range(40):
        loss_of(model).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return result(model)


def zero_beside_fsdp():
    teacher = shard(mlp().requires_grad_(False))
    result(teacher)
    import_deepspeed()
    engine = zero_engine(zero_config(2), steps=40)
    return train_zero(engine, 40) | {
        "ranks": summed(torch.ones(()), group=engine.data_parallel_group)
    }


def returns_to_exact_steps():
    kind = getattr(torch.optim, os.environ["OPTIMIZER"])
    training = Training(mlp(), 300, kind, 0.02)
    training.schedule = torch.optim.lr_scheduler.ConstantLR(training.optimizer, 1.0)
    before = training.run()["loss"]
    with training.model.join():
        for _ in range(6):
            training.step()
    states = training.optimizer.state.values()
    return training.result() | {
        "before": before,
        "steps": sorted({float(each["step"]) for each in states}),
        "state": [digest(value) for each in states for value in each.values()],
    }


# Decisions on the gradient's norm


def skips_by_norm():
    """From step 50 on, skips a step whose norm is above THRESHOLD."""
    is_sharded = "IS_SHARDED" in os.environ
    model = shard(mlp()) if is_sharded else DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    norms = []
    for step in range(150):
        loss_of(model).backward()
        if "BY_HAND" in os.environ:
            norm = torch.stack([each.grad.norm() for each in model.parameters()]).norm()
        elif "IN_TWO_CALLS" in os.environ:
            norm = nn.utils.get_total_norm([each.grad for each in model.parameters()])
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
        else:
            norm = clip_grad_norm_(model.parameters(), 1.0)
        norms.append((norm.full_tensor() if is_sharded else norm).item())
        if step < 50 or norms[-1] < float(os.environ.get("THRESHOLD", math.inf)):
            optimizer.step()
        optimizer.zero_grad()
    return {"norms": norms[50:], "averaged": lasgd.stats().get("lasgd/averaged_steps", 0)}


def skips_bad_batches():
    """The last rank meets a NaN and a spike. A step that is taken all-reduces its loss."""
    is_sharded = "IS_SHARDED" in os.environ
    model = shard(mlp()) if is_sharded else DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    factors = {20: math.nan, 30: 1000.0} if dist.get_world_size() - 1 == RANK else {}
    scaler = torch.GradScaler("cpu", enabled="HAS_SCALER" in os.environ)
    skipped = []
    for step in range(40):
        optimizer.zero_grad()
        loss = loss_of(model) * factors.get(step, 1.0)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        if "IN_TWO_CALLS" in os.environ:  # as Accelerate does, and after another norm
            gradients = [each.grad for each in model.parameters()]
            nn.utils.get_total_norm(gradients[:1])
            norm = nn.utils.get_total_norm(gradients)
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
        else:
            norm = clip_grad_norm_(model.parameters(), 1.0)
        if step > 5 and not (norm.full_tensor() if is_sharded else norm) < 20:
            skipped.append(step)
        else:
            scaler.step(optimizer)
            dist.all_reduce(loss.detach())
        scaler.update()
    return {"skipped": skipped, "averaged": lasgd.stats().get("lasgd/averaged_steps", 0)}


def logs_its_norm():
    """The norm is read after the step. With LEAVES_OUT it is before, and one rank once has none."""
    model = DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    scaler = torch.GradScaler("cpu", enabled="HAS_SCALER" in os.environ)
    for step in range(30):
        optimizer.zero_grad()
        scaler.scale(loss_of(model)).backward()
        scaler.unscale_(optimizer)
        if "LEAVES_OUT" not in os.environ:
            norm = clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            norm.item()
        elif (RANK, step) != (1, 20):
            clip_grad_norm_(model.parameters(), 1.0).item()
            optimizer.step()
        dist.barrier()
    return {"averaged": lasgd.stats().get("lasgd/averaged_steps", 0)}


def mismatched_collectives():
    lockstep.CONFIRM_S = lockstep.GRACE_S = 1.0
    other_group = dist.new_group()
    kind = os.environ["KIND"]

    def after_step(step):
        if step == 10:  # Gloo counts such messages, of which the ranks have other numbers
            dist.monitored_barrier()
            dist.send(torch.ones(1), 1) if RANK == 0 else dist.recv(torch.ones(1), 0)
        if kind == "skipped" and (RANK, step) != (0, 20):
            dist.all_reduce(torch.ones(1))
        if step != 20:
            return
        if kind == "alone" and RANK == 1:
            dist.all_reduce(torch.ones(1), group=other_group)
        if kind == "other name":
            dist.all_reduce(torch.ones(1)) if RANK else dist.barrier()
        if kind == "other group":
            dist.all_reduce(torch.ones(1), group=other_group if RANK else None)
        if kind == "none":
            time.sleep(3 * RANK)

    return Training(steps=40).run(after_step)


if __name__ == "__main__":
    ddp_programs.main(globals()[sys.argv[1]])
