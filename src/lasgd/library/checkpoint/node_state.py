"""Moves checkpoint state between a node's leader, which handles the files, and its followers."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.library.checkpoint.stateful import optimizers_in, plain_state
from lasgd.library.checkpoint.storage import Shard
from lasgd.library.common.devices import HostCopies
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S
from lasgd.library.runtime.nodes.node_roles import NodeFollower, NodeLeader, NodeRank
from lasgd.library.runtime.nodes.node_weights import sharded_like, unsharded
from lasgd.library.runtime.rank_runtime import RankRuntime


class StateExchange:
    """The exchange of a lone rank, which has all of its state.

    In the subclasses for a node, the `wait_` methods are collective over the node's ranks.
    """

    def saved_model(self, model: torch.nn.Module) -> torch.nn.Module:
        """Returns the module whose state is saved for the script's `model`."""
        return model

    def wait_collected(self, objects: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the entries of a checkpoint that depend on other ranks of the node."""
        return {}

    def wait_distributed(self, read: Callable[[], Shard], objects: Mapping[str, Any]) -> Shard:
        """Returns this rank's form of the shard that `read` returns on the member."""
        return read()

    def wait_model_distributed(self) -> None:
        """Gives all ranks of the node the model that the member has loaded."""


class _NodeExchange(StateExchange):
    """What the leader and the followers of a node have in common."""

    def __init__(self, role: NodeRank):
        self._node = role.node
        self._weights = role.weights

    def saved_model(self, model: torch.nn.Module) -> torch.nn.Module:
        return self._weights.whole

    def wait_collected(self, objects: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the whole state of sharded optimizers, and what followers have of their own."""
        self._node.wait_gathered("a checkpoint", None)
        self._weights.wait_collected()
        entries = {}
        if self._weights.is_sharded:  # under DDP, the leader's optimizers have the whole state
            for name, optimizer in optimizers_in(objects).items():
                entries[name] = self._wait_unsharded(optimizer)
        payloads = self._node.wait_gathered_bytes(_serialize(self._own_state(objects)))
        entries["followers"] = [_deserialize(payload) for payload in payloads[1:]]
        return entries

    def wait_distributed(self, read: Callable[[], Shard], objects: Mapping[str, Any]) -> Shard:
        shard = self._wait_shard(read)
        for name, optimizer in optimizers_in(objects).items():
            if name in shard:
                _wait_sharded(optimizer, shard[name]["state"])
        return shard

    def wait_model_distributed(self) -> None:
        self._weights.wait_distributed(self._weights.tensors())

    def _wait_unsharded(self, optimizer: Optimizer) -> dict[str, Any]:
        state = optimizer.state_dict()
        whole = {}
        # Unsharding is collective, so followers do it too, although they keep nothing.
        for index, values in state["state"].items():
            whole[index] = {key: self._keep(unsharded(value)) for key, value in values.items()}
        return state | {"state": whole}

    def _keep(self, value: Any) -> Any:
        """Returns what this rank keeps of an unsharded value."""
        raise NotImplementedError

    def _own_state(self, objects: Mapping[str, Any]) -> Any:
        """Returns what the leader saves for this rank, besides the model and the optimizers."""
        return {}

    def _wait_shard(self, read: Callable[[], Shard]) -> Shard:
        raise NotImplementedError


class _LeaderExchange(_NodeExchange):
    def _keep(self, value: Any) -> Any:
        copies = HostCopies()
        state = plain_state(value, copies)
        copies.wait()
        return state

    def _wait_shard(self, read: Callable[[], Shard]) -> Shard:
        shard = read()
        # The model travels over the node's process group, and only the leader averages.
        message = {name: state for name, state in shard.items() if name != "model"}
        if shard:
            entries = shard["averaging"].items()
            message["averaging"] = {
                key: value for key, value in entries if not isinstance(value, Tensor)
            }
        payload = _serialize(message)
        self._node.wait_gathered("resume", len(payload))
        buffer = torch.frombuffer(bytearray(payload), dtype=torch.uint8)
        self._node.transport.wait_broadcast(buffer, 0, MAX_TIMEOUT_S)
        return shard


class _FollowerExchange(_NodeExchange):
    def __init__(self, role: NodeRank, runtime: RankRuntime):
        super().__init__(role)
        self._runtime = runtime

    def _keep(self, value: Any) -> Any:
        return None

    def _own_state(self, objects: Mapping[str, Any]) -> Any:
        # The only shard of an elastic run may be loaded by any node, so it has no such state.
        if self._runtime.group.is_elastic:
            return {}
        states = {}
        for name, stateful in objects.items():
            if name != "model" and not isinstance(stateful, Optimizer):
                states[name] = plain_state(stateful.state_dict())
        return states

    def _wait_shard(self, read: Callable[[], Shard]) -> Shard:
        size = self._node.wait_first("resume", None)
        buffer = torch.frombuffer(bytearray(size), dtype=torch.uint8)
        self._node.transport.wait_broadcast(buffer, 0, MAX_TIMEOUT_S)
        shard = _deserialize(buffer.numpy().data)
        if not shard:
            return shard
        saved = shard.get("followers", ())
        has_same_size = len(saved) == len(self._node.ranks) - 1
        if has_same_size and saved[self._node.local_rank - 1]:
            states = saved[self._node.local_rank - 1]
        else:
            # The leader's random state would give both ranks the same dropout masks, so this rank
            # keeps its own.
            states = {"rng": {}}
        return shard | states


def create_exchange(runtime: RankRuntime) -> StateExchange:
    """Returns the exchange for the rank's role."""
    role = runtime.role
    if isinstance(role, NodeLeader):
        return _LeaderExchange(role)
    if isinstance(role, NodeFollower):
        return _FollowerExchange(role, runtime)
    return StateExchange()


def _wait_sharded(optimizer: Optimizer, state: dict[int, dict[str, Any]]) -> None:
    """Shards the tensors in a whole optimizer `state` like their parameters, in place."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for index, parameter in enumerate(parameters):
        if not hasattr(parameter, "device_mesh"):
            continue
        values = state.get(index, {})
        for key, value in values.items():
            if isinstance(value, Tensor) and value.shape == parameter.shape:
                values[key] = sharded_like(parameter, value)


def _serialize(value: Any) -> bytes:
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return buffer.getvalue()


def _deserialize(payload: Any) -> Any:
    return torch.load(io.BytesIO(payload), map_location="cpu", weights_only=True)
