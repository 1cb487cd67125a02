"""SparseLoCo: local SGD that sends the largest entries of its update in two bits each, with error feedback.

Source: A. Sarfi, B. Thérien, J. Lidin, E. Belilovsky, "Communication Efficient LLM Pre-training
with SparseLoCo" (2025), arXiv 2508.15706, algorithm 1.

    local step   x_i <- optimizer(x_i, g_i)                  H times, from x_i = theta
    accumulate   e_i <- beta e_i + (theta - x_i)
    compress     d_i = Q(top_k(e_i)) ;  e_i <- e_i - d_i     k entries of every block of 4,096
    outer step   theta <- theta - alpha (1/n) sum_j d_j      all-gather; every rank waits for it
                 x_i <- theta

alpha is `outer_lr`, beta `error_decay`, k `top_k`, H `run_state.local_steps_between_rounds`.
Differences from the paper: blocks are consecutive values, not 64 x 64 tiles; Q has two magnitudes
per block; an index takes 12 bits, without entropy coding; error feedback begins with the first
round; buffers are averaged in float32. A resumed run begins with the mean of its replicas and
without e.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.library.algorithms.common import local_steps
from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    MessageChannel,
    Receive,
    Requests,
    Send,
    StepOptimizer,
    StopResponse,
)
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState

# an entry is an index of 12 bits, a sign, and the choice between two magnitudes
BLOCK = 4096
ENTRY_BITS = 14


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of SparseLoCo."""

    outer_lr: float = 1.0  # alpha, above 0
    error_decay: float = 0.95  # beta, 0 to 1
    top_k: int = 64  # k, 1 to 4,096

    def __post_init__(self) -> None:
        if not (
            self.outer_lr > 0 and 0 <= self.error_decay <= 1 and self.top_k in range(1, BLOCK + 1)
        ):
            raise ConfigurationError(
                f"expected outer_lr > 0, error_decay 0 to 1 and top_k 1 to {BLOCK}, got {self}"
            )


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Alternates local steps with a blocking all-gather of compressed updates and an outer step on their mean."""
    (fragment,), ranks = replica.fragments, range(run_state.world_size)
    # a checkpoint may be loaded until the first gradient, so read the model only after it
    yield ComputeGradient()
    if run_state.round:
        replica.adopt(fragment, (yield AllReduceMean(replica.snapshot(fragment))))
        replica.apply_final_average()
    x = replica.snapshot(fragment)
    theta = x.values.clone()
    e = x.values.clone().zero_()
    codec = TopKCodec(theta.numel(), x.buffers, int(settings.top_k))
    yield StepOptimizer()
    steps = run_state.local_steps_between_rounds - 1
    while run_state.end is None:
        yield from local_steps(steps)
        x = replica.snapshot(fragment)
        e.mul_(settings.error_decay).add_(theta).sub_(x.values)
        # a replica with NaN or Inf has weight 0
        d = codec.take(e if x.weight else e.zero_(), x.values)
        for peer in ranks:
            yield Send(peer, MessageChannel.COMPUTE, d, x.weight)
        messages = []
        for peer in ranks:  # in the same order on all ranks, so that they compute the same bits
            messages.append((yield Receive(peer, has_model=False)))
            if isinstance(messages[-1], StopResponse):
                return
        run_state.agree((yield AllReduceMean(replica.empty_contribution())))
        if healthy := {message.source: message.values for message in messages if message.weight}:
            codec.outer_step(theta, healthy, settings.outer_lr)
            replica.adopt(fragment, AllReduceResult(theta))
            replica.apply_final_average()
        replica.counters.exchanges += 1
        steps = run_state.local_steps_between_rounds


class TopKCodec:
    """The message format: the buffers in float32, two bfloat16 magnitudes per block, and the packed entries."""

    def __init__(self, size: int, buffers: int, top_k: int):
        """The last `buffers` of the `size` values are not compressed."""
        self._size = size - buffers
        self._blocks = -(-(size - buffers) // BLOCK)
        self._k = min(top_k, self._size)
        self._parts = [4 * buffers, 4 * self._blocks, -(-self._blocks * self._k * ENTRY_BITS // 8)]
        self.nbytes = sum(self._parts)

    def take(self, e: Any, x: Tensor) -> Any:
        """Returns the bytes of the largest entries of `e` and of the buffers in `x`, and subtracts the entries."""
        if not isinstance(e, Tensor):  # a simulation without gradients has only sizes
            return e._replace(nbytes=self.nbytes)
        blocks = torch.nn.functional.pad(e[: self._size], (0, -self._size % BLOCK)).view(-1, BLOCK)
        sizes, indices = blocks.abs().topk(self._k, sorted=False)
        is_large = sizes > sizes.mean(1, keepdim=True)
        magnitudes = torch.stack(
            [(sizes * of).sum(1) / of.sum(1).clamp_min(1) for of in (~is_large, is_large)], 1
        )
        entries = 4 * indices + 2 * (blocks.gather(1, indices) < 0) + is_large
        bits = (
            entries.cpu().numpy().astype(np.int16)[..., None]
            >> np.arange(ENTRY_BITS, dtype=np.int16)
            & 1
        )
        parts = (
            x[self._size :].float(),
            magnitudes.bfloat16(),
            torch.from_numpy(np.packbits(bits)),
        )
        message = torch.cat([part.cpu().flatten().view(torch.uint8) for part in parts])
        self._add(e, message, -1.0)
        return message

    def outer_step(self, theta: Any, messages: dict[int, Any], alpha: float) -> None:
        """Subtracts `alpha` times the mean of the ranks' entries from `theta`, and sets its buffers to their mean."""
        if isinstance(theta, Tensor):
            for rank, message in messages.items():
                if (
                    message is None
                    or message.dtype != torch.uint8
                    or message.shape != (self.nbytes,)
                ):
                    raise PeerError(
                        f"sparseloco: the message of rank {rank} does not have {self.nbytes:,} "
                        "bytes"
                    )
            buffers = [
                self._add(theta, message, -alpha / len(messages)) for message in messages.values()
            ]
            theta[self._size :] = sum(buffers) / len(buffers)

    def _add(self, target: Tensor, message: Tensor, alpha: float) -> Tensor:
        """Adds `alpha` times the entries of `message` to `target`, and returns its buffers."""
        buffers, magnitudes, packed = (part.clone() for part in message.split(self._parts))
        bits = np.unpackbits(packed.numpy(), count=self._blocks * self._k * ENTRY_BITS)
        entries = torch.from_numpy(
            bits.reshape(self._blocks, self._k, ENTRY_BITS) @ 2 ** np.arange(ENTRY_BITS)
        )
        values = magnitudes.view(torch.bfloat16).view(-1, 2).gather(1, entries & 1) * (
            1 - (entries & 2)
        )
        indices = entries // 4 + BLOCK * torch.arange(self._blocks)[:, None]
        is_value = indices < self._size  # and not the padding of the last block
        target.index_add_(
            0, indices[is_value].to(target.device), values[is_value].to(target), alpha=alpha
        )
        return buffers.view(torch.float32).to(target)
