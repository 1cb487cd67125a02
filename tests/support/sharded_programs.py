"""Small programs for FSDP2 and DeepSpeed: `sharded_programs.py NAME` runs the function NAME.

They use the data and the simulated link of ddp_programs.py.
"""

import functools
import math
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed._composable.fsdp import fully_shard as composable_fully_shard
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import distribute_tensor
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import ddp_programs
import lasgd
from ddp_programs import RANK, STEP_S, batch, mlp
from lasgd.network.rendezvous.broadcast import digest

MACHINE = int(os.environ["GROUP_RANK"])
SEED = int(os.environ.get("SEED", 0))
STEPS = int(os.environ.get("STEPS", 150))


def shard(model, shard=fully_shard, **options):
    for layer in (model[0], model[2]):
        shard(layer, **options)
    return shard(model, **options)


def loss_of(model, dtype=torch.float32, classes=None):
    time.sleep(STEP_S)
    x, y = batch()
    if classes is not None:
        x, y = batch(96)
        x, y = x[y % 2 == classes], y[y % 2 == classes]
    return cross_entropy(model(x.to(dtype)).float(), y)


def adamw(model, steps=STEPS):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)


def train(model, steps=STEPS, backward=None, may_step=lambda step: True):
    optimizer, schedule = adamw(model, steps)
    for step in range(steps):
        (backward or (lambda: loss_of(model).backward()))()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        if may_step(step):
            optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return result(model)


@torch.no_grad()
def result(model, dtype=torch.float32):
    x, y = batch(2000, torch.Generator().manual_seed(1))
    model.eval()
    outputs = model(x.to(dtype)).float()
    stats = lasgd.stats()
    return {
        "loss": cross_entropy(outputs, y).item(),
        "digest": digest(outputs),
        "averaged": stats.get("lasgd/averaged_steps", 0),
        "sent": stats.get("lasgd/sent_bytes", 0),
    }


# FSDP2


def fsdp():
    return train(shard(mlp()))


def muon():
    model = shard(mlp())

    class Gathering(torch.optim.Muon):
        def step(self):
            model[0].weight.full_tensor()
            return super().step()

    matrices = [model[0].weight, model[2].weight]
    rest = [each for each in model.parameters() if each not in set(matrices)]
    optimizers = [Gathering(matrices, 0.02), torch.optim.AdamW(rest, 0.01)]
    schedules = [torch.optim.lr_scheduler.CosineAnnealingLR(each, STEPS) for each in optimizers]
    for _ in range(STEPS):
        loss_of(model).backward()
        for each in optimizers + schedules:
            each.step()
        model.zero_grad()
    return result(model)


def changed_line():
    return train(shard(mlp(), lasgd.fully_shard))


def own_mesh_and_options():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    policies = {"offload_policy": CPUOffloadPolicy(pin_memory=False)}
    policies["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    return train(shard(mlp(), composable_fully_shard, mesh=mesh, **policies))


def meta_device_and_own_seeds():
    with torch.device("meta"):
        model = shard(mlp(), reshard_after_forward=2)
    model.to_empty(device="cpu")
    torch.manual_seed(RANK)
    for parameter in model.parameters():
        parameter.to_local().detach().uniform_(-0.1, 0.1)
    return train(model)


class Recomputed(nn.Sequential):
    def forward(self, x):
        x = checkpoint(self[:2], x, use_reentrant=False)
        return self[4](checkpoint(self[2:4], x, use_reentrant=True))

    def __getitem__(self, index):
        return nn.Sequential(*self)[index]


def accumulation_and_recomputation():
    model = shard(Recomputed(*mlp()))

    def backward():
        for is_last in (False, False, True):
            model.set_requires_gradient_sync(is_last)
            loss_of(model).backward()

    return train(model, STEPS // 2, backward)


class LowRank(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base.requires_grad_(False)
        # With one row, some ranks have an empty shard.
        self.adapter = nn.Sequential(nn.Linear(96, 1, bias=False), nn.Linear(1, 96))

    def forward(self, x):
        return self.base(x) + self.adapter(x)


def adapters():
    model = mlp()
    model[0].requires_grad_(False)
    model[2] = LowRank(model[2])
    return train(shard(model))


def summed_gradients():
    model = shard(mlp())
    for module in (model[0], model[2], model):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)
    loss_of(model).backward()
    return {"norm": nn.utils.clip_grad_norm_(model.parameters(), 1.0).full_tensor().item()}


def own_hook():
    model = shard(mlp())
    calls = []
    model.set_all_reduce_hook(calls.append)
    return train(model, 30) | {"calls": len(calls)}


def one_machine_overflows():
    model = shard(mlp())
    optimizer, _ = adamw(model)
    scaler = torch.GradScaler("cpu")
    for step in range(40):
        scaler.scale(loss_of(model) * (1e38 if (RANK, step) == (3, 20) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return result(model) | {"scale": scaler.get_scale()}


def skipping_machine():
    """Accumulates in the shards, so that averaging ends between the passes of one step."""
    model = shard(mlp())
    optimizer, _ = adamw(model)
    for step in range(100):
        for _ in range(3):
            loss_of(model).backward()
        if MACHINE == 0 or step < 10 or not lasgd.stats()["lasgd/is_averaging"]:
            optimizer.step()
        optimizer.zero_grad()
        is_exact = torch.tensor(float(step > 10 and not lasgd.stats()["lasgd/is_averaging"]))
        dist.all_reduce(is_exact)
        if is_exact:
            ddp_programs.coordinator().step.switch.wait_exact_for_good("the test says so")
        if step == 30:
            return result(model)


def skipping_rank():
    return train(shard(mlp()), may_step=lambda step: (RANK, step) != (3, 40))


def failing_column():
    """The rounds of the ranks that lead no machine fail."""

    def may_step(step):
        if (RANK % 2, step) == (1, 20):
            ddp_programs.coordinator().step.switch.averaged.averager.lifecycle.fail(
                lasgd.PeerError("planted"), ""
            )
        return True

    return train(shard(mlp()), may_step=may_step)


def killed():
    def may_step(step):
        return (RANK, step) != (3, 30) or os.kill(os.getpid(), signal.SIGKILL)

    return train(shard(mlp()), may_step=may_step)


def unlike_data():
    model = shard(mlp())
    return train(model, backward=lambda: loss_of(model, classes=MACHINE).backward())


def out_of_memory():
    def may_step(step):
        if step == 3:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return True

    return train(shard(mlp()), may_step=may_step)


def named_dimensions():
    """Shards as torchtitan does: annotated parameters, named dimensions, and summed gradients."""
    import spmd_types as spmd
    from spmd_types.checker import typecheck
    from torch.distributed.fsdp import DataParallelMeshDims

    replicate = "dp_replicate" if dist.get_world_size() > 2 else None
    names = tuple(filter(None, (replicate, "dp_shard")))
    mesh = init_device_mesh("cpu", (2,) * len(names), mesh_dim_names=names)
    axes = list(map(mesh.get_group, names))
    model = mlp()
    for parameter in model.parameters():
        spmd.assert_type(parameter, dict.fromkeys(axes, spmd.R))
    shard(model, mesh=mesh, dp_mesh_dims=DataParallelMeshDims("dp_shard", replicate))
    for module in (model[0], model[2], model):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)
    inputs = batch()[0]
    spmd.assert_type(inputs, dict.fromkeys(axes, spmd.V))
    with typecheck(), torch.no_grad():
        model(inputs)
    model.reshard()
    return train(model)


def tensor_parallel():
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )

    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    model = parallelize_module(mlp()[:3], init_device_mesh("cpu", (dist.get_world_size(),)), plan)
    optimizer, _ = adamw(model)
    model(torch.ones(2, 24)).sum().backward()
    optimizer.step()
    return {}


def part_of_the_ranks():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "shard"))
    return train(shard(mlp(), mesh=mesh["shard"]), 3)


def attached():
    model = shard(mlp())
    lasgd.attach(model, adamw(model)[0], samples=100, batch_size=1)


def prefetched():
    """Only the first machine has the right weights, and gathers them before the forward pass."""
    torch.manual_seed(MACHINE)
    model = shard(mlp())
    model.unshard()
    return train(model, 3)


def loaded_on_rank_0():
    """Loads weights that only rank 0 has, before the first forward pass and after some steps."""
    with torch.device("meta"):
        model = shard(mlp())

    def load(seed, assign=False):
        torch.manual_seed(seed)
        state = {}
        for name, shards in model.state_dict().items():
            whole = torch.randn(shards.shape) * (0.1 if RANK == 0 else 100)
            state[name] = distribute_tensor(whole, shards.device_mesh, shards.placements)
        model.load_state_dict(state, assign=assign)

    def may_step(step):
        if step == 30:
            load(seed=2)
        return True

    load(seed=1, assign=True)  # as Accelerate does
    early_copy = digest(model[0].weight.full_tensor())
    return train(model, may_step=may_step) | {"early_copy": early_copy}


def saved_by_a_process():
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    model = shard(mlp())
    train(model, 20)
    model.reshard()
    kind = AsyncCheckpointerType.PROCESS
    dcp.async_save(model.state_dict(), checkpoint_id="saved", async_checkpointer_type=kind).result()
    own = {name: each.full_tensor() for name, each in model.state_dict().items()}
    saved = {name: torch.zeros_like(each) for name, each in own.items()}
    dcp.load(saved, checkpoint_id="saved", no_dist=True)
    return {"is_own": all(torch.equal(saved[name], own[name]) for name in own)}


def fsdp_checkpoint():
    """Resumes from FOLDER if that exists. Otherwise it saves there halfway, and is then killed."""
    folder = Path(os.environ["FOLDER"].format(machine=MACHINE))
    torch.manual_seed(SEED)
    model = shard(mlp())
    optimizer, schedule = adamw(model)
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    if folder.exists():
        dcp.load(state | {"schedule": schedule}, checkpoint_id=folder)
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
    dist.barrier()
    skip_batches(schedule.last_epoch)
    for step in range(schedule.last_epoch, STEPS):
        loss_of(model).backward()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        if step + 1 == STEPS // 2 and "IS_UNINTERRUPTED" not in os.environ:
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
            dcp.save(state | {"schedule": schedule}, checkpoint_id=folder)
            moments = {name: own["exp_avg"] for name, own in state["optimizer"]["state"].items()}
            wait_killed({"model": state["model"], "moments": moments})
    return result(model)


def fsdp_resized():
    """Resumes if there is a checkpoint, trains, and saves. Returns the state before and after."""
    torch.manual_seed(RANK)
    model = shard(mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)

    def read_state():
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    def describe():
        moments = optimizer.state[model[0].weight]["exp_avg"].full_tensor()
        return {"weights": result(model)["digest"], "moments": digest(moments)}

    loaded = None
    if Path("saved").exists():
        state = read_state()
        dcp.load(state, checkpoint_id="saved")
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
        loaded = describe()
    for _ in range(STEPS):
        loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    dcp.save(read_state(), checkpoint_id="saved")
    return {"fsdp": {"loaded": loaded, "saved": describe()}}


def skip_batches(count):
    """Continues the data where the checkpoint was saved, instead of repeating it."""
    for _ in range(count):
        batch()


def wait_killed(state):
    """Writes this rank's view of `state` to a file, and dies."""
    gather = lambda each: each.full_tensor() if hasattr(each, "full_tensor") else each  # noqa: E731
    torch.save(torch.utils._pytree.tree_map(gather, state), f"state-{RANK}.pt")
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL)


# DeepSpeed


@functools.cache
def import_deepspeed():
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # which would be compiled
    deepspeed.get_accelerator().is_fp16_supported = lambda: True
    deepspeed.init_distributed("gloo")
    return deepspeed


def zero_config(stage, settings=None, **zero):
    zero |= {"stage": stage, "reduce_bucket_size": 10**5, "sub_group_size": 5000}
    zero["stage3_param_persistence_threshold"] = 100
    config = {"train_batch_size": 48 * dist.get_world_size(), "gradient_clipping": 0.5}
    return config | {"zero_optimization": zero} | (settings or {})


def zero_engine(config, model=None, steps=STEPS, **options):
    model = model or mlp()
    if "optimizer" not in config:
        weights, biases = list(model.parameters())[::2], list(model.parameters())[1::2]
        groups = [{"params": weights}, {"params": biases, "weight_decay": 0.0}]
        options["optimizer"] = torch.optim.AdamW(groups, 0.01)
    schedule = functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps)
    initialize = import_deepspeed().initialize
    return initialize(model=model, config=config, lr_scheduler=schedule, **options)[0]


def train_zero(engine, steps=STEPS, factor=lambda step: 1, classes=None):
    dtype = next(engine.parameters()).dtype
    while engine.global_steps < steps:
        engine.backward(loss_of(engine, dtype, classes) * factor(engine.global_steps))
        engine.step()
    assert engine.basic_optimizer.param_groups[0]["betas"] == (0.9, 0.999)
    counts = {"samples": engine.global_samples, "skipped": engine.skipped_steps}
    return result(engine, dtype) | counts


def zero_variants():
    """Trains one model after the other, because importing DeepSpeed takes long."""
    deepspeed = import_deepspeed()
    accumulating = {"train_batch_size": 96 * 4, "train_micro_batch_size_per_gpu": 48}
    offloading = {"offload_optimizer": {"device": "cpu"}}
    any_optimizer = {"zero_force_ds_cpu_optimizer": False}
    half = {"fp16": {"enabled": True, "initial_scale_power": 8, "hysteresis": 1}}
    configs = {
        "stage 1": zero_config(1, accumulating),
        "stage 2": zero_config(2),
        "stage 3": zero_config(3, accumulating),
        "bf16": zero_config(2, {"bf16": {"enabled": True}}),
        "fp16": zero_config(3, half),
        "offloaded stage 2": zero_config(2, any_optimizer, **offloading),
        "offloaded stage 3": zero_config(3, any_optimizer, **offloading),
    }
    results = {}
    for name, config in configs.items():
        torch.manual_seed(RANK)  # DeepSpeed begins with the weights of rank 0
        overflow = (3, 5) if name == "fp16" else None
        factor = lambda step, at=overflow: math.inf if (RANK, step) == at else 1  # noqa: E731
        results[name] = train_zero(zero_engine(config), factor=factor)

    with deepspeed.zero.Init(config_dict_or_path=zero_config(3)):
        model = mlp()
        model.apply(lambda module: None)  # which broadcasts from rank 0
    for parameter in model.parameters():  # as Transformers loads a model
        with deepspeed.zero.GatheredParameters(parameter, modifier_rank=0):
            torch.manual_seed(0)
            parameter.data.uniform_(-0.1, 0.1).mul_(1 if RANK == 0 else math.nan)
    with deepspeed.zero.GatheredParameters(model[0].weight):  # as PiSSA reads the loaded weights
        torch.manual_seed(0)
        assert model[0].weight.equal(torch.empty_like(model[0].weight).uniform_(-0.1, 0.1))
    torch.manual_seed(RANK)
    model.append(nn.Linear(6, 6))  # as PEFT adds its adapters
    engine = zero_engine(zero_config(3), model, training_data=range(4 * 48))
    rows = [int(row) for rows in engine.training_dataloader for row in rows]
    results["zero.Init"] = train_zero(engine) | {"rows": rows}

    reference = deepspeed.initialize(model=mlp(), config=zero_config(3))[0]
    with deepspeed.zero.GatheredParameters(list(reference.parameters()), modifier_rank=0):
        if RANK == 0:  # as TRL updates a reference model
            reference.module[4].bias.data[0] = 2.0
    return results | {"reference": result(reference)}


def zero_own_adam():
    """DeepSpeed compiles these optimizers."""
    import_deepspeed()
    settings = {"optimizer": {"type": "AdamW", "params": {"lr": 0.01}}}
    configs = {
        "FusedAdam": zero_config(2, settings),
        "DeepSpeedCPUAdam": zero_config(3, settings, offload_optimizer={"device": "cpu"}),
    }
    results = {}
    for name, config in configs.items():
        engine = zero_engine(config)
        assert type(engine.basic_optimizer).__name__ == name
        results[name] = train_zero(engine)
    return results


def zero2():
    import_deepspeed()
    return train_zero(zero_engine(zero_config(2)))


def zero_loaded_on_rank_0():
    """Rank 0 alone loads other weights while the machines average."""
    deepspeed = import_deepspeed()
    engine = zero_engine(zero_config(3))
    train_zero(engine, 20)
    with deepspeed.zero.GatheredParameters(list(engine.parameters()), modifier_rank=0):
        pass  # as when a model is saved, which must not send it
    trained = result(engine)
    with deepspeed.zero.GatheredParameters(list(engine.parameters()), modifier_rank=0):
        for parameter in engine.parameters() if RANK == 0 else ():
            parameter.data.uniform_(-0.1, 0.1)
    return result(engine) | {"trained": trained["digest"]}


def zero_node_local_storage():
    import_deepspeed()
    engine = zero_engine(zero_config(2, {"checkpoint": {"use_node_local_storage": True}}))
    saved = train_zero(engine, 20)
    engine.save_checkpoint(f"disk{MACHINE}", "best")
    train_zero(engine, 25)
    engine.load_checkpoint(f"disk{MACHINE}", "best")
    return result(engine) | {"saved": saved["digest"]}


def zero_unlike_data():
    import_deepspeed()
    engine = zero_engine(zero_config(3), steps=2 * STEPS)
    while not (engine.global_steps > 10 and not lasgd.stats()["lasgd/is_averaging"]):
        assert engine.global_steps < STEPS
        engine.backward(loss_of(engine, classes=MACHINE))
        engine.step()
    return train_zero(engine, engine.global_steps + 15, classes=MACHINE)


def zero_pipeline():
    deepspeed = import_deepspeed()
    model = deepspeed.PipelineModule(list(mlp()), 2, loss_fn=cross_entropy)
    config = {"train_micro_batch_size_per_gpu": 48, "zero_optimization": {"stage": 1}}
    optimizer = torch.optim.AdamW(model.parameters())
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    return {"loss": engine.train_batch(iter([batch()])).item()}


def zero_checkpoint():
    """Like `fsdp_checkpoint`, with the stage STAGE."""
    import_deepspeed()
    folder = Path(os.environ["FOLDER"].format(machine=MACHINE))
    torch.manual_seed(SEED)
    settings = {"checkpoint": {"load_universal": "IS_UNIVERSAL" in os.environ}}
    engine = zero_engine(zero_config(int(os.environ["STAGE"]), settings))
    if folder.exists():
        engine.load_checkpoint(folder, "half")
        assert engine.global_steps == STEPS // 2
        skip_batches(engine.global_steps)
    elif "IS_UNINTERRUPTED" not in os.environ:
        train_zero(engine, STEPS // 2)
        engine.save_checkpoint(str(folder), "half")
        with import_deepspeed().zero.GatheredParameters(list(engine.parameters())):
            state = {name: each.clone() for name, each in engine.module.state_dict().items()}
        wait_killed({"model": state})
    return train_zero(engine)


def zero_resized():
    """Like `fsdp_resized`, with each stage and a `client_state`."""
    deepspeed = import_deepspeed()

    def describe(engine):
        moments = deepspeed.utils.safe_get_full_optimizer_state(engine.module[0].weight, "exp_avg")
        weights = result(engine)["digest"]
        return {"weights": weights, "moments": digest(moments), "steps": engine.global_steps}

    results = {}
    for stage in (1, 2, 3):
        torch.manual_seed(RANK)
        config = zero_config(stage)
        with deepspeed.zero.Init(config_dict_or_path=config, enabled=stage == 3):
            model = mlp()
        engine = zero_engine(config, model, steps=1000)
        folder = f"saved{stage}"
        own = results[f"stage {stage}"] = {"loaded": None}
        if Path(folder).exists():
            _, state = engine.load_checkpoint(folder)
            assert not any("lasgd" in key for key in state)
            own.update(loaded=describe(engine), saver=state["rank"])
        train_zero(engine, engine.global_steps + STEPS)
        engine.save_checkpoint(folder, client_state={"rank": RANK})
        own["saved"] = describe(engine)
    return results


if __name__ == "__main__":
    ddp_programs.main(globals()[sys.argv[1]])
