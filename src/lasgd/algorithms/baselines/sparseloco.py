"""SparseLoCo: local SGD with top-k sparsification, two-bit quantization and error feedback.

Source: A. Sarfi, B. Thérien, J. Lidin, E. Belilovsky, "Communication Efficient LLM Pre-training
with SparseLoCo" (2025), arXiv 2508.15706, algorithm 1.

    local step   x_i <- optimizer(x_i, g_i)                  H times, from x_i = theta
    accumulate   e_i <- beta e_i + (theta - x_i)
    compress     d_i = Q(top_k(e_i)) ;  e_i <- e_i - d_i     k entries of every block of 4,096
    outer step   theta <- theta - alpha (1/c) sum_j d_j      all-gather; every rank waits for it
                 x_i <- theta

c counts the ranks that have sent an entry for a coordinate, as in the authors' code
(one-covenant/templar). In the paper it is the number of ranks.
alpha is `outer_lr`, beta `error_decay`, k `top_k`, H `run_state.local_steps_between_rounds`.
Differences from the paper: blocks are consecutive values, not 64 x 64 tiles; Q has two magnitudes
per block; an index takes 12 bits, without entropy coding; error feedback begins with the first
round; buffers are averaged in float32. A resumed run begins with the mean of its replicas and
without e.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.common.errors import ConfigurationError, PeerError
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import (
    AllReduceMean,
    AllReduceResult,
    Answer,
    ComputeGradient,
    MessageChannel,
    Receive,
    ReceivedMessage,
    Request,
    Requests,
    Send,
    StepOptimizer,
    StopResponse,
)
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import local_steps

BLOCK = 4096
"""The number of consecutive values among which the k largest are chosen."""

ENTRY_BITS = 14
"""From its highest bit down, an entry has 12 bits for the index in its block, one for the sign, and
one that selects the larger of the block's two magnitudes."""


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of SparseLoCo."""

    outer_lr: float = 1.0  # alpha, above 0
    error_decay: float = 0.95  # beta, 0 to 1
    top_k: int = 64  # k, 1 to 4,096

    def __post_init__(self) -> None:
        is_valid = (
            self.outer_lr > 0 and 0 <= self.error_decay <= 1 and self.top_k in range(1, BLOCK + 1)
        )
        if not is_valid:
            raise ConfigurationError(
                f"expected outer_lr > 0, error_decay 0 to 1 and top_k 1 to {BLOCK}, got {self}"
            )


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Alternates local steps with a blocking all-gather of compressed updates and an outer step."""
    (fragment,) = replica.fragments
    ranks = range(run_state.world_size)
    # Weights may be loaded until the first gradient, so the model is read only after it.
    yield ComputeGradient()
    if run_state.round:
        # The run is resumed from replicas that may differ, but theta must be equal on all ranks.
        outcome = yield AllReduceMean(replica.snapshot(fragment))
        replica.overwrite(fragment, outcome)
    x = replica.snapshot(fragment)
    theta = x.values.clone()
    e = x.values.clone().zero_()
    codec = TopKCodec(theta.numel(), x.buffers, int(settings.top_k))
    yield StepOptimizer()

    steps = run_state.local_steps_between_rounds - 1  # the first step has been taken
    while run_state.end is None:
        yield from local_steps(steps)
        x = replica.snapshot(fragment)
        e.mul_(settings.error_decay).add_(theta).sub_(x.values)
        if not x.weight:
            # The replica has NaN or Inf, which must not stay in the error feedback.
            e.zero_()
        d = codec.take(e, x.values)

        messages = yield from _all_gather(d, x.weight, ranks)
        if messages is None:
            return
        outcome = yield AllReduceMean(replica.empty_contribution())  # only the status header
        run_state.agree(outcome)

        healthy = {message.source: message.values for message in messages if message.weight}
        if healthy:
            codec.outer_step(theta, healthy, settings.outer_lr)
            replica.overwrite(fragment, AllReduceResult(theta))
        replica.counters.count_exchange()
        steps = run_state.local_steps_between_rounds


def _all_gather(
    values: Tensor, weight: float, ranks: range
) -> Generator[Request, Answer, list[ReceivedMessage] | None]:
    """Sends `values` to all `ranks`. Returns their messages, or None if this rank shuts down."""
    for peer in ranks:
        yield Send(peer, MessageChannel.COMPUTE, values, weight)
    messages = []
    # The order is the same on all ranks, so that their sums are bit-identical.
    for peer in ranks:
        message = yield Receive(peer, has_model=False)
        if isinstance(message, StopResponse):
            return None
        messages.append(message)
    return messages


class TopKCodec:
    """Encodes and decodes the messages of SparseLoCo.

    A message has three parts: the model's buffers in float32, two bfloat16 magnitudes per block,
    and k packed entries per block.
    """

    def __init__(self, size: int, buffers: int, top_k: int):
        """Creates a codec for `size` values, of which the last `buffers` are not compressed."""
        self._size = size - buffers
        self._blocks = math.ceil(self._size / BLOCK)
        self._k = min(top_k, self._size)
        buffer_bytes = buffers * torch.float32.itemsize
        magnitude_bytes = 2 * self._blocks * torch.bfloat16.itemsize
        entry_bytes = math.ceil(self._blocks * self._k * ENTRY_BITS / 8)
        self._parts = [buffer_bytes, magnitude_bytes, entry_bytes]
        self.nbytes = sum(self._parts)

    def take(self, e: Tensor, x: Tensor) -> Tensor:
        """Returns a message with the largest entries of `e` and the buffers of `x`.

        The entries are subtracted from `e` in place.
        """
        padding = -self._size % BLOCK
        blocks = torch.nn.functional.pad(e[: self._size], (0, padding)).view(-1, BLOCK)
        sizes, indices = blocks.abs().topk(self._k, sorted=False)  # (blocks, k)

        # Each block has two magnitudes: the mean of its small entries, and that of its large ones.
        is_large = sizes > sizes.mean(1, keepdim=True)
        small = _masked_row_means(sizes, ~is_large)
        large = _masked_row_means(sizes, is_large)
        magnitudes = torch.stack([small, large], 1)  # (blocks, 2)

        is_negative = blocks.gather(1, indices) < 0
        entries = 4 * indices + 2 * is_negative + is_large  # see ENTRY_BITS
        parts = (x[self._size :].float(), magnitudes.bfloat16(), _pack_entries(entries))
        message = torch.cat([part.cpu().flatten().view(torch.uint8) for part in parts])

        # Subtracting the decoded message leaves the quantization error in `e` as well.
        indices, values, _ = self._decode(message, e)
        e.index_add_(0, indices, values, alpha=-1.0)
        return message

    def outer_step(self, theta: Tensor, messages: dict[int, Any], alpha: float) -> None:
        """Subtracts `alpha` times the mean of the ranks' entries from `theta`, in place.

        That mean is over the ranks that have sent an entry. The buffers in `theta` are set to their
        mean. Raises PeerError for a malformed message.
        """
        # All messages are checked first, so that an error leaves `theta` unchanged.
        for rank, message in messages.items():
            if message is None or message.dtype != torch.uint8 or message.shape != (self.nbytes,):
                raise PeerError(
                    f"sparseloco: the message of rank {rank} does not have {self.nbytes:,} bytes"
                )
        decoded = [self._decode(message, theta) for message in messages.values()]
        all_indices, all_values, buffers = zip(*decoded, strict=True)
        senders = torch.bincount(torch.cat(all_indices), minlength=self._size)
        for indices, values in zip(all_indices, all_values, strict=True):
            theta.index_add_(0, indices, values / senders[indices], alpha=-alpha)
        theta[self._size :] = sum(buffers) / len(buffers)

    def _decode(self, message: Tensor, like: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the indices and the values of the entries of `message`, and its buffers."""
        # The copies are aligned, which a view with a wider dtype requires.
        buffers, magnitudes, packed = (part.clone() for part in message.split(self._parts))
        magnitudes = magnitudes.view(torch.bfloat16).view(-1, 2)
        entries = _unpack_entries(packed, self._blocks, self._k)

        signs = 1 - (entries & 2)
        values = magnitudes.gather(1, entries & 1) * signs
        indices = entries // 4 + BLOCK * torch.arange(self._blocks)[:, None]
        is_value = indices < self._size  # and not the padding of the last block
        return (
            indices[is_value].to(like.device),
            values[is_value].to(like),
            buffers.view(torch.float32).to(like),
        )


def _masked_row_means(values: Tensor, mask: Tensor) -> Tensor:
    """Returns the mean of the selected `values` of each row, or 0 if `mask` selects none."""
    return (values * mask).sum(1) / mask.sum(1).clamp_min(1)


def _pack_entries(entries: Tensor) -> Tensor:
    """Returns bytes that hold the lowest ENTRY_BITS bits of each entry, without gaps."""
    words = entries.cpu().numpy().astype(np.int16)
    bits = (words[..., None] >> np.arange(ENTRY_BITS, dtype=np.int16)) & 1
    return torch.from_numpy(np.packbits(bits))


def _unpack_entries(packed: Tensor, blocks: int, k: int) -> Tensor:
    """Undoes `_pack_entries`, and returns a tensor of shape (blocks, k)."""
    bits = np.unpackbits(packed.numpy(), count=blocks * k * ENTRY_BITS)
    place_values = 2 ** np.arange(ENTRY_BITS)
    return torch.from_numpy(bits.reshape(blocks, k, ENTRY_BITS) @ place_values)
