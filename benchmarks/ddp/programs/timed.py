"""Runs an unedited DDP program with one method of synchronization, and times its training.

    timed.py METHOD SCRIPT ARGUMENTS
    timed.py METHOD -m MODULE ARGUMENTS

METHOD is ddp, lasgd, fp16, powersgd:RANK or post-local:PERIOD. With unpatched, or run (for
`lasgd run`), it changes nothing. The time runs from the first forward pass that records gradients
to the last optimizer step. PADDING_S adds a sleep to every step, and MAX_STEPS ends the program.
With SKIPPED_STEPS, the time begins after so many steps.
TORCH_SEED seeds a program that does not seed itself, differently on each rank.
"""

import atexit
import os
import runpy
import sys
import time

import torch
from torch.distributed.algorithms.ddp_comm_hooks import (
    default_hooks,
    post_localSGD_hook,
    powerSGD_hook,
)
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

EXACT_STEPS = 2
"""PyTorch's hooks begin with exact steps, of which PowerSGD needs at least this many."""

method, _, setting = sys.argv.pop(1).partition(":")
padding_s = float(os.environ.get("PADDING_S", 0))
# NCCL refuses two ranks on one GPU unless they seem to be on two hosts. It then uses sockets.
os.environ["NCCL_HOSTID"] = f"rank-{os.environ.get('RANK')}"
if "TORCH_SEED" in os.environ:
    torch.manual_seed(1000 * int(os.environ["TORCH_SEED"]) + int(os.environ.get("RANK", 0)))
times_s = []
wrappers = []  # Gloo may deadlock if its group is freed right after a collective
construct = DistributedDataParallel.__init__


def construct_with_hook(wrapper, *args, **kwargs):
    kwargs.pop("device_ids", None)  # timm passes a CPU, which PyTorch refuses
    if method == "powersgd":  # over Gloo, it needs a single bucket
        kwargs["bucket_cap_mb"] = 1000
    construct(wrapper, *args, **kwargs)
    wrappers.append(wrapper)
    if method == "fp16":
        wrapper.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif method == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, int(setting), start_powerSGD_iter=EXACT_STEPS)
        wrapper.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif method == "post-local":
        state = post_localSGD_hook.PostLocalSGDState(None, None, EXACT_STEPS, False)
        wrapper.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
        averager = PeriodicModelAverager(int(setting), warmup_steps=int(setting) - 1)
        register_optimizer_step_post_hook(
            lambda *_: averager.average_parameters(wrapper.parameters())
        )


def start_clock(module, _):
    if torch.is_grad_enabled() and module.training and any(True for _ in module.parameters()):
        first_pass.remove()
        times_s.append(time.perf_counter())
        register_optimizer_step_post_hook(count_step)


def count_step(*_):
    if padding_s:
        time.sleep(padding_s)
    times_s.append(time.perf_counter())
    if str(len(times_s) - 1) == os.environ.get("MAX_STEPS"):
        sys.exit()


@atexit.register
def print_time():
    del times_s[: int(os.environ.get("SKIPPED_STEPS", 0))]
    if times_s:
        print(f"\nSTEPS {len(times_s) - 1} in {times_s[-1] - times_s[0]:.3f} s", flush=True)


first_pass = register_module_forward_pre_hook(start_clock)
if method == "lasgd":
    sys.argv[1:1] = ["-m", "lasgd.ddp"]
elif method not in ("unpatched", "run"):
    DistributedDataParallel.__init__ = construct_with_hook
if sys.argv[1] == "-m":
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    del sys.argv[0]
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")
