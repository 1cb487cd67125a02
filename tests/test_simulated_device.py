"""The simulated device works like a real one, and each of its checks has a control."""

import contextlib
import copy
import io
import math
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import simulated_device
from simulated_device import captures, hazards, on_host, settings, usage
from simulated_devices import needs_simulated_device, on_devices

ALL = ("cuda", "rocm", "xpu", "mps")


def take_hazards() -> set[str]:
    kinds = {hazard.kind for hazard in hazards}
    hazards.clear()
    return kinds


def costs() -> dict[str, int]:
    """Returns this thread's costs since the last call."""
    return simulated_device.costs_by_thread.pop("MainThread", {})


def network() -> nn.Module:
    torch.manual_seed(0)
    layers = [nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3)]
    return nn.Sequential(*layers)


def trained_weights(device: torch.device, **options: bool) -> torch.Tensor:
    model = network().to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, **options)
    for _ in range(3):
        model(torch.randn(8, 1, 6, 6).to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu()


@on_devices(*ALL)
def test_training_gives_the_result_of_the_cpu(device):
    expected = trained_weights(torch.device("cpu"), foreach=True)
    assert torch.equal(trained_weights(device, foreach=True), expected)


@on_devices("cuda")
@pytest.mark.parametrize("rounding", ["other", "flushing"])
def test_another_rounding_changes_only_the_last_bits(device, rounding):
    settings.rounding = rounding
    weights, expected = trained_weights(device), trained_weights(torch.device("cpu"))
    assert not torch.equal(weights, expected)
    torch.testing.assert_close(weights, expected)
    denormal = torch.tensor([1e-40], device=device)
    assert ((denormal + denormal).item() == 0) == (rounding == "flushing")


@on_devices(*ALL)
def test_the_device_neutral_api_finds_the_device(device):
    accelerator = torch.accelerator
    assert accelerator.is_available() and accelerator.device_count() == 1
    assert accelerator.current_accelerator().type == device.type
    assert torch.backends.mps.is_available() == (device.type == "mps")
    assert torch.cuda.is_available() == (device.type == "cuda")
    assert (torch.version.hip is not None) == (settings.kind == "rocm")
    assert (torch.get_device_module(device).Stream is torch.Stream) == (device.type != "mps")
    assert (torch.Stream(device) == accelerator.current_stream(device)) == (device.type == "mps")
    accelerator.set_device_index(accelerator.current_device_index())
    accelerator.empty_cache()
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        accelerator.set_device_index(1)


@on_devices(*ALL)
def test_it_refuses_what_a_real_device_refuses(device):
    values = torch.ones(3, device=device)
    with pytest.raises(RuntimeError, match="same device"):
        values + torch.ones(3)
    with pytest.raises(TypeError, match="numpy"):
        values.numpy()
    with pytest.raises(RuntimeError, match="generator"):
        values.normal_(generator=torch.Generator())
    if device.type == "mps":
        with pytest.raises(TypeError, match="float64"):
            values.double()
    assert (values * torch.tensor(2.0))[torch.tensor([1])].tolist() == [2]


@on_devices(*ALL)
def test_models_can_be_copied_saved_and_loaded(device):
    model = network().to(device)
    file = io.BytesIO()
    torch.save(copy.deepcopy(model).state_dict(), file)
    file.seek(0)
    for name, tensor in torch.load(file, weights_only=True).items():
        assert tensor.device == device and torch.equal(tensor, model.state_dict()[name])


@on_devices("cuda", "xpu", "mps")
def test_mixed_precision_skips_a_step_that_overflows(device):
    model = nn.Linear(4, 4).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler(device.type, init_scale=2.0**17)
    steps = []
    for _ in range(2):
        with torch.autocast(device.type, torch.float16):
            outputs = model(torch.ones(1, 4, device=device))
        assert outputs.dtype == torch.float16
        optimizer.zero_grad()
        scaler.scale(outputs.float().sum() / 2).backward()
        scaler.step(optimizer)
        scaler.update()
        steps.append(optimizer.state[model.bias]["step"].item())
    assert steps == [0, 1]


@on_devices(*ALL)
def test_it_has_its_own_random_numbers(device):
    module = torch.get_device_module(device)
    host_state, state = torch.get_rng_state(), module.get_rng_state(device)
    first = nn.functional.dropout(torch.randn(50, device=device))
    module.set_rng_state(state, device)
    assert torch.equal(nn.functional.dropout(torch.randn(50, device=device)), first)
    assert torch.equal(torch.get_rng_state(), host_state)


@on_devices("cuda", "xpu")
@pytest.mark.parametrize("workers", [0, 1])
def test_a_data_loader_pins_its_batches(device, workers):
    options = {"multiprocessing_context": "fork"} if workers else {}
    loader = torch.utils.data.DataLoader(
        range(4), 2, pin_memory=True, num_workers=workers, **options
    )
    assert [batch[1:].is_pinned() for batch in loader] == [True, True]
    assert not torch.ones(2).is_pinned()


@on_devices(*ALL)
def test_memory_is_counted_and_limited(device):
    before = usage.used_bytes
    settings.capacity_bytes = before + 6000
    values = torch.empty(1000, device=device)
    assert torch.accelerator.get_memory_info(device) == (2000, before + 6000)
    with pytest.raises(RuntimeError, match="out of memory") as error:
        values.clone()
    assert isinstance(error.value, torch.OutOfMemoryError) == (device.type != "mps")
    del values, error
    assert torch.accelerator.memory_allocated() == before
    assert torch.accelerator.max_memory_allocated() == before + 4000


@on_devices("cuda")
def test_every_blocking_call_is_a_synchronization(device):
    values, pinned = torch.ones(4, device=device), torch.ones(4, pin_memory=True)
    blocking = [
        values.cpu,
        values[0].item,
        values.nonzero,
        lambda: values.copy_(pinned),
        lambda: torch.empty(4).copy_(values, non_blocking=True),
        torch.Event().synchronize,
        torch.accelerator.synchronize,
    ]
    for call in blocking:
        costs()
        call()
        assert costs()["synchronizations"] == 1, call
    pinned.copy_(values, non_blocking=True)
    values.copy_(pinned, non_blocking=True)
    assert costs() == {"launches": 2, "to_host_bytes": 16, "to_device_bytes": 16}
    assert values.tolist() == [1] * 4
    assert any("test_every_blocking_call" in site for _, _, site in simulated_device.costs_by_line)


@on_devices("cuda", "mps")
def test_lists_of_tensors_take_one_launch_where_the_device_fuses_them(device):
    tensors = [torch.ones(4, device=device) for _ in range(5)]
    costs()
    torch._foreach_add_(tensors, tensors)
    assert costs()["launches"] == (5 if device.type == "mps" else 1)
    tensors[0] = tensors[0].half()
    costs()
    torch._foreach_add_(tensors, tensors)
    assert costs()["launches"] == 5


@on_devices("cuda", "xpu")
@pytest.mark.parametrize("order", ["none", "wait", "synchronize", "query", "early query"])
def test_streams_conflict_unless_an_event_orders_them(device, order):
    values = torch.ones(4, device=device)
    event = torch.accelerator.current_stream().record_event()
    side = torch.get_device_module(device).Stream()
    if order == "wait":
        side.wait_event(event)
    elif order == "synchronize":
        event.synchronize()
    elif order == "query":
        while not event.query():
            pass
    elif order == "early query":
        settings.latency_s = math.inf
        assert not event.query()
    with side:
        values.sum()
    side.synchronize()
    is_ordered = order in ("wait", "synchronize", "query")
    assert take_hazards() == (set() if is_ordered else {"read after write"})


@on_devices("cuda")
def test_only_overlapping_accesses_with_a_write_conflict(device):
    values, side = torch.ones(4, device=device), torch.Stream(device)
    torch.accelerator.synchronize()
    with side:
        values[:2].sum()
    values[:2].sum()
    values[2:].zero_()
    assert not hazards
    values[1:].zero_()
    assert take_hazards() == {"write after read"}
    side.synchronize()


@on_devices("cuda")
@pytest.mark.parametrize("is_recorded", [False, True])
def test_memory_that_another_stream_uses_must_be_recorded_before_it_is_freed(device, is_recorded):
    values, side = torch.ones(4, device=device), torch.Stream(device)
    side.wait_stream(torch.accelerator.current_stream())
    with side:
        values.sum()
    if is_recorded:
        values.record_stream(side)
    del values
    assert take_hazards() == (set() if is_recorded else {"use after free"})


@on_devices("cuda", "mps")
def test_a_copy_to_the_host_arrives_only_when_it_is_waited_for(device):
    host = torch.ones(4, device=device).to("cpu", non_blocking=True)
    event = torch.get_device_module(device).Event()
    event.record()
    assert host.isnan().all()
    event.synchronize()
    assert host.tolist() == [1] * 4


@on_devices("cuda")
@pytest.mark.parametrize("direction", ["host", "device"])
@pytest.mark.parametrize("waits", [False, True])
def test_the_host_must_not_write_to_the_memory_of_a_copy_in_flight(device, direction, waits):
    values, pinned = torch.ones(4, device=device), torch.zeros(4).pin_memory()
    target, source = (pinned, values) if direction == "host" else (values, pinned)
    target.copy_(source, non_blocking=True)
    if waits:
        torch.accelerator.synchronize()
    pinned.numpy()[2] = 5
    torch.accelerator.synchronize()
    assert take_hazards() == (set() if waits else {f"host write during copy to {direction}"})


@on_devices("cuda")
def test_two_streams_must_not_share_a_host_buffer(device):
    first, second = torch.ones(4, device=device), torch.empty(4, device=device)
    pinned, side = torch.empty(4, pin_memory=True), torch.Stream(device)
    pinned.copy_(first, non_blocking=True)
    with side:
        second.copy_(pinned, non_blocking=True)
    side.synchronize()
    assert take_hazards() == {"copies share host memory"}


@on_devices("mps")
def test_mps_tolerates_one_thread_and_only_blocking_copies_to_it(device):
    values = torch.ones(4).to(device)
    assert not hazards
    for call in (values.sum, torch.mps.synchronize, lambda: torch.empty(1, device=device)):
        with ThreadPoolExecutor(1) as other_thread:
            other_thread.submit(call).result()
        assert take_hazards() == {"second thread on MPS"}
    values.copy_(torch.ones(4), non_blocking=True)
    assert take_hazards() == {"non-blocking copy from pageable memory to MPS"}
    torch.ones(4).pin_memory()
    assert take_hazards() == {"pinned memory on MPS"}
    assert on_host(values).tolist() == [1] * 4


@on_devices(*ALL, is_simulated=True)
def test_hooks_and_callbacks_run_on_autograds_thread_with_the_callers_state(device):
    seen = []

    def observe(*_):
        is_elsewhere = threading.current_thread() is not threading.main_thread()
        seen.append((is_elsewhere, torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")))
        weight.detach().sum().item()

    weight = torch.ones(2, device=device, requires_grad=True)
    weight.register_hook(observe)
    weight.register_hook(
        lambda _: torch.autograd.Variable._execution_engine.queue_callback(observe)
    )
    loss = weight.sum()
    costs()
    with torch.autocast("cpu"):
        loss.backward()
    assert seen == [(True, False, True)] * 2
    assert costs()["synchronizations"] == 2


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_node_has_the_stream_of_its_forward_operation_and_a_callback_the_callers(
    device, is_nested
):
    forward, caller = torch.cuda.Stream(), torch.cuda.Stream()
    seen = {}

    def observe(name):
        seen[name] = torch.cuda.current_stream()

    def layer(inputs):
        outputs = inputs * 2
        if outputs.requires_grad:
            outputs.register_hook(lambda _: observe("node"))
        return outputs

    with forward:
        weight = torch.ones(2, device=device, requires_grad=True)
        hidden = checkpoint(layer, weight, use_reentrant=True) if is_nested else layer(weight)
        loss = hidden.sum()
    engine = torch.autograd.Variable._execution_engine
    loss.register_hook(lambda _: engine.queue_callback(lambda: observe("callback")))
    caller.wait_stream(forward)
    with caller:
        loss.backward()
        assert weight.grad.tolist() == [2, 2]  # which would be a hazard if nothing ordered it
    assert seen == {"node": forward, "callback": caller}


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize(
    ("mode", "thread_mode", "fails"),
    [("global", "global", True), ("global", "relaxed", False), ("thread_local", "global", False)],
)
def test_a_query_on_another_thread_breaks_a_global_capture(device, mode, thread_mode, fails):
    event = torch.cuda.current_stream().record_event()
    outcome = pytest.raises(RuntimeError, match="previous error during capture")
    with ThreadPoolExecutor(1) as other, outcome if fails else contextlib.nullcontext():
        other.submit(captures.exchange_thread_mode, thread_mode).result()
        with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode=mode):
            assert torch.cuda.is_current_stream_capturing()
            assert not other.submit(torch.cuda.is_current_stream_capturing).result()
            error = other.submit(event.query).exception()
    assert ("not permitted when stream is capturing" in str(error)) == fails
    assert take_hazards() == ({"query during a capture"} if fails else set())


@on_devices("cuda", is_simulated=True)
def test_only_complete_events_with_timing_have_an_elapsed_time(device):
    settings.latency_s = math.inf
    begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    begin.record()
    torch.ones(1, device=device)
    end.record()
    with pytest.raises(RuntimeError, match="must be completed"):
        begin.elapsed_time(end)
    end.synchronize()
    assert begin.elapsed_time(end) >= 0
    with pytest.raises(ValueError, match="enable_timing"):
        torch.cuda.Event().elapsed_time(end)


@needs_simulated_device
@pytest.mark.slow
@pytest.mark.processes
def test_a_child_process_gets_the_device_and_logs_its_hazards(tmp_path):
    program = "import os, torch; torch.ones(1).to('mps', non_blocking=True); os._exit(0)"
    variables = simulated_device.environment("mps", log_file=tmp_path / "log")
    command = [sys.executable, "-c", program]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=90)
    log = simulated_device.read_log(tmp_path / "log")
    assert log.kinds == ["mps"]
    assert [hazard.later for hazard in log.hazards] == ["<string>:1 <module>"]


def test_another_version_of_pytorch_is_refused_with_a_reason(monkeypatch):
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(torch, "__version__", "2.6.0")
    with pytest.raises(RuntimeError, match=r"needs PyTorch 2\.11 or 2\.16, not 2\.6\.0"):
        simulated_device.install("cuda")
