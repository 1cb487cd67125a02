"""Looks up training algorithms by name."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, ClassVar, Literal

from lasgd.algorithms.baselines import (
    ad_psgd,
    d_psgd,
    osgp,
    parameter_server,
    sgp,
    subroutines,
    sync_sgd,
)
from lasgd.averaging import lasgd
from lasgd.averaging.interface.requests import Requests
from lasgd.averaging.round_options import count_fragments
from lasgd.averaging.update_rule.hyperparameters import MAX_LOCAL_MOMENTUM
from lasgd.elastic.loop.run_plan import AttachArguments
from lasgd.errors import ConfigurationError, unknown_name_error

CoroutineFactory = Callable[..., Requests]
"""Creates one of an algorithm's coroutines from (replica, run_state). The algorithm's settings are
already bound."""

MAX_MOMENTUM_GAIN = 40.0
"""The maximum factor by which local and outer momentum together may amplify a gradient. Momentum
0.9 gives 10; combined with outer momentum 0.8 it gives 50, which is almost certainly a mistake."""


@dataclass(frozen=True)
class Algorithm:
    """A training algorithm: the coroutines that each rank runs, and what they support."""

    name: str
    compute: CoroutineFactory
    """The coroutine that runs on the training thread."""
    communicate: CoroutineFactory | None = None
    """The coroutine that runs all-reduces in the background, if any."""
    exchange: CoroutineFactory | None = None
    """The coroutine that handles point-to-point messages in the background, if any."""
    settings: Any = None
    """The algorithm's own settings, a frozen dataclass; None if it has none."""
    supports_elastic: bool = False
    """True if ranks may join and leave between rounds."""
    averages_gradients: bool = False
    """True if every step waits for the mean gradient, which DDP may compute during the backward
    pass."""
    uses_p2p: bool = False
    """True if ranks exchange updates point-to-point, and all-reduce only the header and the final
    average."""

    adapts_steps: ClassVar[bool] = False
    """Whether the update rule may derive local hyperparameters and an outer momentum."""

    def fragments(
        self, requested: int | Literal["auto"], elements: int, adapts_steps: bool = False
    ) -> int:
        """Returns the number of fragments for a model with `elements` averaged values."""
        return 1

    def steps_per_round(self, requested: float | Literal["auto"]) -> float | Literal["auto"]:
        """Returns the local steps between rounds."""
        return 1.0 if requested == "auto" else requested

    def wire(self, requested: str) -> str:
        """Returns the wire format. Raises ConfigurationError if `requested` is not supported."""
        if requested not in ("fp32", "auto"):
            raise ConfigurationError(
                f"wire format {requested}: {self.name} has no error feedback for quantization. The "
                "format is for lasgd; omit it, or in a comparison set it per entry, as in "
                f"lasgd:wire={requested}"
            )
        return "fp32"

    def check(self, arguments: AttachArguments, is_elastic: bool) -> None:
        """Raises ConfigurationError if these arguments of `attach` need another algorithm."""
        if arguments.config.ddp and not self.averages_gradients:
            raise ConfigurationError(
                f"ddp=True is for algorithms that average gradients, and {self.name} averages "
                "replicas"
            )
        if is_elastic and not self.supports_elastic:
            raise ConfigurationError(
                f"{self.name} does not support elastic runs; remove the lighthouse"
            )

        # Synchronous ranks take equally many steps, so their shards count equally anyway.
        is_weighted = arguments.can_weight or self.is_synchronous
        if arguments.weighting == "shard" and not is_weighted:
            raise ConfigurationError(
                'weighting="shard" scales the learning rate of each rank, so it needs '
                'algorithm="lasgd", adapt_steps=True and optimizers with a numeric learning rate'
            )

    def check_momentum(self, momentum: float) -> None:
        """Raises ConfigurationError if local and outer momentum together are too strong.

        A local `momentum` of up to MAX_LOCAL_MOMENTUM, which splitting the user's momentum
        produces, is always allowed.
        """
        outer = self.outer_momentum
        if not MAX_LOCAL_MOMENTUM < momentum < 1 or not outer:
            return
        gain = 1 / ((1 - momentum) * (1 - outer))
        if gain > MAX_MOMENTUM_GAIN:
            raise ConfigurationError(
                f"momentum {momentum:g} of the optimizer and outer momentum {outer:g} of the mean "
                f"multiply: a gradient would move the mean {gain:.0f} times as far (limit "
                f"{MAX_MOMENTUM_GAIN:g}). Use an optimizer without momentum at the same learning "
                "rate, or lower one of the two"
            )

    @property
    def outer_momentum(self) -> float | None:
        """The configured momentum of LASGD's corrections, or None if it is left to the rule."""
        return None

    @property
    def keeps_mean(self) -> bool:
        """True if replicas must store the latest mean, for a configured outer momentum."""
        return getattr(self.settings, "keeps_mean", False)

    @property
    def is_synchronous(self) -> bool:
        """True if no update is asynchronous, so the speed of ranks and links changes no result."""
        if self.exchange is not None:
            return False
        # The background rounds of a point-to-point algorithm carry only the header.
        return self.communicate is None or self.uses_p2p


class Lasgd(Algorithm):
    """LASGD, which alone has fragments, compression and the update rule."""

    adapts_steps = True

    def fragments(
        self, requested: int | Literal["auto"], elements: int, adapts_steps: bool = False
    ) -> int:
        """Returns the number of fragments for a model with `elements` averaged values."""
        return count_fragments(requested, elements, adapts_steps or self.keeps_mean)

    def steps_per_round(self, requested: float | Literal["auto"]) -> float | Literal["auto"]:
        """Returns `requested`, because the rounds find their own pace."""
        return requested

    def wire(self, requested: str) -> str:
        """Returns `requested`."""
        return requested

    @property
    def outer_momentum(self) -> float | None:
        """The configured momentum of the corrections, or None if it is left to the rule."""
        return self.settings.outer_momentum


def _p2p_algorithm(module: Any) -> Algorithm:
    """Builds the `Algorithm` description for the module of a point-to-point algorithm."""
    return Algorithm(
        name=module.__name__.rpartition(".")[2],
        compute=module.compute,
        communicate=subroutines.header_rounds,
        exchange=getattr(module, "exchange", None),
        settings=module.AlgorithmSettings(),
        uses_p2p=True,
    )


_ALGORITHMS = {
    algorithm.name: algorithm
    for algorithm in (
        Lasgd(
            "lasgd",
            lasgd.compute,
            lasgd.communicate,
            settings=lasgd.AlgorithmSettings(),
            supports_elastic=True,
        ),
        Algorithm(
            # As in the paper: the whole model in fp32, without outer momentum.
            "plain_lasgd",
            lasgd.compute,
            partial(lasgd.communicate, settings=lasgd.AlgorithmSettings()),
            supports_elastic=True,
        ),
        Algorithm("sync_sgd", sync_sgd.compute, averages_gradients=True),
        _p2p_algorithm(d_psgd),
        _p2p_algorithm(sgp),
        _p2p_algorithm(osgp),
        _p2p_algorithm(ad_psgd),
        _p2p_algorithm(parameter_server),
    )
}


def add(algorithm: Algorithm) -> None:
    """Registers a custom `algorithm` for `--algorithm` and `attach` in this process.

    Raises ConfigurationError if its name is in use.
    """
    if algorithm.name in _ALGORITHMS:
        raise ConfigurationError(
            f"there is an algorithm {algorithm.name!r} already; give yours another name"
        )
    _ALGORITHMS[algorithm.name] = algorithm


def names() -> tuple[str, ...]:
    """Returns the names of all registered algorithms."""
    return tuple(_ALGORITHMS)


def find(name: str, settings: Mapping[str, Any] | None = None) -> Algorithm:
    """Returns the algorithm `name`, with `settings` in place of its defaults.

    Raises ConfigurationError for unknown names, with the nearest known name, and for settings of
    other algorithms.
    """
    if not isinstance(name, str) or name not in _ALGORITHMS:
        raise unknown_name_error("algorithm", name, _ALGORITHMS)
    algorithm = _ALGORITHMS[name]
    overrides = dict(settings or {})
    for setting in overrides:
        _check_setting(name, setting)
    if algorithm.settings is None:
        return algorithm
    return _with_settings(algorithm, replace(algorithm.settings, **overrides))


def default_settings(name: str) -> dict[str, Any]:
    """Returns the algorithm's own settings with their defaults."""
    settings: Any = _ALGORITHMS[name].settings
    if settings is None:
        return {}
    return asdict(settings)


def _check_setting(name: str, setting: str) -> None:
    """Raises ConfigurationError unless `setting` belongs to the algorithm `name`."""
    if setting in default_settings(name):
        return
    owners = [other for other in _ALGORITHMS if setting in default_settings(other)]
    if owners:
        raise ConfigurationError(
            f"{setting} is not a setting of {name}, but of {', '.join(owners)}; leave it out"
        )
    all_settings = set()
    for other in _ALGORITHMS:
        all_settings.update(default_settings(other))
    raise unknown_name_error(f"setting of {name}", setting, all_settings)


def _with_settings(algorithm: Algorithm, settings: Any) -> Algorithm:
    """Returns a copy of `algorithm` that passes `settings` to the coroutines that take them."""
    bound: dict[str, Any] = {}
    for role in ("compute", "communicate", "exchange"):
        factory = getattr(algorithm, role)
        if factory is not None and "settings" in inspect.signature(factory).parameters:
            bound[role] = partial(factory, settings=settings)
    return replace(algorithm, **bound, settings=settings)
