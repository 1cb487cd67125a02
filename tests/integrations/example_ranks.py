"""Two ranks of an example, by torchrun: python example_ranks.py LIBRARY EXAMPLE OPTIONS. Each stores its model.

The library is imported before the ranks are forked from this process, as tests/warm_python.py does it. Rank 1 is slow,
unless the machine is so busy that it makes the other one slower.
"""

from __future__ import annotations

import importlib
import os
import runpy
import sys
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook


def launch(library: str, *example: str) -> None:
    importlib.import_module(f"lasgd.integrations.{library}")
    sys.argv = ["torchrun", "--standalone", "--nproc-per-node", "2", __file__, library, *example]
    runpy.run_module("torch.distributed.run", run_name="__main__", alter_sys=True)


def train(rank: int, library: str, example: str, *options: str) -> None:
    if rank == 1:
        register_optimizer_step_pre_hook(lambda *_: time.sleep(0.01))
    sys.argv = [example, *options]
    names = runpy.run_path(example, run_name="__main__")
    if library == "lightning":
        assert Path(names["trainer"].checkpoint_callback.best_model_path).is_file()  # which rank 0 has written
    model = names["trainer"].model if "trainer" in names else names["model"]
    torch.save(model.state_dict(), f"rank-{rank}.pt")


if "RANK" in os.environ:
    train(int(os.environ["RANK"]), *sys.argv[1:])
else:
    launch(*sys.argv[1:])
