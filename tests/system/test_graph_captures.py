"""A thread's exemption from the captures of other threads."""

import threading
from types import SimpleNamespace

import pytest
import torch

from lasgd.system import devices, graph_captures
from simulated_devices import on_devices


@pytest.fixture
def modes(monkeypatch):
    """Returns the modes that the thread has had. It fails if PyTorch lacks the private function."""
    modes = [0]

    def exchange(mode):
        modes.append(mode[0])
        mode[0] = modes[-2]

    library = SimpleNamespace(cuThreadExchangeStreamCaptureMode=exchange)
    monkeypatch.setattr(torch.cuda._utils, "_get_gpu_runtime_library", lambda: library)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(graph_captures, "_load_exchange", graph_captures._load_exchange.__wrapped__)
    return modes


def test_the_thread_gets_its_own_mode_back_also_after_an_error(modes):
    with pytest.raises(KeyError), graph_captures.ignoring_other_threads():
        raise KeyError
    assert modes == [0, graph_captures.THREAD_LOCAL_MODE, 0]


@on_devices("cuda")
def test_another_thread_may_wait_for_a_copy_during_a_capture(device):
    total = torch.ones(1, device=device)
    copy = devices.HostCopy(total)
    copies = []
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        total += 1
        thread = threading.Thread(target=lambda: copies.append(copy.wait()))
        thread.start()
        thread.join()
    torch.cuda.synchronize()
    assert copies == [1]
