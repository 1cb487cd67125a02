"""Compares the replicas of real ranks after a run."""

from __future__ import annotations

import lasgd
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.runtime.nodes.node_roles import NodeRank


def wait_identical(averaging: lasgd.Averaging, timeout_s: float) -> bool:
    """Returns whether the averaged tensors have the same SHA-256 on all ranks.

    Collective, between the final average and `close`.
    """
    runtime = averaging.runtime
    role = runtime.role
    own = runtime.replica.layout.content_digest()
    is_equal = len(set(runtime.group.wait_gather("digest", own, timeout_s, schema=str))) == 1
    if not isinstance(role, NodeRank):
        return is_equal
    # The ranks of a node hold equal tensors only under DDP.
    own = ""
    if role.has_whole_model and not role.averages_a_copy:
        own = FlatLayout(role.module, None, runtime.config.broadcast_buffers).content_digest()
    rows = role.node.wait_gathered("wait_identical", [is_equal, own])
    return all(row == [True, own] for row in rows)
