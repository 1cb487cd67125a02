"""Trains with an optimizer of its own, which lasgd cannot average: own_optimizer.py SETTINGS.

SETTINGS is a JSON object. Sleeps pad each step to `step_s`. They are spread over the forward and
the backward pass as 1 to 2 if `is_spread`, and otherwise all precede the backward pass.
"""

import json
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


class SignDescent(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            weight.sub_(weight.grad.sign(), alpha=self.defaults["lr"])


def pad_backward(module, inputs, output):
    output.register_hook(lambda _: time.sleep(backward_s / len(layers)))


settings = json.loads(sys.argv[1])
width = settings["width"]
backward_s = 2 / 3 * settings["step_s"] * settings["is_spread"]
dist.init_process_group("gloo")
torch.manual_seed(0)
layers = [nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(settings["layers"])]
model = nn.Sequential(*layers)
for layer in layers:
    layer.register_forward_hook(pad_backward)
if settings["is_sharded"]:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*layers, model):
        fully_shard(module, mesh=mesh)
else:
    model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=settings["bucket_mb"])
optimizer = SignDescent(model.parameters(), {"lr": 1e-4})

torch.manual_seed(1 + dist.get_rank())
for _ in range(settings["steps"]):
    inputs = torch.randn(8, width)
    loss = (model(inputs) - inputs).square().mean()
    time.sleep(settings["step_s"] - backward_s)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
dist.barrier()
