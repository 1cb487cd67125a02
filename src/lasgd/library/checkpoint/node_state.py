"""Moves checkpoint state between the leader of a multi-GPU node, which handles the files, and its followers."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.library.checkpoint.stateful import plain_state
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S
from lasgd.library.runtime.averaging import Averaging
from lasgd.library.runtime.data.local_loader import estimate_states
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.nodes.node_weights import sharded_like, unsharded


def wait_collected(
    node: MultiGpuNode, averaging: Averaging, objects: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the leader's entries of a checkpoint that depend on its followers. Collective.

    These are the whole state of sharded optimizers, and in a static run, what each follower has of
    its own.
    """
    assert node.weights is not None
    node.wait_gathered("a checkpoint", None)
    node.weights.wait_collected()
    entries = {}
    own = {}
    keeps_own = node.is_follower and averaging.group.policy.shards_checkpoints
    for name, each in objects.items():
        if isinstance(each, Optimizer) and node.weights.is_sharded:
            state = entries[name] = each.state_dict()
            state["state"] = {
                index: {key: _on_leader(node, unsharded(value)) for key, value in values.items()}
                for index, values in state["state"].items()
            }
        elif keeps_own and name != "model" and not isinstance(each, Optimizer):
            own[name] = plain_state(each.state_dict(), copies=False)
    followers = node.wait_gathered_bytes(_serialize(own and [own, averaging.loader_state()]))[1:]
    return entries | {"followers": list(map(_deserialize, followers))}


def wait_distributed(
    node: MultiGpuNode, shard: dict[str, Any], objects: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns this rank's form of the checkpoint `shard` that the leader has loaded, if any.

    Collective.
    """
    message = {name: state for name, state in shard.items() if name != "model"}
    if shard:
        message["averaging"] = {
            key: v for key, v in shard["averaging"].items() if not isinstance(v, Tensor)
        }
    payload = _serialize(message)
    size = node.wait_gathered("resume", len(payload))[0]
    buffer = torch.frombuffer(bytearray(size if node.is_follower else payload), dtype=torch.uint8)
    node.transport.wait_broadcast(buffer, 0, MAX_TIMEOUT_S)
    if node.is_follower and (shard := _deserialize(buffer.numpy().data)):
        saved = shard.get("followers", ())
        estimate = estimate_states([shard["averaging"]["loaders"]], 1)
        own = saved[node.local_rank - 1] if len(saved) == len(node.ranks) - 1 else None
        states, shard["averaging"]["loaders"] = own or ({"rng": {}}, estimate)
        shard |= states
    for name, optimizer in objects.items():
        if isinstance(optimizer, Optimizer) and name in shard:
            parameters = [
                parameter for group in optimizer.param_groups for parameter in group["params"]
            ]
            for index, parameter in enumerate(parameters):
                values = (
                    shard[name]["state"].get(index, {}) if hasattr(parameter, "device_mesh") else {}
                )
                for key, value in values.items():
                    if isinstance(value, Tensor) and value.shape == parameter.shape:
                        values[key] = sharded_like(parameter, value)
    return shard


def _on_leader(node: MultiGpuNode, value: Any) -> Any:
    return None if node.is_follower else plain_state(value, copies=True)


def _serialize(value: Any) -> bytes:
    torch.save(value, buffer := io.BytesIO())
    return buffer.getvalue()


def _deserialize(payload: Any) -> Any:
    return torch.load(io.BytesIO(payload), map_location="cpu", weights_only=True)
