"""The averages are on a GPU only if it has room for them."""

import time
from collections.abc import Callable

import pytest
import torch
from torch import nn

import lasgd
import simulated_device
from mirror_transport import MirrorTransport
from simulated_devices import on_devices

COPY_BYTES = 4 * 4 * 200 * 200
TIMEOUT_S = 60.0


@pytest.fixture
def attach(device):
    """A function that attaches a model of COPY_BYTES, on a device with room for `copies` more."""
    runs = []

    def attach(copies: float, **config):
        model = nn.Sequential(*(nn.Linear(200, 200, bias=False) for _ in range(4))).to(device)
        capacity_bytes = simulated_device.usage.used_bytes + int(copies * COPY_BYTES)
        simulated_device.settings.capacity_bytes = capacity_bytes
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        averaging = lasgd.attach(
            model,
            optimizer,
            samples=10**9,
            batch_size=1,
            group=MirrorTransport(0, 2),
            config=lasgd.AveragingConfig(wire="int8", fragments=4, **config),
        )
        runs.append(averaging)

        def step_until(is_done: Callable[[], bool]) -> None:
            deadline_s = time.monotonic() + TIMEOUT_S
            while not is_done():
                assert time.monotonic() < deadline_s
                optimizer.step()

        return averaging.runtime, step_until

    yield attach
    for averaging in runs:
        averaging.close("test over")


@on_devices("cuda", is_simulated=True)
@pytest.mark.smoke
@pytest.mark.parametrize(("copies", "is_offloaded"), [(5, False), (3, True)])
def test_attach_uses_a_gpu_only_if_a_margin_remains(attach, copies, is_offloaded):
    runtime, step_until = attach(copies)
    assert runtime.replica.fences.is_offloaded
    assert not runtime.replica.store.residual.is_pinned()
    step_until(lambda: runtime.counters.local_steps > 2)
    end = runtime.run_state.round + 8
    step_until(lambda: runtime.run_state.round > end)
    assert runtime.replica.store.residual.is_pinned() == is_offloaded
    assert runtime.replica.fences.is_offloaded == is_offloaded


@on_devices("cuda", "mps", is_simulated=True)
@pytest.mark.smoke
def test_a_quarter_of_a_copy_of_the_parameters_is_enough(attach):
    runtime, step_until = attach(copies=0.25)
    step_until(lambda: runtime.run_state.round > 12 and runtime.counters.local_steps > 12)
    assert runtime.replica.fences.is_offloaded


@on_devices("cuda", is_simulated=True)
def test_averages_that_do_not_fit_stay_on_the_host_even_if_the_device_is_asked_for(attach):
    runtime, step_until = attach(copies=1.5, averages_on="device")
    step_until(lambda: runtime.counters.local_steps > 2)
    end = runtime.run_state.round + 8
    step_until(lambda: runtime.run_state.round > end)
    assert runtime.replica.fences.is_offloaded


@on_devices("cuda", is_simulated=True)
def test_a_captured_step_is_refused(attach, monkeypatch):
    _, step_until = attach(copies=50)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    with pytest.raises(lasgd.ConfigurationError, match="captured in a CUDA graph"):
        step_until(lambda: False)


@on_devices("mps", is_simulated=True)
def test_averages_cannot_be_on_mps(attach):
    with pytest.raises(lasgd.ConfigurationError, match="not possible on mps"):
        attach(copies=50, averages_on="device")


@on_devices("cuda", "mps", is_simulated=True)
def test_running_out_of_memory_in_attach_is_an_error_that_says_what_to_do(attach):
    with pytest.raises(lasgd.ConfigurationError, match=r"out of memory while lasgd attached"):
        attach(copies=0.001)
