"""Large 16-bit tensors on a CPU are measured in parts."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.model_fingerprint import MAX_CONVERTED_ELEMENTS, Fingerprinter


def test_a_large_bfloat16_tensor_is_measured_whole_without_being_converted_whole():
    size = 3 * MAX_CONVERTED_ELEMENTS + 5
    model = nn.ParameterList([torch.ones(size, dtype=torch.bfloat16)])
    layout = FlatLayout(model)
    fingerprinter = Fingerprinter(layout.slots, layout.dtype, layout.device)
    fingerprint = torch.empty_like(fingerprinter.weights)
    with torch.profiler.profile(profile_memory=True) as profile:
        fingerprinter.take(fingerprint)
        norms = fingerprinter.measure_norms(torch.empty(1))
    assert fingerprint[0] == size
    assert norms.item() == pytest.approx(math.sqrt(size))
    largest_bytes = max(event.self_cpu_memory_usage for event in profile.events())
    assert largest_bytes <= 4 * MAX_CONVERTED_ELEMENTS
