"""PowerSGD for simulated synchronous SGD, as a hook that runs on the mean gradient."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

MATRIX_RANK = 4
"""The rank of PowerSGD's approximation, the best of 1, 2 and 4 in short runs of
a comparison, which are no longer stored."""


def compressed_size(tensor: Tensor) -> int:
    """Returns the number of values that PowerSGD sends.

    Like PyTorch's hook, it compresses if that saves half.
    """
    factors = (
        MATRIX_RANK * (len(tensor) + tensor[0].numel()) if tensor.dim() > 1 else tensor.numel()
    )
    return factors if 2 * factors < tensor.numel() else tensor.numel()


def add_powersgd(optimizer: Optimizer, model: nn.Module) -> None:
    """Replaces each gradient matrix with its PowerSGD approximation, with error feedback and warm
    start.

    Both all-reduces of PowerSGD are linear in the ranks' gradients and errors, so compressing their
    mean gives the same update. Source: T. Vogels, S. P. Karimireddy, M. Jaggi, arXiv 1905.13727
    (2019), lemma 3.
    """
    generator = torch.Generator().manual_seed(0)
    matrices = [
        parameter
        for parameter in model.parameters()
        if compressed_size(parameter) < parameter.numel()
    ]
    errors = [torch.zeros_like(matrix).flatten(1) for matrix in matrices]
    factors = [torch.randn(error.shape[1], MATRIX_RANK, generator=generator) for error in errors]

    def compress(*_: object) -> None:
        for matrix, error, right in zip(matrices, errors, factors, strict=True):
            error += matrix.grad.flatten(1)
            left = torch.linalg.qr(error @ right).Q
            if (product := error.T @ left).any():  # a zero gradient must not erase the warm start
                right.copy_(product)
            matrix.grad.copy_((left @ product.T).view(matrix.shape))
            error -= matrix.grad.flatten(1)

    optimizer.register_step_pre_hook(compress)
