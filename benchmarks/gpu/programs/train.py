"""An ordinary data-parallel program for GPUs, which times its steps. It does not import lasgd.

With --wrap none, the ranks train side by side and exchange no weights or gradients.
"""

import argparse
import collections
import math
import os
import time

import torch
import torch.distributed as dist
from outcome import checksum, print_result, read_statistics
from tasks import Images, Text
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

AUTOCAST = {"bf16": torch.bfloat16, "fp16": torch.float16}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gpt", nargs=3, type=int, help="layers, width and vocabulary")
    parser.add_argument("--length", type=int, default=1024)
    parser.add_argument("--tokens", help="a file from corpus.py")
    parser.add_argument("--lr", type=float, default=6e-4)
    parser.add_argument("--timm", help="the name of a model, in place of --gpt")
    parser.add_argument("--side", type=int, default=224)
    parser.add_argument("--wrap", choices=["ddp", "fsdp", "none"], default="ddp")
    parser.add_argument("--precision", choices=[*AUTOCAST, "pure-bf16", "fp32"], default="bf16")
    parser.add_argument("--compile", choices=["default", "reduce-overhead", "aot_eager"])
    parser.add_argument("--captures", action="store_true", help="a CUDA graph in every step")
    parser.add_argument("--batch", type=int, default=16)
    parser.add_argument("--validation-batch", type=int, default=2)
    parser.add_argument("--light", action="store_true", help="all ranks but 0 have a batch of 2")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--untimed", type=int, default=10, help="the first steps")
    parser.add_argument("--validate-every", type=int, default=0)
    parser.add_argument("--profile", type=int, default=0, help="further steps, for their kernels")
    parser.add_argument("--seed", type=int, default=0)
    return parser.parse_args()


class Training:
    def __init__(self, arguments, device):
        self.arguments = arguments
        torch.manual_seed(arguments.seed)
        self.task = (Images if arguments.timm else Text)(arguments, device)
        self.module = self.model = self.task.module
        if arguments.precision == "pure-bf16":
            self.module.bfloat16()
        if arguments.wrap == "fsdp":
            for each in [*self.module.blocks, self.module]:
                fully_shard(each)
        elif arguments.wrap == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.module, device_ids=[device])
        if arguments.compile == "aot_eager":
            self.model = torch.compile(self.model, backend="aot_eager")
        elif arguments.compile:
            self.model = torch.compile(self.model, mode=arguments.compile)
        self.optimizer = self.task.create_optimizer()
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, self.rate_factor)
        self.scaler = torch.GradScaler("cuda", enabled=arguments.precision == "fp16")
        is_light = arguments.light and dist.get_rank() > 0
        self.batch = 2 if is_light else arguments.batch
        torch.manual_seed(1000 * arguments.seed + dist.get_rank() + 1)

    def rate_factor(self, step):
        progress = min(1.0, step / self.arguments.steps)
        warm_up = min(1.0, 0.01 + progress / 0.05)
        return warm_up * (0.05 + 0.95 * (1 + math.cos(math.pi * progress)) / 2)

    def compute_loss(self, model, inputs, targets):
        dtype = AUTOCAST.get(self.arguments.precision)
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())

    def step(self):
        if self.arguments.wrap == "none":
            dist.barrier()  # or a light rank would run ahead, and take the card more often
        loss = self.compute_loss(self.model, *self.task.draw(self.batch))
        self.scaler.scale(loss).backward()
        if self.task.max_norm:
            self.scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.module.parameters(), self.task.max_norm)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.schedule.step()
        self.optimizer.zero_grad()
        if self.arguments.captures:
            capture_graph(loss.device)
        return loss.item()  # as a program does that logs it

    @torch.no_grad()
    def validate(self):
        self.module.eval()
        losses = [self.compute_loss(self.module, *each) for each in self.task.validation_batches()]
        self.module.train()
        return torch.stack(losses).float().mean().item()


def capture_graph(device):
    """Captures in the default mode, which also restricts what other threads may do meanwhile."""
    total = torch.zeros(1, device=device)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        total += 1
        time.sleep(0.02)  # about as long as the capture of a model takes
    graph.replay()


def profile_kernels(training, steps):
    """Returns the launches and milliseconds per step of the longest kernels, by stream."""
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as trace:
        for _ in range(steps):
            training.step()
    launches = collections.Counter()
    milliseconds = collections.Counter()
    for event in trace.profiler.kineto_results.events():
        if event.device_type() == torch.autograd.DeviceType.CUDA:
            stream = f"stream {event.device_resource_id()}"
            for key in (stream, f"{stream}: {event.name()[:200]}"):
                launches[key] += 1 / steps
                milliseconds[key] += event.duration_ns() / 1e6 / steps
    return {key: [launches[key], total] for key, total in milliseconds.most_common(100)}


def main():
    arguments = parse_arguments()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    dist.init_process_group("gloo" if arguments.wrap == "none" else "nccl")
    begin_s = time.perf_counter()
    training = Training(arguments, device)

    losses = [training.step() for _ in range(arguments.untimed)]
    result = {"until_timed_s": time.perf_counter() - begin_s}
    clocks = {"step_s": time.perf_counter, "process_s": time.process_time}
    begins_s = {name: clock() for name, clock in clocks.items()}
    validations = []
    for step in range(arguments.untimed, arguments.steps):
        losses.append(training.step())
        if arguments.validate_every and step % arguments.validate_every == 0:
            validations.append(training.validate())
    for name, clock in clocks.items():
        result[name] = (clock() - begins_s[name]) / (arguments.steps - arguments.untimed)
    result |= read_statistics()
    result["peak_bytes"] = torch.cuda.max_memory_allocated()
    if arguments.profile:
        result["kernels"] = profile_kernels(training, arguments.profile)

    begin_s = time.perf_counter()
    loss = training.validate()
    print_result(
        **result,
        validation_s=time.perf_counter() - begin_s,
        parameters=sum(each.numel() for each in training.module.parameters()),
        first_loss=losses[0],
        validations=validations,
        loss=loss,
        checksum=checksum(training.module),
    )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
