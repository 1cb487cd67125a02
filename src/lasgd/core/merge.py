"""The merge rule: how much of a correction the replica shows at a step boundary.

    full        x <- x + r ;  r <- 0

x are the parameters of one fragment, r is their residual. The rule runs on the training thread, works in place and
allocates nothing. Source: arXiv 2203.13085 averages whole replicas; `full` does so as soon as a step boundary comes.
"""

from __future__ import annotations

import torch
from torch import Tensor


def show(parameters: list[Tensor], residuals: list[Tensor]) -> None:
    """x <- x + r, for parameters of the residual's precision. The caller counts r as zero from then on."""
    torch._foreach_add_(parameters, residuals)


def show_coarse(parameters: list[Tensor], residuals: list[Tensor]) -> None:
    """x <- round(x + r) ; r <- (x + r) - round(x + r), for parameters of a lower precision than the residual's."""
    torch._foreach_add_(residuals, parameters)
    torch._foreach_copy_(parameters, residuals)
    torch._foreach_sub_(residuals, parameters)
