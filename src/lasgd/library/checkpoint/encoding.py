"""Splits nested state dicts into tensors and JSON, so that a checkpoint needs no pickle.

Numbers, strings, None and lists stand for themselves. Any other value becomes a JSON object whose
only key names its kind:

    {0: torch.ones(3)}   is encoded as   {"dict": [[0, {"tensor": "optimizer/state/0"}]]}
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.library.common.errors import ConfigurationError

AddTensor = Callable[[str, Tensor], None]
"""Receives the name and the values of each dense tensor in a state."""


def encode_state(state: Any, name: str, add_tensor: AddTensor) -> Any:
    """Returns `state` as JSON values, in which tensors have names that begin with `name`.

    Raises ConfigurationError for a value that is neither a tensor nor a plain Python value.
    """
    if isinstance(state, np.generic):
        state = state.item()
    if state is None or isinstance(state, int | float | str):
        return state
    if isinstance(state, list | tuple):
        items = []
        for index, item in enumerate(state):
            items.append(encode_state(item, f"{name}/{index}", add_tensor))
        return items if isinstance(state, list) else {"tuple": items}
    if isinstance(state, Mapping):
        pairs = []
        for key, value in state.items():
            encoded_value = encode_state(value, f"{name}/{key}", add_tensor)
            pairs.append([encode_state(key, name, add_tensor), encoded_value])
        # MultiStepLR keeps its milestones in a Counter, and calls its methods.
        return {"counter" if isinstance(state, Counter) else "dict": pairs}
    if isinstance(state, Tensor):
        return _encode_tensor(state.detach(), name, add_tensor)
    raise ConfigurationError(
        f"a checkpoint cannot hold {name}, which has the type {type(state).__name__}. Keep only "
        "tensors, numbers, strings, lists, tuples and dicts in its state"
    )


def _encode_tensor(tensor: Tensor, name: str, add_tensor: AddTensor) -> Any:
    if tensor.is_sparse:  # the momentum of an embedding with sparse=True
        tensor = tensor.coalesce()
        parts = [tensor.indices(), tensor.values(), list(tensor.shape)]
        return {"sparse": encode_state(parts, name, add_tensor)}
    if tensor.is_complex():
        return {"complex": _encode_tensor(torch.view_as_real(tensor), name, add_tensor)}
    if tensor.is_quantized or tensor.layout is not torch.strided:
        raise ConfigurationError(
            f"a checkpoint cannot hold {name}, which is a quantized or compressed tensor. Keep it "
            "out of the state dict, for example with register_buffer(persistent=False)"
        )
    add_tensor(name, tensor)
    return {"tensor": name}


def decode_state(encoded: Any, tensors: dict[str, Tensor]) -> Any:
    """Undoes `encode_state`, and removes the tensors that it uses from `tensors`.

    The input may come from another machine. If it is invalid, any exception may be raised.
    """
    match encoded:
        case list():
            return [decode_state(item, tensors) for item in encoded]
        case {"tuple": items}:
            return tuple(decode_state(items, tensors))
        case {"dict": pairs}:
            return dict(decode_state(pairs, tensors))
        case {"counter": pairs}:
            return Counter(dict(decode_state(pairs, tensors)))
        case {"tensor": name}:
            # Each is used once, so a small file cannot describe a large state.
            return tensors.pop(name)
        case {"complex": values}:
            return torch.view_as_complex(decode_state(values, tensors))
        case {"sparse": parts}:
            # Operators would access foreign memory if an index were out of range.
            return torch.sparse_coo_tensor(*decode_state(parts, tensors), check_invariants=True)
        case dict():
            raise ValueError("a value is of an unknown kind")
    return encoded
