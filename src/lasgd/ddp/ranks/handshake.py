"""Compares the ranks and measures their link, through the program's own process group."""

from __future__ import annotations

import statistics
import time
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, Amount, decode_all, encode
from lasgd.version import __version__

MESSAGE_BYTES = 256
MIN_PROBE_BYTES = 2**12
MAX_PROBE_BYTES = 2**24
MAX_PROBE_GROWTH = 8
"""A rate limiter passes a small probe at full speed, which says nothing about a larger one."""
MIN_PROBE_S = 0.15
PROBE_LATENCIES = 5
"""To measure the bandwidth, an all-reduce must take MIN_PROBE_S, and this many latencies."""
FAST_TIMINGS = 5
"""A link on which even the largest probe is shorter than that is timed this often."""
MIN_BUSY_SHARE = 0.75
"""A process that computes for this share of the largest probe counts as its bottleneck."""


class AllReduceCost(NamedTuple):
    """The latency of a minimal all-reduce, and the throughput of a large all-reduce."""

    latency_s: float
    bytes_per_s: float
    is_cpu_bound: bool = False
    """Whether a CPU has limited the throughput, and not the link."""

    def duration_s(self, n_bytes: int) -> float:
        """Returns the expected duration of an all-reduce of `n_bytes`."""
        return self.latency_s + n_bytes / self.bytes_per_s


class Handshake:
    """Collectives on a process group of the program, with that group's timeout."""

    def __init__(self, group: Any, device: torch.device):
        self._group = group
        supports_cpu = dist.distributed_c10d.get_backend(group) in ("gloo", "lasgd")
        self._device = "cpu" if supports_cpu else device

    def wait_compared(self, mode: str, wire: str, bits: int, tensors: Sequence[Tensor]) -> None:
        """Raises ConfigurationError unless all ranks have the same lasgd, settings and model."""
        # PyTorch's class begins by gathering its number of parameters. This collective matches
        # that all-gather, so a rank without lasgd raises an error too, and does not hang.
        counts = self._wait_all_gather(torch.tensor([-1]))
        for rank, count in enumerate(counts):
            if count >= 0:
                raise ConfigurationError(
                    f"rank {rank} uses PyTorch's DistributedDataParallel. Use lasgd's class or "
                    "`-m lasgd.ddp` on all ranks"
                )
        shapes = [(tensor.shape, tensor.dtype, tensor.requires_grad) for tensor in tensors]
        elements = sum(tensor.numel() for tensor in tensors)
        own = {
            "version of lasgd": f"{__version__} (protocol {PROTOCOL_VERSION})",
            "mode (LASGD_DDP)": mode,
            "wire format (LASGD_WIRE)": wire,
            "LASGD_GRADIENT_BITS": str(bits or "none"),
            "model": f"{elements:,} elements (shape checksum {zlib.crc32(str(shapes).encode()):x})",
        }
        rows = self.wait_gathered(own, dict[str, str])
        for name, expected in rows[0].items():
            for rank, row in enumerate(rows):
                if row.get(name) != expected:
                    raise ConfigurationError(
                        f"the ranks disagree on the {name}: rank 0 has {expected}, and rank {rank} "
                        f"has {row.get(name)}. Use the same {name} on all ranks"
                    )

    def wait_gathered(self, value: Any, schema: Any) -> list[Any]:
        """Returns every rank's `value`, whose JSON has at most MESSAGE_BYTES."""
        message = bytearray(encode(value).ljust(MESSAGE_BYTES))
        rows = self._wait_all_gather(torch.frombuffer(message, dtype=torch.uint8))
        payloads = [bytes(row.tolist()) for row in rows]
        return decode_all(payloads, range(len(rows)), "its handshake", schema=schema)

    def wait_cost(self) -> AllReduceCost:
        """Times all-reduces of growing size, for about a second. All ranks get the same result."""
        latency_s = min(self._wait_timed(4), self._wait_timed(4))
        long_s = max(MIN_PROBE_S, PROBE_LATENCIES * latency_s)
        n_bytes = MIN_PROBE_BYTES
        while True:
            begin_s = time.perf_counter()
            begin_cpu_s = time.process_time()
            duration_s = self._wait_timed(n_bytes)
            if duration_s > long_s:  # a busy machine must not look like a slow link
                duration_s = min(duration_s, self._wait_timed(n_bytes))
            if duration_s > long_s or n_bytes >= MAX_PROBE_BYTES:
                break
            # Each probe takes some round trips, so it grows by as much as would not be too long.
            growth = min(MAX_PROBE_GROWTH, max(2, int(long_s / duration_s)))
            n_bytes = min(MAX_PROBE_BYTES, growth * n_bytes)
        if duration_s <= long_s:  # one short timing says little, and may decide for the whole run
            further_s = [self._wait_timed(n_bytes) for _ in range(FAST_TIMINGS - 1)]
            duration_s = statistics.median([duration_s, *further_s])
        cpu_s = time.process_time() - begin_cpu_s
        is_busy = cpu_s > MIN_BUSY_SHARE * (time.perf_counter() - begin_s)
        is_cpu_bound = n_bytes >= MAX_PROBE_BYTES and any(self.wait_gathered(is_busy, bool))
        # On a fast link with a long delay, the transfer may be lost in the noise of the latency.
        transfer_s = max(duration_s - latency_s, duration_s / 2)
        return AllReduceCost(latency_s, n_bytes / transfer_s, is_cpu_bound)

    def _wait_timed(self, n_bytes: int) -> float:
        values = torch.zeros(n_bytes // 4, dtype=torch.float32, device=self._device)
        begin_s = time.perf_counter()
        dist.all_reduce(values, group=self._group)
        values[0].item()  # waits for a GPU
        return max(self.wait_gathered(time.perf_counter() - begin_s, Amount))

    def _wait_all_gather(self, own: Tensor) -> list[Tensor]:
        own = own.to(self._device)
        rows = [torch.empty_like(own) for _ in range(self._group.size())]
        dist.all_gather(rows, own, self._group)
        return rows
