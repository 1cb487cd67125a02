"""Trains, evaluates and saves a stack of linear layers, and prints when each phase has ended.

phases.py ddp|fsdp|zero|attach WIDTH LAYERS STEP_SECONDS

Each step computes one sample, and then sleeps for STEP_SECONDS, as if it waited for a GPU.
"""

import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

FIRST_STEPS = 4
SETTLING_STEPS = 4
TIMED_STEPS = 12
BLOCKS = 10

interface = sys.argv[1]
width, layers = map(int, sys.argv[2:4])
step_s = float(sys.argv[4])
marks = {}


class Block(nn.Sequential):
    def forward(self, inputs):
        for layer in self:
            inputs = inputs + layer(inputs) / layers
        return inputs


torch.manual_seed(0)
model = blocks = nn.Sequential()
for _ in range(BLOCKS):
    blocks.append(Block(*(nn.Linear(width, width) for _ in range(layers // BLOCKS))))


def create_optimizer():
    # PyTorch takes minutes to plan a fused step of 5,000 DTensors, but not one of 500.
    groups = [{"params": block.parameters()} for block in blocks]
    return torch.optim.AdamW(groups, 1e-4, fused=True)


# Under `lasgd run --elastic`, RANK is 0 on every machine.
torch.manual_seed(1 + int(os.environ.get("LASGD_RANK", os.environ["RANK"])))
averaging = None

if interface == "zero":
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # which would be compiled
    deepspeed.init_distributed("gloo")
    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
    config["zero_optimization"]["reduce_bucket_size"] = 10**7
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    model, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
else:
    if interface != "attach":
        dist.init_process_group("gloo")
    if interface == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif interface == "fsdp":
        import torch.distributed.checkpoint as dcp
        from torch.distributed.fsdp import fully_shard

        for module in (*model, model):
            fully_shard(module)
    optimizer = create_optimizer()
    if interface == "attach" and os.environ["HAS_LAUNCHER"]:
        import lasgd

        averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1)


def train(steps):
    model.train()
    for _ in range(steps):
        inputs = torch.randn(1, width)
        loss = (model(inputs) + inputs).square().mean()
        time.sleep(step_s)
        if interface == "zero":
            model.backward(loss)
            model.step()
        else:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()


@torch.no_grad()
def evaluate():
    model.eval()
    model(torch.randn(1, width))


def save():
    if interface == "zero":
        model.save_checkpoint(os.environ["SHARED"])
    elif interface == "fsdp":
        dcp.save(model.state_dict(), checkpoint_id=os.environ["SHARED"])
    elif os.environ["RANK"] == "0":
        torch.save(model.state_dict(), "model.pt")


def duration_s(function, *arguments):
    begin_s = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - begin_s


marks["started_at"] = time.time()
marks["switch"] = duration_s(train, FIRST_STEPS)
train(SETTLING_STEPS)
marks["step"] = duration_s(train, TIMED_STEPS) / TIMED_STEPS
marks["pause"] = duration_s(evaluate)
train(SETTLING_STEPS)
marks["save"] = duration_s(save)
train(SETTLING_STEPS)
marks["ended_at"] = time.time()
print(f"\nPHASES {json.dumps(marks)}", flush=True)
if averaging is not None:
    averaging.finish()
elif dist.is_initialized():
    dist.destroy_process_group()
