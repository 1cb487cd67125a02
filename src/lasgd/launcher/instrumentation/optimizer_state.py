"""The part of the optimizers' state that a helper needs in order to take the main program's steps.

Adam's second moment remembers about a thousand steps. A helper that begins without it, late in a
training whose gradients have shrunk, would take steps that are many times too long.
"""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor

from lasgd.launcher.instrumentation.stage import Stage, is_plain

MAX_YOUNG_STEPS = 32
"""A state with at most this many steps is not worth sending, because a helper's is soon as good."""

_MOMENTA = ("exp_avg", "momentum_buffer")  # they remember only a few steps, so they are not sent


def lasting_state(stage: Stage) -> dict[str, Tensor]:
    """Returns the tensors that helpers copy, with keys like those of `Stage.untrained_tensors`."""
    return {key: tensor for key, name, tensor in _state_tensors(stage) if name not in _MOMENTA}


def is_young(stage: Stage) -> bool:
    """Returns whether the optimizers are known to have taken few steps, also before a resume."""
    for optimizer in stage.optimizers:
        state = next(iter(optimizer.state.values()), {})
        if not isinstance(state, dict) or float(state.get("step", "inf")) > MAX_YOUNG_STEPS:
            return False
    return True


def reset_momenta(stage: Stage) -> None:
    """Zeroes the rest of the state, which a helper has gathered on batches that do not count."""
    for _, name, tensor in _state_tensors(stage):
        if name in _MOMENTA:
            tensor.data.zero_()


def _state_tensors(stage: Stage) -> Iterator[tuple[str, str, Tensor]]:
    for index, optimizer in enumerate(stage.optimizers):
        for owner, parameter in stage.parameters.items():
            for name, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor) and is_plain(value):
                    key = f"optimizer {index} {owner} {name} {list(value.shape)} {value.dtype}"
                    yield key, name, value
