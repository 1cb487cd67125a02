"""Runs a script that trains `model`, and stores that: python keep_model.py SCRIPT OPTIONS."""

import os
import runpy
import sys

import torch

del sys.argv[0]
names = runpy.run_path(sys.argv[0], run_name="__main__")
torch.save({"model": names["model"].state_dict()}, f"kept-{os.environ['RANK']}.pt")
