"""The rows of accuracy/ablation.py: how each mechanism is switched off, and where that is measured.

A new mechanism or fitted constant of the update rule needs a row here.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from lasgd.core.status.weighting import SpeedWeighting

CORE = "lasgd.core."
BOOST = CORE + "update_rule.boost_preconditioner"
CONTROLLER = CORE + "collectives.controller"
FORMAT = CORE + "agreement.round_plan"
MOMENTUM = CORE + "update_rule.outer_momentum"
SPEEDS = CORE + "status.weighting"
OVERRIDE = "lasgd.runtime.optimizer.hyperparameters"

UNEQUAL = "1, 1/4, 1/4, 1/4"
VERY_UNEQUAL = "1, 1/10, 1/10, 1/10"
EXPONENT_CASES = ["transformer | 6 ranks", "words | 6 ranks", "words | 16 ranks, D = 19"]


class Mechanism(NamedTuple):
    """A part of the update rule, or one of its constants."""

    patches: Mapping[str, Any]
    """The values that switch it off, by the dotted name of what they replace."""
    cases: Sequence[str]
    """The runs in which it should matter most, as "task | cluster"."""
    source: Sequence[str] = ()
    """The modules, classes and functions that exist only for it. A constant has none."""


def _no_factor(*_: Any) -> float:
    return 1.0


def _nothing(*_: Any) -> None:
    return None


MECHANISMS = {
    # Momentum and local hyperparameters
    "outer momentum": Mechanism(
        {f"{MOMENTUM}.MAX_LOCAL_MOMENTUM": 1.0, f"{MOMENTUM}.MAX_OUTER_MOMENTUM_WITH_ADAM": 0.0},
        ["transformer | 4 ranks, D = 400", "convnet | 4 ranks", "convnet | 4 ranks, D = 400"],
        [MOMENTUM],
    ),
    "Adam's local beta1: the user's instead of 0.5": Mechanism(
        {f"{MOMENTUM}.MAX_LOCAL_MOMENTUM": 1.0},
        ["transformer | 4 ranks", "transformer | 4 ranks, D = 400"],
    ),
    "Adam's outer momentum: 0.9 instead of 0.65": Mechanism(
        {f"{MOMENTUM}.MAX_OUTER_MOMENTUM_WITH_ADAM": 1.0},
        ["transformer | 4 ranks", "transformer | 4 ranks, D = 19"],
    ),
    "Muon's local momentum: the user's instead of 0.85": Mechanism(
        {f"{MOMENTUM}.MAX_LOCAL_MUON_MOMENTUM": 1.0},
        ["gpt-muon | 4 ranks", f"gpt-muon | {UNEQUAL}"],
    ),
    "Adam's factor n^(3/8)": Mechanism(
        {f"{MOMENTUM}.ADAM_LR_EXPONENT": 0.0}, ["transformer | 4 ranks", "words | 4 ranks"]
    ),
    "Adam's exponent: 1/4 instead of 3/8": Mechanism(
        {f"{MOMENTUM}.ADAM_LR_EXPONENT": 1 / 4}, EXPONENT_CASES
    ),
    "Adam's exponent: 1/2 instead of 3/8": Mechanism(
        {f"{MOMENTUM}.ADAM_LR_EXPONENT": 1 / 2}, EXPONENT_CASES
    ),
    "longer steps for embedding tables": Mechanism(
        {f"{MOMENTUM}.RARE_ROWS_LR_EXPONENT": 0.0},
        [
            "words | 4 ranks",
            "words | 16 ranks, D = 400",
            "factorization | 4 ranks",
            "factorization-adagrad | 4 ranks",
        ],
        [
            f"{MOMENTUM}.rare_row_hyperparameters",
            f"{OVERRIDE}._has_rare_rows",
            f"{OVERRIDE}.HyperparameterOverride._find_tables",
        ],
    ),
    "longer steps for parameters that rarely have a gradient": Mechanism(
        {f"{OVERRIDE}.sparse_lr_scale": _no_factor},
        ["rare-head | 4 ranks"],
        [
            f"{MOMENTUM}.sparse_lr_scale",
            f"{MOMENTUM}.sparse_hyperparameters",
            f"{OVERRIDE}._gradient_probability",
            f"{OVERRIDE}.HyperparameterOverride._count_gradient_intervals",
            f"{OVERRIDE}.HyperparameterOverride._update_scale",
        ],
    ),
    "less outer momentum for 16-bit parameters": Mechanism(
        {f"{MOMENTUM}.has_low_precision": _nothing},
        ["bfloat16 | 4 ranks"],
        [f"{MOMENTUM}.has_low_precision", f"{MOMENTUM}.with_precisions"],
    ),
    "the rules for Adagrad and RMSprop": Mechanism(
        {f"{MOMENTUM}.RULES": {}},
        ["factorization-adagrad | 4 ranks", "perceptron-rmsprop | 4 ranks"],
    ),
    "at least four fragments": Mechanism(
        {"lasgd.algorithms.registry.MIN_FRAGMENTS": 1},
        ["transformer | 4 ranks", "convnet | 4 ranks"],
    ),
    # The boost
    "boost": Mechanism(
        {f"{MOMENTUM}.DEFAULT_BOOST": 0.0},
        ["convnet | 8 ranks, D = 19", "convnet | 16 ranks, D = 19"],
        [
            BOOST,
            f"{MOMENTUM}.boost_strength",
            f"{CORE}update_rule.latest_mean.LatestMean.apply_boost",
        ],
    ),
    "the boost's strength: 1.5 instead of 3": Mechanism(
        {f"{MOMENTUM}.DEFAULT_BOOST": 1.5}, ["convnet | 6 ranks"]
    ),
    "damping of a boost that oscillates": Mechanism(
        {f"{BOOST}.STEADY_FLIP_RATE": 100.0, f"{BOOST}.MAX_FLIP_RATE": 101.0},
        ["convnet | 8 ranks, D = 19", "convnet | 16 ranks, D = 19", "regression | 8 ranks, D = 19"],
        [f"{BOOST}.SignFlipCounter", f"{BOOST}.max_steadiness", f"{BOOST}._Batch.sample"],
    ),
    "the boost's whitening: a damping of 1 instead of 0.01": Mechanism(
        {f"{BOOST}.DAMPING": 1.0}, ["convnet | 8 ranks, D = 19", "convnet | 16 ranks, D = 19"]
    ),
    "no boost below five ranks": Mechanism(
        {f"{MOMENTUM}.MIN_RANKS_FOR_BOOST": 2}, ["convnet | 4 ranks", "convnet | 4 ranks, D = 19"]
    ),
    # Unequal ranks
    "weighting by speed": Mechanism(
        {f"{SPEEDS}.EQUAL_SPEED": 0.0},
        [f"transformer | {VERY_UNEQUAL}", f"convnet | {UNEQUAL}"],
        [f"{SPEEDS}.SpeedWeighting", f"{SPEEDS}.RecentSteps"],
    ),
    "longer steps on slow ranks": Mechanism(
        {f"{SPEEDS}.MAX_LR_SCALE": 1.0}, [f"transformer | {UNEQUAL}", f"convnet | {UNEQUAL}"]
    ),
    "the limit of 1.25 on steps without outer momentum": Mechanism(
        {f"{SPEEDS}.MAX_LR_SCALE_WITHOUT_MOMENTUM": math.inf},
        [
            "convnet-plain | 1, and 3 at 0.5",
            "convnet-plain | 1, and 7 at 0.4",
            "regression-plain | 1, and 7 at 0.4",
        ],
    ),
    "another rule for speeds without outer momentum": Mechanism(
        {f"{CORE}agreement.run_state.SpeedWeighting": lambda is_enabled, _: SpeedWeighting(True)},
        [
            f"convnet-plain | {UNEQUAL}",
            f"convnet-plain | {VERY_UNEQUAL}",
            f"regression-plain | {UNEQUAL}",
        ],
    ),
    "the least weight of a rank": Mechanism(
        {f"{SPEEDS}.MIN_TOTAL_WEIGHT": 1e-6},
        [f"convnet-plain | {VERY_UNEQUAL}", "transformer | 2 ranks, with a pause"],
    ),
    "nearly equal speeds count as equal": Mechanism(
        {f"{SPEEDS}.EQUAL_SPEED": 1.0}, ["transformer | 4 ranks", "words | 4 ranks"]
    ),
    "the window of speeds: 200 steps instead of 20": Mechanism(
        {f"{SPEEDS}.WINDOW_STEPS": 200.0},
        [f"transformer | {UNEQUAL}, swapped", "transformer | 2 ranks, with a pause"],
    ),
    "the first steps do not decide the speeds": Mechanism(
        {f"{SPEEDS}.INITIAL_STEPS": 0.0, f"{SPEEDS}.MIN_TIMED_STEPS": 0},
        [f"transformer | {VERY_UNEQUAL}", f"convnet | {VERY_UNEQUAL}"],
    ),
    "the others carry the momentum of a rank without an update": Mechanism(
        {f"{FORMAT}.RoundFormat.update_senders": _nothing},
        [f"transformer | {VERY_UNEQUAL}", f"transformer | {UNEQUAL}, D = 400"],
        [f"{FORMAT}.RoundFormat.update_senders"],
    ),
    # Slow links
    "int8": Mechanism(
        {f"{CONTROLLER}._INT8_LIMITS": dict.fromkeys(["fp32", "int8"], (math.inf, 0.0))},
        ["transformer | 4 ranks, D = 19", "convnet | 4 ranks, D = 19"],
        [f"{CORE}collectives.codec_implementations.Int8Codec"],
    ),
    "sparse rounds": Mechanism(
        {f"{CONTROLLER}.MIN_SPARSE_ELEMENTS": math.inf},
        ["transformer | 4 ranks, D = 400", "convnet | 4 ranks, D = 400"],
        [f"{CORE}collectives.codec_implementations", CONTROLLER, FORMAT],
    ),
    "the length of sparse rounds: 4 steps instead of 0.8": Mechanism(
        {f"{CONTROLLER}.MIN_PAYLOAD_STEPS": 4.0},
        ["transformer | 4 ranks, D = 400", "words | 4 ranks, D = 400"],
    ),
    "the length of sparse rounds: one latency instead of four": Mechanism(
        {f"{CONTROLLER}.PAYLOAD_FACTOR": 1.0}, ["transformer | 2 ranks, D = 400, with latency"]
    ),
    "the threshold of sparse rounds: 128 steps instead of 32": Mechanism(
        {f"{CONTROLLER}.SPARSE_STEPS": 128.0, f"{CONTROLLER}.DENSE_STEPS": 80.0},
        ["transformer | 2 ranks, D = 60"],
    ),
    "small first rounds that measure the link": Mechanism(
        {f"{CONTROLLER}.CommunicationController.probe": _nothing},
        ["transformer | 2 ranks, D = 400"],
        [f"{CONTROLLER}.CommunicationController.probe"],
    ),
    "ending with the latest mean": Mechanism(
        {f"{CORE}agreement.end_plan.MIN_END_S": math.inf},
        ["transformer | 2 ranks, D = 400"],
        [
            f"{FORMAT}.RoundFormat.exact_average_s.fget",
            f"{CORE}agreement.end_plan.EndPlan.limit_final_average",
        ],
    ),
    "rescaling of small updates": Mechanism(
        {f"{CORE}update_rule.scales.MIN_EXPONENT": math.inf},
        ["constant | 2 ranks, D = 400"],
        [f"{CORE}update_rule.scales"],
    ),
    "Adam's extra gain in sparse rounds": Mechanism(
        {f"{OVERRIDE}.extra_sparse_gain": _no_factor},
        ["gpt | 4 ranks, D = 400", "transformer | 4 ranks, D = 400"],
        [
            f"{MOMENTUM}.extra_sparse_gain",
            f"{OVERRIDE}.HyperparameterOverride.extra_gain",
            f"{OVERRIDE}.HyperparameterOverride._shortens_steps",
        ],
    ),
    "the limits of the gain and the steps beyond four ranks": Mechanism(
        {f"{MOMENTUM}.MAX_SPARSE_GAIN": math.inf},
        ["words | 16 ranks, D = 400", "transformer | 8 ranks, D = 400"],
        [f"{MOMENTUM}.many_ranks_lr_scale"],
    ),
    "decay of unsent progress": Mechanism(
        {f"{FORMAT}.UNSENT_LIFETIME_STEPS": math.inf},
        ["gpt | 4 ranks, D = 400", "convnet | 4 ranks, D = 400", "words | 4 ranks, D = 4,000"],
        [f"{FORMAT}.RoundFormat.decay.fget"],
    ),
}
