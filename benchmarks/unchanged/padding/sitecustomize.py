"""Emulates a GPU that takes SAMPLE_MS milliseconds per training sample, in any PyTorch program that
has this folder on PYTHONPATH.

A micro-batch lasts from the first forward call with gradients enabled until the end of the backward
pass, which sleeps until samples x SAMPLE_MS have passed. Data loading, the optimizer and evaluation
are not padded. If MICRO_BATCH_LOG names a file, each micro-batch appends "start end samples" to it,
with the times of `time.time()`. If START_FILE names one, the first micro-batch waits until it
exists. Models under `torch.compile` are not supported.
"""

import functools
import importlib.machinery
import importlib.util
import os
import sys
import time
from collections.abc import Mapping


class Padding:
    """Wraps module calls and backward passes, to time and pad the micro-batches."""

    def __init__(self, torch):
        self.torch = torch
        self.sample_s = float(os.environ.get("SAMPLE_MS", 0)) / 1000
        self.log_path = os.environ.get("MICRO_BATCH_LOG")
        self.start_file = os.environ.get("START_FILE")
        self.is_in_forward = False
        self.started_at = 0.0
        self.samples = None  # None between micro-batches

    def install(self):
        call_module = self.torch.nn.Module._call_impl
        backward = self.torch.autograd.backward

        # A global forward hook would not see keyword arguments, which Transformers uses.
        @functools.wraps(call_module)
        def timed_call(module, /, *args, **kwargs):
            if self.is_in_forward or not self.torch.is_grad_enabled():
                return call_module(module, *args, **kwargs)
            self.begin(module, [args, kwargs])
            self.is_in_forward = True
            try:
                return call_module(module, *args, **kwargs)
            finally:
                self.is_in_forward = False

        @functools.wraps(backward)
        def padded_backward(*args, **kwargs):
            backward(*args, **kwargs)
            self.end()

        self.torch.nn.Module._call_impl = timed_call
        self.torch.autograd.backward = padded_backward

    def begin(self, module, inputs):
        if next(module.parameters(), None) is None:  # a loss or an image transform
            return
        tensors = list(self.batched_tensors(inputs))
        if not tensors:
            return
        while self.start_file and not os.path.exists(self.start_file):
            time.sleep(0.05)
        # A detector's boxes have another first dimension than its images.
        samples = len(max(tensors, key=lambda tensor: tensor.ndim))
        # The same size continues the micro-batch, as a U-Net does after a text encoder. Another
        # size means that the earlier call was no training, such as Ultralytics' probe of strides.
        if samples != self.samples:
            self.started_at = time.time()
            self.samples = samples

    def end(self):
        if self.samples is None:
            return
        remaining_s = self.started_at + self.samples * self.sample_s - time.time()
        if remaining_s > 0:
            time.sleep(remaining_s)
        if self.log_path:
            with open(self.log_path, "ab", buffering=0) as log:
                log.write(f"{self.started_at:.6f} {time.time():.6f} {self.samples}\n".encode())
        self.samples = None

    def batched_tensors(self, value):
        if isinstance(value, self.torch.Tensor) and value.ndim > 0:
            yield value
        elif isinstance(value, Mapping):
            yield from self.batched_tensors(list(value.values()))
        elif isinstance(value, list | tuple):
            for item in value:
                yield from self.batched_tensors(item)


class TorchFinder:
    """Installs the padding when the program imports torch."""

    def __init__(self):
        self.is_searching = False

    def find_spec(self, name, path=None, target=None):
        if name != "torch" or self.is_searching:
            return None
        # The search goes through all finders, because others may wait for torch too.
        self.is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.is_searching = False
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_install(module):
            execute(module)
            Padding(module).install()

        spec.loader.exec_module = execute_and_install
        return spec


def run_next_sitecustomize():
    """Runs the `sitecustomize` that this one hides."""
    folders = [os.path.realpath(folder) for folder in sys.path]
    own_folder = os.path.realpath(os.path.dirname(__file__))
    later_folders = folders[folders.index(own_folder) :]
    candidates = [folder for folder in later_folders if folder != own_folder]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", candidates)
    if spec is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if "torch" in sys.modules:
    Padding(sys.modules["torch"]).install()
else:
    sys.meta_path.insert(0, TorchFinder())
run_next_sitecustomize()
