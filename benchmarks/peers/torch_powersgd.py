"""DistributedDataParallel with PyTorch's PowerSGD hook: every step waits for a low-rank
approximation of the gradient.

Source: T. Vogels, S. P. Karimireddy, M. Jaggi, arXiv 1905.13727 (2019). Error feedback and warm
start are enabled, as they are by default. Compression starts after two steps, the earliest that the
hook allows, because an uncompressed step takes a second on a slow link.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from peers.common import PeerRun
from peers.torch_ddp import train_with_hook

SINGLE_BUCKET_MB = 1024
"""The hook starts all-reduces from callbacks. With several buckets, their order could differ
between Gloo ranks."""


@dataclass(frozen=True)
class Options:
    """The options of the hook."""

    matrix_rank: int = 4
    """The rank of the approximation (`matrix_approximation_rank`)."""


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until the budget is used."""
    state = PowerSGDState(
        None, options.matrix_rank, start_powerSGD_iter=2, random_seed=run.settings.seed
    )
    train_with_hook(run, powerSGD_hook, state, bucket_cap_mb=SINGLE_BUCKET_MB)
