"""The communicator may use more threads than the program."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from lasgd.averaging import spare_cores
from lasgd.system import host


def on_new_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


@pytest.mark.linux
def test_only_the_calling_thread_gets_more_threads():
    usual = torch.get_num_threads(), on_new_thread(torch.get_num_threads)

    def communicate():
        spare_cores.use_threads(usual[1] + 2)
        torch.ones(2**17).add_(1)
        return torch.get_num_threads()

    assert on_new_thread(communicate) == usual[1] + 2
    assert (torch.get_num_threads(), on_new_thread(torch.get_num_threads)) == usual


@pytest.mark.parametrize(
    ("cores", "ranks", "elements", "threads"),
    [(2, 1, 10**8, 1), (8, 2, 10**8, 2), (128, 8, 10**8, 4), (4, 8, 10**8, 1), (64, 1, 10**5, 1)],
)
def test_large_rounds_take_up_to_half_of_a_ranks_cores(
    monkeypatch, cores, ranks, elements, threads
):
    monkeypatch.setattr(host, "usable_cores", lambda: cores)
    monkeypatch.setattr(host, "ranks_sharing_cores", lambda: ranks)
    assert spare_cores.count_threads(elements) == threads
