"""Compares the replicas of real ranks after a run."""

import lasgd


def wait_identical(averaging: lasgd.Averaging, timeout_s: float) -> bool:
    """Returns whether the averaged tensors have the same SHA-256 on all ranks.

    Collective, between the final average and `close`. It does not support multi-rank nodes.
    """
    runtime = averaging.runtime
    own = runtime.replica.layout.content_digest()
    return len(set(runtime.group.wait_gather("digest", own, timeout_s, schema=str))) == 1
