"""The length of the frames on an emulated link, the share of them that is the ranks' own data, and what may queue.

The kernel uses a timer for each frame, at both ends of a link. With ordinary frames, 4 ranks that use 20 mbit/s both
ways need 2.5e6 / 1514 * 8 = 13,000 timers a second, on the cores on which the ranks compute. So fast links have frames
as long as in data centres.
"""

ORDINARY_BYTES = 1500
MAX_BYTES = 9000
MAX_S = 3.6e-3
"""The longest time that a frame may take; on slow links long frames would take much longer."""

_TCP_BYTES, _ETHERNET_BYTES = 52, 14  # headers: 20 bytes of IP and 32 of TCP with time stamps; 14 around the packet


def mtu_bytes(bandwidth_bytes_per_s: float) -> int:
    """The longest IP packet: 1500 bytes on slow links, up to 9000 bytes from 20 mbit/s on."""
    return round(min(MAX_BYTES, max(ORDINARY_BYTES, MAX_S * bandwidth_bytes_per_s)))


def frame_bytes(bandwidth_bytes_per_s: float) -> int:
    """The longest frame, as the kernel's filter counts it."""
    return mtu_bytes(bandwidth_bytes_per_s) + _ETHERNET_BYTES


def payload_share(bandwidth_bytes_per_s: float) -> float:
    """The share of a link's bandwidth that is left for the ranks' data when frames are full."""
    mtu = mtu_bytes(bandwidth_bytes_per_s)
    return (mtu - _TCP_BYTES) / (mtu + _ETHERNET_BYTES)


def bucket_bytes(bandwidth_bytes_per_s: float) -> tuple[int, int]:
    """Burst and queue limit of the token bucket; at 20 mbit/s, 25 kB and 200 ms of waiting.

    After a pause, a burst passes at once. So it must be small beside a fragment of 150 kB, and beside the pauses
    between rounds, in which the bucket fills again: at most 128 KiB and 10 ms. But it must hold two full frames, or
    nothing passes, and 1 ms, or the kernel wakes up too rarely to reach the rate. The queue holds 200 ms and at least
    64 KiB, because TCP sends that much at once.
    """
    two_frames = 2 * frame_bytes(bandwidth_bytes_per_s)
    ten_ms, one_ms = 1e-2 * bandwidth_bytes_per_s, 1e-3 * bandwidth_bytes_per_s
    burst = round(max(two_frames, min(128 * 1024, ten_ms), one_ms))
    return burst, burst + round(max(64 * 1024, 0.2 * bandwidth_bytes_per_s))
