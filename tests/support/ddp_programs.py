"""Small programs for DistributedDataParallel: `ddp_programs.py NAME` runs the function NAME.

With LINK_BYTES_PER_S, lasgd believes that it has measured this link, and that exact passes wait for
it. The kernel limits the rounds to it, whereas exact steps keep the speed of loopback. The choice
sees simulated iterations, so only its estimate at the first pass depends on the machine's load.
Each rank prints a line of JSON. DEVICE is where `batch` and `mlp` put their tensors.
"""

import copy
import ctypes
import gc
import json
import math
import os
import signal
import sys
import threading
import time
import weakref
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune

import lasgd
from lasgd.ddp.choice.iteration_timer import IterationTimer
from lasgd.ddp.ranks import lockstep
from lasgd.ddp.ranks.handshake import AllReduceCost, Handshake
from lasgd.ddp.ranks.reports import IterationTimes
from lasgd.ddp.wrappers.data_parallel import TorchDDP
from lasgd.ddp.wrappers.this_process import PROCESS
from lasgd.network.rendezvous.broadcast import digest
from observed_steps import observe_steps

RANK = int(os.environ["RANK"])
STEP_S = float(os.environ.get("STEP_S", 0.01))
AVERAGING_S = float(os.environ.get("AVERAGING_S", 0))  # what it adds to a simulated step
CENTERS = torch.randn(60, 24, generator=torch.Generator().manual_seed(7))
DEVICE = os.environ.get("DEVICE", "cpu")
OWN = torch.Generator().manual_seed(100 + RANK)


def batch(size=48, generator=OWN):
    clusters = torch.randint(len(CENTERS), (size,), generator=generator)
    inputs = CENTERS[clusters] + 1.2 * torch.randn(size, 24, generator=generator)
    return inputs.to(DEVICE), (clusters % 6).to(DEVICE)


def mlp(outputs=6, width=96):
    layers = [nn.Linear(24, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    model = nn.Sequential(*layers, nn.Linear(width, outputs))
    return model if DEVICE == "cpu" else model.to(DEVICE)  # a model on the meta device stays there


class Training:
    def __init__(
        self,
        module=None,
        steps=200,
        optimizer=torch.optim.AdamW,
        lr=0.01,
        wrap=DistributedDataParallel,
        **options,
    ):
        self.model = wrap(module or mlp(), **options)
        self.optimizer = optimizer(self.model.parameters(), lr=lr)
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, steps)
        self.steps = range(steps)

    def loss(self):
        time.sleep(STEP_S)
        x, y = batch()
        return cross_entropy(self.model(x), y)

    def step(self, loss=None):
        self.optimizer.zero_grad()
        (self.loss() if loss is None else loss).backward()
        self.optimizer.step()
        self.schedule.step()

    def run(self, after_step=lambda step: None):
        for step in self.steps:
            self.step()
            if after_step(step):
                break
        return self.result()

    @torch.no_grad()
    def result(self):
        x, y = batch(4000, torch.Generator().manual_seed(1))
        weights = nn.utils.parameters_to_vector(self.model.parameters())
        loss = cross_entropy(self.model.module.eval()(x), y).item()
        return {"loss": loss, "digest": digest(weights), "random": torch.rand(()).item()}


# Programs that can be averaged


def plain():
    return Training().run()


def short():
    return Training(steps=100).run()


def sgd_with_batch_norm():
    torch.manual_seed(RANK)  # DDP begins with the weights of rank 0
    module = mlp().insert(1, nn.BatchNorm1d(96))
    return Training(module, 1200, lambda p, lr: torch.optim.SGD(p, lr, 0.9), lr=0.3).run()


def accumulation_clipping_and_moving_average():
    training = Training(gradient_as_bucket_view=True)
    model = training.model
    for step in training.steps:
        with model.no_sync():
            training.loss().backward()
        training.loss().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        training.optimizer.step()
        training.optimizer.zero_grad()
        training.schedule.step()
        if step == 100:
            average = torch.optim.swa_utils.AveragedModel(model)
        if step >= 100:
            average.update_parameters(model)
    model.load_state_dict(average.module.state_dict())
    return training.result()


def compiled():
    training = Training()
    training.model = torch.compile(training.model, backend="aot_eager")
    return training.run()


def static_graph():
    return Training(static_graph=True).run()


class Heads(nn.ModuleList):
    def forward(self, x):
        return self[1 + (RANK if self.training else 1)](self[0](x))


def own_heads(steps=200):
    module = Heads([mlp()[:-1], nn.Linear(96, 6), nn.Linear(96, 6)])
    return Training(module, steps, find_unused_parameters=True)


def unused_parameters():
    return own_heads().run()


def slow_rank():
    global STEP_S
    STEP_S *= 1 + 2 * RANK
    return Training().run() | {"stats": lasgd.stats()}


def one_rank_overflows():
    training = Training()
    scaler = torch.GradScaler("cpu")
    batches = 0
    while training.schedule.last_epoch < 200:
        training.optimizer.zero_grad()
        factor = 1e38 if RANK == 1 and batches % 40 == 0 else 1
        scaler.scale(training.loss() * factor).backward()
        scale = scaler.get_scale()
        scaler.step(training.optimizer)
        scaler.update()
        if scaler.get_scale() == scale:
            training.schedule.step()
        dist.barrier()
        batches += 1
    return training.result()


def second_training():
    first = Training(steps=30)
    first.run()
    earlier = lasgd.stats()
    return Training(first.model.module).run() | {"stats": [earlier, lasgd.stats()]}


def second_optimizer(training=None):
    if training is None:
        training = Training(steps=30)
        training.run()
    training.optimizer = torch.optim.AdamW(training.model.parameters(), 0.01)
    training.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(training.optimizer, 200)
    training.steps = range(200)
    result = training.run()
    assert all(state["step"] == 200 for state in training.optimizer.state.values())
    return result


def chained_wrappers():
    training = Training(mlp(24))
    head = DistributedDataParallel(nn.Linear(24, 6))
    training.optimizer.param_groups[0]["params"] += head.parameters()
    for _ in training.steps:
        time.sleep(STEP_S)
        x, y = batch()
        training.step(cross_entropy(head(training.model(x)), y))
    training.model.module.append(head.module)
    return training.result()


def gan():
    def adam(parameters, lr):
        return torch.optim.Adam(parameters, lr, betas=(0.5, 0.999))

    generator = Training(mlp(24), optimizer=adam, lr=0.0005)
    critic = Training(mlp(1), optimizer=adam, lr=0.002)
    for _ in generator.steps:
        time.sleep(STEP_S)
        fake = generator.model(batch()[0])
        scores = critic.model(torch.cat([1 + batch()[0] / 5, fake.detach()]))
        critic.step(softplus(-scores[:48]).mean() + softplus(scores[48:]).mean())
        generator.step(softplus(-critic.model(fake)).mean())
    return {"error": abs(fake.mean().item() - 1)}


class Clipping(torch.optim.AdamW):
    def step(self, closure=None):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.1)
        return super().step(closure)


def optimizer_subclass():
    return Training(optimizer=Clipping).run()


def unknown_optimizer():
    return Training(optimizer=torch.optim.Adamax).run()


def clipped_sgd_with_a_clamp():
    training = Training(optimizer=torch.optim.SGD, lr=1.0)
    for _ in training.steps:
        training.optimizer.zero_grad()
        training.loss().backward()
        nn.utils.clip_grad_norm_(training.model.parameters(), 0.1)
        training.optimizer.step()
        training.schedule.step()
        training.model.module[-1].bias.data.clamp_(-0.001, 0.001)
    return training.result()


def skipped_update():
    """Under DDP, the NaN reaches all ranks, and all skip the step and the schedule."""
    training = Training()
    for step in training.steps:
        training.optimizer.zero_grad()
        (training.loss() * (math.nan if (RANK, step) == (1, 40) else 1)).backward()
        if nn.utils.clip_grad_norm_(training.model.parameters(), 5.0).isfinite():
            training.optimizer.step()
            training.schedule.step()
    return training.result()


def own_learning_rate():
    training = Training()
    group = training.optimizer.param_groups[0]
    rates = []
    observe_steps(training.optimizer, lambda: rates.append(group["lr"]))
    result = training.run(lambda step: (RANK, step) == (1, 30) and group.update(lr=0.001))
    training.schedule = torch.optim.lr_scheduler.ConstantLR(training.optimizer, 1.0)
    group["lr"] = 0.5
    with training.model.join():  # in which the ranks no longer exchange their rates
        training.step()
    assert rates.pop() == 0.5
    return result | {"rates": rates[40:]}


def head_first():
    training = Training(steps=30)
    training.optimizer.param_groups[0]["params"][:-2] = []
    training.run()
    stats = lasgd.stats()
    return second_optimizer(training) | {"stats": stats}


def parameter_outside_the_wrapper():
    training = Training()
    own = torch.zeros((), requires_grad=True)
    own_optimizer = {"params": [own], "betas": (0.9, 0.999), "weight_decay": 0.0}
    training.optimizer.add_param_group(own_optimizer)
    training.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(training.optimizer, 200)
    for _ in training.steps:
        training.step(training.loss() + (1 - 2 * RANK) * own)
    return training.result() | {"own": own.item()}


def container():
    class Container(DistributedDataParallel):
        def __init__(self, module):
            super(DistributedDataParallel, self).__init__()
            self.inner = DistributedDataParallel(module)
            self.module = module

        def forward(self, x):
            return self.inner(x)

    training = Training(wrap=Container)
    return training.run()


def renamed_and_frozen():
    module = mlp()
    module.register_buffer("cache", torch.zeros(3))
    module.register_buffer("constant", torch.zeros(3))
    prune.identity(module[2], "weight")
    training = Training(module, find_unused_parameters=True)
    module[0].requires_grad_(False)

    def change(step):
        if step == 10:
            module.requires_grad_(True)
            module.cache = None
            prune.remove(module[2], "weight")

    return training.run(change)


def wrapper_freed_on_one_rank():
    training = Training()
    others = [DistributedDataParallel(mlp())]
    del others[:RANK]
    gc.collect()
    return training.run()


def small_data_set():
    """Each rank keeps its ten batches, as if the program did not call `set_epoch`."""
    training = Training()
    batches = [batch() for _ in range(10)]
    for step in training.steps:
        time.sleep(STEP_S)
        x, y = batches[step % 10]
        training.step(cross_entropy(training.model(x), y))
    return training.result()


def buffers():
    """All ranks write the same values to the queue, and their own values to the sum."""
    module = mlp()
    module.register_buffer("queue", torch.zeros(100))
    training = Training(module, steps=100)

    def write(step):
        module.queue[step] = step
        assert module.queue.tolist() == [*range(step + 1), *[0] * (99 - step)]

    training.run(write)
    assert lasgd.stats()["lasgd/is_averaging"]

    module.register_buffer("total", torch.zeros(()))
    module.register_forward_hook(
        lambda module, *_: totals.append(module.total.add_(1 + RANK).item())
    )
    totals = []
    Training(module, steps=60).run()
    return {"total": totals[59]}


def watched():
    assert lasgd.stats() == {}
    module = mlp().insert(1, nn.BatchNorm1d(96))
    training = Training(module, steps=150)
    training.schedule = torch.optim.lr_scheduler.ConstantLR(training.optimizer, 1.0)
    keys = set()
    means = []

    def after_step(step):
        keys.add(tuple(lasgd.stats()))
        if step > 140:  # in every step, so that the model stays this rank's replica
            means.append((lasgd.mean_model(training.model), module[0].bias[0].item()))

    result = training.run(after_step)
    assert len(keys) == 1
    mean, bias = means[-1]
    assert type(mean) is nn.Sequential
    return result | {
        "stats": lasgd.stats(),
        "bias": bias,
        "mean_bias": mean[0].bias[0].item(),
        "mean": [digest(tensor) for tensor in mean.state_dict().values()],
    }


def link_becomes_slow():
    def change_link(step):
        if step == 49:
            os.environ["LINK_BYTES_PER_S"] = "4e5"

    return Training().run(change_link) | {"stats": lasgd.stats()}


def pause_with_the_interpreter_lock():
    lockstep.SILENT_S = 2.0

    def pause(step):
        if (RANK, step) == (0, 100):
            ctypes.PyDLL(None).sleep(4)

    return Training().run(pause)


def frozen_base():
    module = mlp(width=2000)
    module[:-1].requires_grad_(False)
    Training(module, steps=12).run()
    return {"bytes": coordinator().run.cluster._group.bytes_sent}


def deleted():
    training = Training(steps=30)
    training.run()
    weight = weakref.ref(training.model.module[0].weight)
    del training
    gc.collect()
    torch.cuda.empty_cache()
    return {"is_freed": weight() is None, "threads": [each.name for each in threading.enumerate()]}


def long_evaluation():
    """Rank 0 pauses for longer than PyTorch's default timeout, but not the program's."""
    dist.distributed_c10d.default_pg_timeout = timedelta(seconds=2)
    return Training(steps=20).run(lambda step: time.sleep(4 * ((RANK, step) == (0, 10))))


def like_trainer():
    """Transformers' Trainer looks for unused parameters, and its models have buffers."""
    module = mlp()
    module.register_buffer("frequencies", torch.ones(8), persistent=False)
    training = Training(module, steps=20, find_unused_parameters=True)
    training.model = torch.compile(training.model, backend="aot_eager")
    training.run()
    return {"groups": dist.get_pg_count()}


def on_simulated_cuda():
    import simulated_device

    device = simulated_device.install("cuda")
    # Gloo cannot send tensors of this device, which DDP would do once to order its buckets.
    dist.Reducer._rebuild_buckets = lambda reducer: False
    dist.Logger.set_runtime_stats_and_log = lambda logger: None  # it needs real CUDA events
    batches = [[tensor.to(device) for tensor in batch()] for _ in range(80)]
    initial_bytes = simulated_device.usage.used_bytes
    training = Training(mlp().to(device), mode="averaging")
    for step, (x, y) in enumerate(batches):
        if step == 10:
            simulated_device.costs_by_line.clear()
        time.sleep(STEP_S)
        training.step(cross_entropy(training.model(x), y))
    synchronizations = [
        (site, count)
        for (thread, counter, site), count in simulated_device.costs_by_line.copy().items()
        if counter == "synchronizations" and not thread.startswith("lasgd")
    ]
    del training
    gc.collect()
    torch.cuda.empty_cache()
    return {
        "synchronizations": synchronizations,
        "hazards": list(simulated_device.hazards),
        "kept_bytes": simulated_device.usage.used_bytes - initial_bytes,
    }


# Programs that need exact DDP


def sharded_optimizer():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def sharded(parameters, lr):
        return ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=lr)

    return Training(steps=40, optimizer=sharded).run()


def communicating_optimizer():
    group = dist.new_group()

    class Communicating(torch.optim.AdamW):
        def step(self, closure=None):
            dist.all_reduce(torch.zeros(1), group=group)
            return super().step(closure)

    torch.optim.AdamW([torch.zeros(1)])  # which makes `super().step` run the hooks too
    return Training(steps=40, optimizer=Communicating).run()


def optimizer_that_communicates_later():
    group = dist.new_group()

    class Periodic(torch.optim.AdamW):
        steps = 0

        def step(self, closure=None):
            self.steps += 1
            if self.steps % 20 == 0:
                dist.all_reduce(torch.zeros(1), group=group)
            return super().step(closure)

    return Training(steps=50, optimizer=Periodic).run()


def own_hook():
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    training = Training(steps=40)
    training.model.register_comm_hook(None, fp16_compress_hook)
    return training.run()


def uneven_inputs():
    training = Training(steps=40)
    with training.model.join():
        for _ in range(20 + 20 * RANK):
            training.step()
    return training.result()


def unlike_data(training=None):
    # It is long enough to converge with any seed.
    training = training or Training(mlp(width=128), steps=2000)

    def closure():
        time.sleep(STEP_S * (training.schedule.last_epoch < 100))
        x, y = batch(96)
        is_own = y % 2 == int(os.environ["GROUP_RANK"])
        training.optimizer.zero_grad()
        cross_entropy(training.model(x[is_own]), y[is_own]).backward()

    for _ in training.steps:
        training.optimizer.step(closure)  # as in Lightning, so switches happen within a step
        training.schedule.step()
    assert training.optimizer.param_groups[0]["betas"] == (0.9, 0.999)
    return training.result()


class Estimating(torch.optim.Optimizer):
    """Like Prodigy, it derives its step size from its state, and keeps it in its groups."""

    lasgd_family = "unchanged"

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "scale": 1.0})

    @torch.no_grad()
    def step(self):
        [group] = self.param_groups
        for parameter in group["params"]:
            total = self.state[parameter].setdefault("total", torch.zeros_like(parameter))
            total += parameter.grad
            group["scale"] += 1e-3 * float(total.abs().mean())
            parameter -= group["lr"] * total / group["scale"]


def skipped_step_with_state_in_groups():
    return skipped_step(Training(steps=60, optimizer=Estimating))


def skipped_step(training=None):
    training = training or own_heads(60)
    for step in training.steps:
        training.optimizer.zero_grad()
        training.loss().backward()
        # Like a decision by the gradient, it differs between the ranks only while they average.
        if RANK == 0 or step < 30 or not lasgd.stats()["lasgd/is_averaging"]:
            training.optimizer.step()
        stats = lasgd.stats()
        if stats["lasgd/steps"] - stats["lasgd/averaged_steps"] > 6:  # before averaging resumes
            break
    return training.result()


def manual_updates():
    training = Training(steps=300)
    for _ in training.steps:
        training.model.zero_grad()
        training.loss().backward()
        for parameter in training.model.parameters():
            parameter.data -= 0.1 * parameter.grad
    return training.result()


def body_updated_by_hand():
    training = Training(steps=80)
    training.optimizer.param_groups[0]["params"][:-2] = []
    for _ in training.steps:
        training.model.zero_grad()
        training.step()
        training.model.module[0].weight.data -= 0.1 * training.model.module[0].weight.grad
    return training.result()


def master_copy_of_one_layer():
    training = Training(steps=40)
    parameters = training.optimizer.param_groups[0]["params"]
    weight = parameters[0]
    parameters[0] = master = weight.detach().clone().requires_grad_()
    for _ in training.steps:
        training.model.zero_grad()
        training.loss().backward()
        master.grad = weight.grad
        training.optimizer.step()
        weight.data.copy_(master)
    return training.result()


def foreign_optimizer():
    training = Training(steps=3)
    del training.optimizer, training.schedule
    gc.collect()
    for _ in training.steps:
        training.loss().backward()
    return training.result()


def unlike_data_with_an_unused_head():
    module = mlp(width=128)
    module[-1].unused = nn.Linear(1, 1)
    return unlike_data(Training(module, steps=100, find_unused_parameters=True))


def unlike_data_at_first():
    training = Training(mlp(width=128), steps=300)
    for step in training.steps:
        time.sleep(STEP_S)
        x, y = batch(96)
        is_own = y % 2 == RANK if step < 100 else slice(48)
        training.step(cross_entropy(training.model(x[is_own]), y[is_own]))
    return training.result()


def exact_beside_another_wrapper():
    training = Training(steps=60, mode="exact")
    return training.run(lambda step: step == 10 and not DistributedDataParallel(mlp()))


def resumed_from_own_replica():
    training = Training(steps=40)
    state = copy.deepcopy(training.model.state_dict())
    state["module.0.bias"] += 0.01 * RANK
    training.model.load_state_dict(state)
    return training.run()


# Programs that must end with an error


def on_rank_1(action):
    training = Training(steps=10_000)
    training.run(lambda step: (RANK, step) == (1, 30) and action(training))


def resumed_on_rank_0_alone():
    training = Training()
    if RANK == 0:
        earlier = Training(wrap=lambda module: module, steps=20)
        for _ in earlier.steps:
            earlier.step()
        training.optimizer.load_state_dict(earlier.optimizer.state_dict())
    training.run()


def stops_early():
    on_rank_1(lambda training: True)


def stops_early_at_barrier():
    stops_early()
    dist.barrier()


def stops_early_and_trains_again():
    stops_early()
    plain()


def other_checkpoint():
    module = mlp()
    earlier = torch.optim.AdamW(module.parameters())
    module(batch()[0]).sum().backward()
    for _ in range(50 * (RANK == 0)):
        earlier.step()
    state = earlier.state_dict()
    del earlier
    training = Training(module)
    training.optimizer.load_state_dict(state)
    training.run(lambda step: print(f"step {step} done"))


def interrupted():
    on_rank_1(lambda training: signal.raise_signal(signal.SIGINT))


def killed():
    on_rank_1(lambda training: os.kill(os.getpid(), signal.SIGKILL))


def frozen():
    on_rank_1(lambda training: os.kill(os.getpid(), signal.SIGSTOP))


def frozen_in_collective():
    lockstep.GRACE_S = 1.0
    Training(steps=30).run()
    if RANK == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    dist.barrier()


def other_model():
    Training(mlp(6 + RANK))


def other_family():
    training = Training()
    training.optimizer.lasgd_family = ("adamw", "lion")[RANK]
    training.run()


def unfit_family():
    training = Training(optimizer=torch.optim.SGD)
    if RANK == 1:
        training.optimizer.lasgd_family = "adam"
    training.run()


def other_version():
    sys.modules[Handshake.__module__].PROTOCOL_VERSION += RANK
    Training()


def rank_without_lasgd():
    kind = TorchDDP if RANK else DistributedDataParallel
    kind(mlp())


def exits():
    Training(steps=30).run()
    sys.exit(7)


def coordinator():
    return next(iter(PROCESS.coordinators.values()))


def link_cost():
    return AllReduceCost(1e-4, float(os.environ["LINK_BYTES_PER_S"]))


def end_simulated_iteration(timer, kind, end_iteration=IterationTimer.end_iteration):
    used = coordinator().run.models.in_use
    sizes = [each.gradient_bytes for each in used]
    wait_s = link_cost().duration_s(sum(sizes))
    simulated = {
        "exact": IterationTimes(STEP_S + wait_s, wait_s, "exact"),
        "compressed": IterationTimes(STEP_S + wait_s / 7, wait_s / 7, "compressed"),
        "averaged": IterationTimes(STEP_S + AVERAGING_S, 0.0, "averaged"),
    }
    return [simulated.get(times.kind, times) for times in end_iteration(timer, kind)]


def main(program):
    if os.environ.get("LINK_BYTES_PER_S", "real") != "real":
        Handshake.wait_cost = lambda handshake: link_cost()
        IterationTimer.end_iteration = end_simulated_iteration
    backend = "gloo" if DEVICE == "cpu" else "nccl"
    dist.init_process_group(
        backend, os.environ["INIT_METHOD"], rank=RANK, world_size=int(os.environ["WORLD_SIZE"])
    )
    torch.manual_seed(0)
    print(f"RESULT {json.dumps(program())}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(globals()[sys.argv[1]])
