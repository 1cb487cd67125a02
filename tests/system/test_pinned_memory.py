"""A large pinned buffer has its own size, and returns to the system."""

import pytest
import torch

from lasgd.system import pinned_memory

pytestmark = pytest.mark.skipif(
    not hasattr(torch._C, "_accelerator_getAllocatorSettings"), reason="needs a newer PyTorch"
)
LARGE = pinned_memory.LARGE_BYTES + 1


@pytest.fixture
def events(monkeypatch):
    """The allocator's settings at each allocation, and "released" for each release."""
    events = []
    empty = torch.empty

    def allocate(*arguments, pin_memory, **options):
        events.append(torch._C._accelerator_getAllocatorSettings())
        return empty(*arguments, **options)

    monkeypatch.setattr(torch.accelerator, "empty_host_cache", lambda: events.append("released"))
    pinned_memory.release_freed()
    events.clear()
    monkeypatch.setattr(torch, "empty", allocate)
    earlier = torch._C._accelerator_getAllocatorSettings()
    yield events
    torch._C._accelerator_setAllocatorSettings(earlier)


@pytest.mark.parametrize(
    ("own", "during"),
    [
        ("", "pinned_max_round_threshold_mb:16"),
        ("max_split_size_mb:64", "max_split_size_mb:64,pinned_max_round_threshold_mb:16"),
        ("pinned_max_round_threshold_mb:512", "pinned_max_round_threshold_mb:512"),
    ],
)
def test_a_large_buffer_is_not_rounded_and_the_programs_settings_are_kept(events, own, during):
    torch._C._accelerator_setAllocatorSettings(own)
    pinned_memory.allocate(LARGE, torch.uint8)
    assert events == [during]
    assert torch._C._accelerator_getAllocatorSettings() == own


def test_the_cache_is_emptied_once_after_the_last_view_of_a_large_buffer_is_gone(events):
    pinned_memory.allocate(8, torch.uint8)
    view = pinned_memory.allocate(LARGE, torch.uint8)[:8]
    pinned_memory.release_freed()
    assert "released" not in events
    del view
    pinned_memory.release_freed()
    pinned_memory.release_freed()
    assert events.count("released") == 1
