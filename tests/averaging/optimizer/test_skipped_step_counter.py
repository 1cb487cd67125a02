"""Reading a GradScaler's `found_inf` flag from a GPU without a host sync."""

import math

import torch

import simulated_device
from lasgd.averaging.optimizer.local_steps import SkippedStepCounter
from simulated_devices import on_devices


@on_devices("cuda", "xpu", is_simulated=True)
def test_a_skipped_step_is_counted_once_its_flag_has_arrived(device):
    simulated_device.settings.latency_s = math.inf
    counter = SkippedStepCounter()
    counter.add([torch.ones((), device=device)])
    assert counter.pop() == 0
    assert not simulated_device.costs_by_thread["MainThread"]["synchronizations"]
    torch.accelerator.synchronize()
    assert counter.pop() == 1
