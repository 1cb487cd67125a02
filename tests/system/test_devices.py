"""Choosing a device, and giving each local rank its own GPU."""

import pytest
import torch

import lasgd
from lasgd.launcher.processes import gpus
from lasgd.system import devices

VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "LOCAL_RANK")


@pytest.fixture
def install(monkeypatch):
    """A function that makes PyTorch report `count` GPUs of a type."""
    for variable in VARIABLES:
        monkeypatch.delenv(variable, raising=False)

    def install(device_type: str, count: int, hip: str | None = None) -> None:
        accelerator = torch.device(device_type)
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: count > 0)
        monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: accelerator)
        monkeypatch.setattr(torch.version, "hip", hip)
        monkeypatch.setattr(gpus, "_is_built_without_gpus", lambda: False)
        if device_type in devices.DEVICE_TYPES:
            monkeypatch.setattr(getattr(torch, device_type), "device_count", lambda: count)

    return install


@pytest.mark.parametrize("device_type", ["cuda", "xpu"])
def test_the_gpu_of_a_local_rank_becomes_the_current_device(install, monkeypatch, device_type):
    install(device_type, 2)
    current = []
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setattr(torch.accelerator, "set_device_index", current.append)
    assert lasgd.select_device() == torch.device(device_type, 1)
    assert current == [1]
    assert lasgd.select_device("cpu") == torch.device("cpu")


def test_all_ranks_of_a_mac_share_its_gpu(install, monkeypatch):
    install("mps", 1)
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert lasgd.select_device() == torch.device("mps", 0)
    assert gpus.visible_gpus() == []


@pytest.mark.parametrize(("device_type", "count"), [("cuda", 0), ("hpu", 1)])
def test_without_a_usable_gpu_the_cpu_is_chosen(install, device_type, count):
    install(device_type, count)
    assert lasgd.select_device() == torch.device("cpu")
    assert gpus.visible_gpus() == []


def test_a_missing_or_unknown_device_is_an_error_that_names_an_alternative(install):
    install("mps", 1)
    with pytest.raises(lasgd.ConfigurationError, match=r"'cuda' was asked .* Use the device 'mps'"):
        lasgd.select_device("cuda")
    with pytest.raises(lasgd.ConfigurationError, match="Did you mean 'cuda'"):
        lasgd.select_device("cude")
    with pytest.raises(lasgd.ConfigurationError, match="'auto' chooses a GPU"):
        lasgd.select_device("gpu")
    assert lasgd.select_device(torch.device("cpu")) == torch.device("cpu")


@pytest.mark.parametrize(
    ("device_type", "hip", "environment", "variable", "names"),
    [
        ("cuda", None, {}, "CUDA_VISIBLE_DEVICES", "01"),
        ("cuda", None, {"CUDA_VISIBLE_DEVICES": "5, 3"}, "CUDA_VISIBLE_DEVICES", "53"),
        ("cuda", "7.0", {}, "HIP_VISIBLE_DEVICES", "01"),
        ("cuda", "7.0", {"CUDA_VISIBLE_DEVICES": "5,3"}, "CUDA_VISIBLE_DEVICES", "53"),
        (
            "cuda",
            "7.0",
            {"CUDA_VISIBLE_DEVICES": "5,3", "HIP_VISIBLE_DEVICES": "2,4"},
            "HIP_VISIBLE_DEVICES",
            "24",
        ),
        ("xpu", None, {"ZE_AFFINITY_MASK": "1,2"}, "ZE_AFFINITY_MASK", "12"),
    ],
)
def test_each_gpu_is_selected_by_the_variable_that_its_driver_obeys(
    install, monkeypatch, device_type, hip, environment, variable, names
):
    install(device_type, 2, hip)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert gpus.visible_gpus() == [{variable: name} for name in names]
