"""Rank 0's values on every rank."""

from __future__ import annotations

import torch

from helpers import LIMIT_S
from lasgd.runtime.membership.broadcast import wait_broadcast
from lasgd.transport.scripted import ScriptedNetwork


class Measured(torch.Tensor):
    """Counts how often anybody asks for its size."""

    times = 0

    @property
    def nbytes(self):
        Measured.times += 1
        return self.numel() * self.element_size()


def test_a_model_of_many_small_tensors_is_not_gone_over_again_for_each_of_them():
    tensors = [torch.zeros(1).as_subclass(Measured) for _ in range(100)]
    wait_broadcast(ScriptedNetwork(1, deliver_at_once=True).group(0), tensors, LIMIT_S, source=0)
    assert Measured.times <= 5 * len(tensors)
