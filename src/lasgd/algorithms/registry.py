"""The algorithms by name, and what each of them needs and allows."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, replace
from functools import partial
from typing import Any, Literal

from lasgd.algorithms import (
    ad_psgd,
    cocod_sgd,
    common,
    d_psgd,
    diloco,
    easgd,
    independent,
    lasgd,
    local_sgd,
    osgp,
    overlap_local_sgd,
    parameter_server,
    post_local_sgd,
    sgp,
    sync_sgd,
)
from lasgd.core.momentum import MAX_LOCAL_MOMENTUM, MIN_FRAGMENTS, BoostStrength
from lasgd.core.requests import Requests
from lasgd.errors import ConfigurationError, unknown

CoroutineFactory = Callable[..., Requests]
"""Called with (replica, pace); settings of the algorithm's own are bound already."""

MAX_TIMES = 40.0
"""The limit for how much farther momentum may carry a gradient. Momentum 0.9 carries it 10 times as far; with another
0.8 for the mean it would be 50 times, which nobody means."""


@dataclass(frozen=True)
class Algorithm:
    """The generators that a rank runs side by side, and what a driver may rely on."""

    name: str
    compute: CoroutineFactory
    communicate: CoroutineFactory | None = None
    exchange: CoroutineFactory | None = None
    """Handles other ranks' messages while local steps go on."""
    settings: Any = None
    """The algorithm's own settings, a frozen dataclass; None if it has none."""
    shares_run_state: bool = True
    """The ranks agree on progress and the end, through the header. Otherwise each rank stops by itself."""
    supports_fragments: bool = False
    """The vector may be cut into fragments. Otherwise it is averaged whole."""
    supports_quantization: bool = False
    """Averages may travel in a coarse wire format, because the residual keeps what is rounded off."""
    supports_outer_momentum: bool = False
    """The mean can take over momentum from the ranks' optimizers (core/momentum.py)."""
    supports_uneven_steps: bool = True
    """A rank may take fewer local steps than the others, and still end with them."""
    must_run_after_leaving: bool = True
    """Others wait for `compute` of a rank that takes no more local steps, so it must go on."""
    supports_elastic: bool = False
    """Ranks may come and go between two rounds."""
    averages_gradients: bool = False
    """Every local step waits for the mean gradient, which a driver may also form during the backward pass."""
    uses_p2p: bool = False
    """Ranks write to each other. All-reduces carry only the header, and the exact average at the end."""

    def fragments(self, asked: int | Literal["auto"]) -> int | Literal["auto"]:
        """Returns `asked`, the number of fragments that the user wants, or 1 if the vector cannot be cut."""
        return asked if self.supports_fragments else 1

    def initial_fragments(self, asked: int | Literal["auto"]) -> int:
        """Returns the number of fragments that a run begins with."""
        taken = self.fragments(asked)
        return self.min_fragments if taken == "auto" else taken

    def wire(self, asked: str) -> str:
        """Returns `asked`, the wire format that the user wants, or fp32 for `auto` if there is no choice.

        Raises ConfigurationError if averages cannot travel in this wire format.
        """
        if self.supports_quantization:
            return asked
        if asked not in ("fp32", "auto"):
            takers = ", ".join(algorithm.name for algorithm in _ALGORITHMS.values() if algorithm.supports_quantization)
            raise ConfigurationError(
                f"wire format {asked}: {self.name} would lose for good what this format rounds off. It is for "
                f"{takers}; leave it out, or in a comparison give it to that entry alone, as in {takers}:wire={asked}"
            )
        return "fp32"

    def check_momentum(self, momentum: float) -> None:
        """Raises ConfigurationError if `momentum` of the optimizers and that of the mean multiply to too much.

        The little that optimizers keep when one momentum is divided (core/momentum.py) is always allowed.
        """
        outer = self.outer_momentum
        if not MAX_LOCAL_MOMENTUM < momentum < 1 or outer == 0:
            return
        times = 1 / ((1 - momentum) * (1 - outer))
        if times > MAX_TIMES:
            raise ConfigurationError(
                f"momentum {momentum:g} of the optimizer and outer momentum {outer:g} of the mean multiply: a gradient "
                f"would move the mean {times:.0f} times as far as without (limit {MAX_TIMES:g}). Use an optimizer "
                "without momentum at the same learning rate, or lower one of the two"
            )

    @property
    def keeps_mean(self) -> bool:
        """Replicas keep the latest mean, because corrections have momentum."""
        return getattr(self.settings, "keeps_mean", False)

    @property
    def outer_momentum(self) -> float:
        """The momentum that corrections have; 0 where replicas keep no mean."""
        return self.settings.outer_momentum if self.keeps_mean else 0.0

    @property
    def boost(self) -> BoostStrength:
        """How strong the boost of the mean shall be; 0 where replicas keep no mean."""
        return getattr(self.settings, "boost", 0.0)

    @property
    def min_fragments(self) -> int:
        """The number of fragments that `fragments="auto"` begins with and never goes below."""
        return MIN_FRAGMENTS if self.keeps_mean else 1

    @property
    def is_synchronous(self) -> bool:
        """Nothing reaches a replica in the background, so the speed of ranks and links does not affect learning."""
        return self.exchange is None and (self.communicate is None or self.uses_p2p)


def _gossip(module: Any) -> Algorithm:
    """An algorithm whose ranks write to each other: in the background if it has an `exchange`."""
    exchange = getattr(module, "exchange", None)
    return Algorithm(
        module.__name__.rpartition(".")[2],
        module.compute,
        common.header_rounds,
        exchange,
        module.Settings(),
        must_run_after_leaving=exchange is None,
        uses_p2p=True,
    )


_ALGORITHMS = {
    algorithm.name: algorithm
    for algorithm in (
        Algorithm(
            "lasgd",
            lasgd.compute,
            lasgd.communicate,
            settings=lasgd.Settings(),
            supports_fragments=True,
            supports_quantization=True,
            supports_outer_momentum=True,
            supports_elastic=True,
            must_run_after_leaving=False,
        ),
        Algorithm("local_sgd", local_sgd.compute),
        Algorithm("sync_sgd", sync_sgd.compute, supports_uneven_steps=False, averages_gradients=True),
        Algorithm(
            "post_local_sgd", post_local_sgd.compute, settings=post_local_sgd.Settings(), supports_uneven_steps=False
        ),
        Algorithm("diloco", diloco.compute, settings=diloco.Settings()),
        Algorithm("overlap_local_sgd", overlap_local_sgd.compute, settings=overlap_local_sgd.Settings()),
        Algorithm("cocod_sgd", cocod_sgd.compute),
        _gossip(d_psgd),
        _gossip(sgp),
        _gossip(osgp),
        _gossip(ad_psgd),
        _gossip(parameter_server),
        _gossip(easgd),
        Algorithm(
            "independent",
            independent.compute,
            independent.communicate,
            shares_run_state=False,
            must_run_after_leaving=False,
        ),
    )
}


def add(algorithm: Algorithm) -> None:
    """Makes `algorithm` known to `--algorithm` and `attach` in this process.

    Raises ConfigurationError if its name is in use.
    """
    if algorithm.name in _ALGORITHMS:
        raise ConfigurationError(f"there is an algorithm {algorithm.name!r} already; give yours another name")
    _ALGORITHMS[algorithm.name] = algorithm


def names() -> tuple[str, ...]:
    """Returns the names that `--algorithm` takes."""
    return tuple(_ALGORITHMS)


def find(name: str, settings: Mapping[str, Any] | None = None) -> Algorithm:
    """Returns the algorithm `name`, with `settings` in place of its defaults.

    Raises ConfigurationError for unknown names, with the nearest known one, and for settings of other algorithms.
    """
    if not isinstance(name, str) or name not in _ALGORITHMS:
        raise unknown("algorithm", name, _ALGORITHMS)
    algorithm, given = _ALGORITHMS[name], dict(settings or {})
    known = default_settings(name)
    for setting in given:
        if setting not in known:
            takers = [other for other in _ALGORITHMS if setting in default_settings(other)]
            if not takers:
                raise unknown(f"setting of {name}", setting, all_settings())
            raise ConfigurationError(f"{setting} is no setting of {name}, but of {', '.join(takers)}; leave it out")
    if algorithm.settings is None:
        return algorithm
    own = replace(algorithm.settings, **given)
    texts = {name: getattr(algorithm, name) for name in ("compute", "communicate", "exchange")}
    bound = {
        name: partial(text, settings=own)
        for name, text in texts.items()
        if text is not None and "settings" in inspect.signature(text).parameters
    }
    return replace(algorithm, **bound, settings=own)


def default_settings(name: str) -> dict[str, Any]:
    """Returns the algorithm's own settings with their defaults."""
    settings: Any = _ALGORITHMS[name].settings
    return {} if settings is None else asdict(settings)


def all_settings() -> tuple[str, ...]:
    """Returns the names of all algorithms' own settings."""
    return tuple(dict.fromkeys(f.name for a in _ALGORITHMS.values() if a.settings for f in fields(a.settings)))
