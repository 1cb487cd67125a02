"""A DDP program whose kind is chosen by environment variables. It prints one line of JSON.

MODEL        mlp, batch_norm, conv, transformer, sparse or gan
STEPS        the number of optimizer steps
STEP_MS      a sleep in each step, of which JITTER is the share that takes five times as long
COLD_STEPS   the first steps, which take 1.5 s longer
FORWARDS     the forward passes per backward pass; ACCUMULATE, the backward passes per step
SAMPLES      the size of a data set of which each rank keeps its half
LINKS        pairs of a step and a rate, such as 0:1gbit,100:100mbit, for this host's uplink
LOG_STATS    calls `lasgd.stats()` in every step
"""

import contextlib
import hashlib
import json
import os
import subprocess
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy


def setting(name, default=0):
    return type(default)(os.environ.get(name, default))


def mlp():
    layers = [nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(256, 10))


def conv():
    layers = [nn.Linear(32, 256), nn.Unflatten(1, (1, 16, 16)), nn.Conv2d(1, 48, 1)]
    for _ in range(10):
        layers += [nn.Conv2d(48, 48, 3, padding=1), nn.GroupNorm(4, 48), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(48, 10))


def transformer():
    blocks = [nn.TransformerEncoderLayer(64, 4, 256, 0.0, batch_first=True) for _ in range(2)]
    tokens = [nn.Linear(32, 1024), nn.Unflatten(1, (16, 64))]
    return nn.Sequential(*tokens, *blocks, nn.Flatten(), nn.Linear(1024, 10))


class Sparse(nn.EmbeddingBag):
    def __init__(self):
        super().__init__(500_000, 10, sparse=True)

    def forward(self, x):
        return super().forward((x[:, :4].abs() * 100_000).long() % self.num_embeddings)


MODELS = {
    "mlp": mlp,
    "gan": mlp,
    "batch_norm": lambda: mlp().insert(1, nn.BatchNorm1d(256)),
    "conv": conv,
    "transformer": transformer,
    "sparse": Sparse,
}
KIND = setting("MODEL", "mlp")
LINKS = dict(pair.split(":") for pair in setting("LINKS", "").split(",") if pair)
BATCH = 16 if KIND == "conv" else 64


def change_link(step):
    if rate := LINKS.get(str(step)):
        device = os.environ["GLOO_SOCKET_IFNAME"]
        command = f"tc qdisc replace dev {device} root handle 1: tbf rate {rate} burst 32kb"
        subprocess.run([*command.split(), "latency", "200ms"], check=True)


change_link(0)
dist.init_process_group("gloo")
fixed = torch.Generator().manual_seed(0)
own = torch.Generator().manual_seed(1 + 100 * setting("SEED") + dist.get_rank())
centers = torch.randn(200, 32, generator=fixed)


def draw(count):
    cluster = torch.randint(200, (count,), generator=own)
    return centers[cluster] + torch.randn(count, 32, generator=own), cluster % 10


shard = draw(setting("SAMPLES") // 2)


def next_batch(step):
    if not setting("SAMPLES"):
        return draw(BATCH)
    begin = step * BATCH % len(shard[0])
    return [each[begin : begin + BATCH] for each in shard]


def wrap(module):
    # Small buckets let the backward pass of a small model overlap with its all-reduce.
    return nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.05 if KIND == "conv" else 25)


torch.manual_seed(setting("SEED"))
model = wrap(MODELS[KIND]())
if KIND in ("sparse", "batch_norm"):
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9 * (KIND != "sparse"))
else:
    optimizer = torch.optim.AdamW(model.parameters(), 0.002)
if KIND == "gan":
    generator = wrap(nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 32)))
    generator_optimizer = torch.optim.Adam(generator.parameters(), 2e-4, (0.5, 0.999))
    optimizer = torch.optim.Adam(model.parameters(), 2e-4, (0.5, 0.999))


def train_gan(real):
    for_critic, for_generator = torch.randn(2, BATCH, 32, generator=own)
    with torch.no_grad():
        samples = torch.cat([real, generator(for_critic)])
    optimizer.zero_grad()
    cross_entropy(model(samples), torch.arange(2 * BATCH) // BATCH).backward()
    optimizer.step()
    generator_optimizer.zero_grad()
    cross_entropy(model.module(generator(for_generator)), torch.zeros(BATCH).long()).backward()
    generator_optimizer.step()


def train(step):
    optimizer.zero_grad()
    for remaining in reversed(range(setting("ACCUMULATE", 1))):
        with model.no_sync() if remaining else contextlib.nullcontext():
            batches = [next_batch(step) for _ in range(setting("FORWARDS", 1))]
            sum(cross_entropy(model(x), y) for x, y in batches).backward()
    optimizer.step()


stats = sys.modules["lasgd"].stats if "lasgd" in sys.modules else dict
changes = {}  # the step and the second at which each state began
cost_s = 0.0
dist.barrier()
begin_s = time.perf_counter()
for step in range(setting("STEPS", 150)):
    if step:
        change_link(step)
    is_slow = torch.rand((), generator=own) < setting("JITTER", 0.0)
    time.sleep(setting("STEP_MS") / 1000 * (5 if is_slow else 1))
    time.sleep(1.5 * (step < setting("COLD_STEPS")))
    if KIND == "gan":
        train_gan(next_batch(step)[0])
    else:
        train(step)
    if setting("LOG_STATS"):
        before_s = time.perf_counter()
        current = stats()
        cost_s += time.perf_counter() - before_s
        is_dense = current["lasgd/wire_bits"] >= 8
        state = ("sparse", "dense")[is_dense] if current["lasgd/is_averaging"] else "exact"
        if [state] != [each for each, _ in changes.values()][-1:] or str(step) in LINKS:
            changes[step] = state, time.perf_counter() - begin_s
steps = setting("STEPS", 150)
result = {
    "step_s": (time.perf_counter() - begin_s) / steps,
    "stats_s": cost_s / steps,
    "changes": changes,
    "stats": stats(),
    "digest": hashlib.sha256(
        nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    ).hexdigest(),
}
print(f"RESULT {json.dumps(result)}", flush=True)
dist.barrier()
dist.destroy_process_group()
