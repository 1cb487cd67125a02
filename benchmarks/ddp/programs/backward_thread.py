"""Runs a script with each backward pass and its hooks on another thread, as on a GPU.

backward_thread.py SCRIPT ARGUMENTS
"""

import os
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor

import torch

from lasgd.system.threads import is_in_backward

run_backward = torch.autograd._engine_run_backward
thread = ThreadPoolExecutor(1)


def run_on_thread(*args, **kwargs):
    if is_in_backward():  # a nested pass is on that thread already
        return run_backward(*args, **kwargs)
    return thread.submit(run_backward, *args, **kwargs).result()


torch.autograd._engine_run_backward = run_on_thread
del sys.argv[0]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
