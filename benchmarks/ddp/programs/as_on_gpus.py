"""Runs a program so that Accelerate and DeepSpeed shard it on CPUs, as they would on GPUs.

as_on_gpus.py SCRIPT ARGUMENTS
as_on_gpus.py -m MODULE ARGUMENTS

Importing it has the same effect.
"""

import os
import runpy
import sys

import torch
from accelerate import DistributedType, PartialState
from wrapt import register_post_import_hook


def skip_shared_memory(_):
    # DeepSpeed would compile this operator, which takes all ranks for those of one machine.
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None


os.environ["DS_ACCELERATOR"] = "cpu"
register_post_import_hook(skip_shared_memory, "deepspeed")
if "WORLD_SIZE" in os.environ:
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_GPU)
    PartialState.set_device = lambda state: setattr(state, "device", torch.device("cpu"))

if __name__ == "__main__":
    if sys.argv[1] == "-m":
        del sys.argv[:2]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        del sys.argv[0]
        runpy.run_path(sys.argv[0], run_name="__main__")
