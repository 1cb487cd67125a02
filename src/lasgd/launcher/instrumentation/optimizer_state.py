"""The part of the optimizers' state that a helper needs in order to take the main program's steps.

Adam's second moment remembers about a thousand steps. A helper that begins without it, late in a
training whose gradients have shrunk, would take steps that are many times too long.
"""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor

from lasgd.launcher.instrumentation.stage import Stage, is_plain
from lasgd.library.core.update_rule.optimizer_rules import Rule, rule_of
from lasgd.library.core.update_rule.outer_momentum import ADAM_LR_EXPONENT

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


def restore_second_moments(stage: Stage, ranks: float, steps: int) -> None:
    """Removes the noise of `steps` partial batches from Adam's second moments.

    With helpers, a higher learning rate compensates for it. A program that continues alone would
    take shorter steps than its own, for as long as the moments remember.
    """
    for optimizer in stage.optimizers:
        if rule_of(optimizer) is not Rule.ADAM:
            continue
        for group in optimizer.param_groups:
            beta = float(group["betas"][1])
            for parameter in group["params"]:
                state = optimizer.state.get(parameter, {})
                if "exp_avg_sq" in state:
                    # Those steps have contributed this fraction of the moving average.
                    fraction = min(1.0, (1 - beta**steps) / (1 - beta ** float(state["step"])))
                    state["exp_avg_sq"].div_(ranks ** (2 * ADAM_LR_EXPONENT * fraction))


def _state_tensors(stage: Stage) -> Iterator[tuple[str, str, Tensor]]:
    for index, optimizer in enumerate(stage.optimizers):
        for owner, parameter in stage.parameters.items():
            for name, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor) and is_plain(value):
                    key = f"optimizer {index} {owner} {name} {list(value.shape)} {value.dtype}"
                    yield key, name, value
