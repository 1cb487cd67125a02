"""Reading a GradScaler's `found_inf` flag from a GPU without a host sync."""

from __future__ import annotations

from unittest.mock import Mock

import torch

from lasgd.library.runtime.optimizer.optimizer_hooks import SkippedStepCounter


def test_the_event_is_recorded_on_the_device_of_the_flag_not_on_the_current_device(monkeypatch):
    event = Mock()
    monkeypatch.setattr(torch, "empty", Mock())  # pinning needs a GPU
    monkeypatch.setattr(torch.cuda, "Event", lambda: event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device="cuda:0": f"stream of {device}")
    SkippedStepCounter().add([Mock(is_cuda=True, device="cuda:1")])
    event.record.assert_called_once_with("stream of cuda:1")
