"""The elements that reveal whether a frozen parameter changes."""

from __future__ import annotations

import pytest
import torch

from lasgd.library.runtime.membership.trained_parameters import sample_elements


@pytest.mark.parametrize("channels", [1, 2, 64, 96, 192])
def test_the_sample_of_a_convolution_has_every_position_of_its_kernel(channels):
    weight = torch.arange(9.0).view(3, 3).repeat(channels, channels, 1, 1)
    assert set(sample_elements(weight).tolist()) == set(range(9))
