"""The variants of the update rule for the ablation, each with the cases in which it matters."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from census.runs import Case
from lasgd.algorithms import registry

RULE = "lasgd.averaging.update_rule.hyperparameters."


@dataclass(frozen=True)
class Variant:
    """Replaces objects of the library by their dotted names, or fields of the simulation."""

    cases: Sequence[Case]
    patches: Mapping[str, object] = field(default_factory=dict)
    options: Mapping[str, object] = field(default_factory=dict)


_FLOW = Case("flow", 8)
_EXPERTS = Case("experts", 8)
_FAST_LINK = [Case("experts", 8, 1), Case("conv", 8, 1)]

VARIANTS = {
    "outer momentum: none": Variant(
        [_FLOW, _EXPERTS], options={"algorithm": registry.find("lasgd", {"outer_momentum": 0.0})}
    ),
    "outer momentum: a drift of 2": Variant([_FLOW, _EXPERTS], {RULE + "DRIFT": 2.0}),
    "outer momentum: a drift of 1/8": Variant([_FLOW, _EXPERTS], {RULE + "DRIFT": 0.125}),
    "local momentum: the user's": Variant([_EXPERTS], {RULE + "_local_momenta": lambda *_: {}}),
    "little momentum: with outer momentum": Variant(
        [Case("gan", 8)], {RULE + "MAX_LOCAL_MOMENTUM": 0.499}
    ),
    "several objectives: with outer momentum": Variant(
        [Case("gan_rmsprop", 2), Case("gan_adam", 2)],
        {"lasgd.averaging.optimizer.objectives.ObjectiveMonitor.record_step": lambda *_: None},
    ),
    "slow momentum: 0.5": Variant([Case("muon", 2)], {RULE + "MAX_SLOW_MOMENTUM": 0.5}),
    "slow momentum: the user's": Variant([Case("gpt_lion", 8)], {RULE + "MAX_SLOW_MOMENTUM": 1}),
    "longer steps: none": Variant([_EXPERTS, Case("ratings", 8)], {RULE + "NOISE_EXPONENT": 0}),
    "longer steps: an exponent of 1/2": Variant(
        [_EXPERTS, replace(_FLOW, lr=2)], {RULE + "NOISE_EXPONENT": 0.5}
    ),
    "clipping: ignored": Variant(
        [Case("lstm_clipped", 8)],
        {"lasgd.averaging.optimizer.gradient_monitors.ClippingMonitor.measure": lambda _: None},
    ),
    "16 bits: ignored": Variant(
        [Case("bf16_small_steps", 2)],
        {"lasgd.averaging.optimizer.override.has_low_precision": lambda _: False},
    ),
    "rare head: ignored": Variant([Case("rare_head", 8)], {RULE + "_rarity": lambda *_: 1.0}),
    "sparse rounds: no limit of ranks": Variant(
        [Case("experts", 8, 100), Case("flow", 8, 100)], {RULE + "MAX_SPARSE_RANKS": 64}
    ),
    "unsent progress: no decay": Variant(
        [Case("experts", 4, 1000)], {RULE + "UNSENT_LIFETIME_STEPS": math.inf}
    ),
    "pace: 0.5 steps per round": Variant(_FAST_LINK, options={"steps_per_round": 0.5}),
    "pace: 3 steps per round": Variant(_FAST_LINK, options={"steps_per_round": 3.0}),
    "copies: one per round, as with averages on the host": Variant(
        [Case(task, 8) for task in ("gpt", "conv", "experts", "flow", "gan")],
        {"lasgd.averaging.model.replica.Replica._copies_once": True},
    ),
    "ramp: none": Variant([Case("experts", 2, steps=0.25)], {RULE + "PACE_RAMP_STEPS": 1e-9}),
}
