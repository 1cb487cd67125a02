"""PyTorch's Muon in float32, because many CPUs multiply bfloat16 matrices very slowly."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

# PyTorch has Muon from 2.9 on. Before that, this module can be imported, but not used.
_Muon: Any = getattr(torch.optim, "Muon", torch.optim.Optimizer)


class Float32Muon(_Muon):
    """Muon with Nesterov's momentum, whose updates have the RMS of AdamW's."""

    def __init__(self, matrices: Iterable[Tensor], lr: float, weight_decay: float):
        super().__init__(matrices, lr, weight_decay, adjust_lr_fn="match_rms_adamw")

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        """Updates all matrices, each of which must have a gradient."""
        for group in self.param_groups:
            for matrix in group["params"]:
                state = self.state[matrix]
                if not state:
                    state["momentum_buffer"] = torch.zeros_like(matrix)
                average = state["momentum_buffer"].lerp_(matrix.grad, 1 - group["momentum"])
                update = _orthogonalize(matrix.grad.lerp(average, group["momentum"]), group)
                scale = 0.2 * math.sqrt(max(matrix.shape))
                matrix.mul_(1 - group["lr"] * group["weight_decay"])
                matrix.sub_(update, alpha=group["lr"] * scale)


def _orthogonalize(matrix: Tensor, group: dict[str, Any]) -> Tensor:
    """Moves all singular values close to 1 with the Newton-Schulz iteration."""
    if len(matrix) > len(matrix.T):  # the Gram matrix of the transpose is smaller
        return _orthogonalize(matrix.T, group).T
    a, b, c = group["ns_coefficients"]
    x = matrix / matrix.norm().clamp_min(group["eps"])
    for _ in range(group["ns_steps"]):
        gram = x @ x.T
        x = a * x + (b * gram + c * gram @ gram) @ x
    return x
