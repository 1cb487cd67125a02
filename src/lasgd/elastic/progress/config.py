"""The advanced options of `lasgd.attach`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lasgd.averaging.round_options import RoundOptions
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.sockets import parse_address
from lasgd.system.timeouts import MAX_TIMEOUT_S, MIN_TIMEOUT_S
from lasgd.system.user_input import check_integers, check_range, read_variable


@dataclass(frozen=True, kw_only=True)
class AveragingConfig(RoundOptions):
    """The advanced options of `lasgd.attach`.

    Creating one with an invalid value raises ConfigurationError.
    """

    algorithm_settings: Mapping[str, Any] | None = None
    """Overrides for the algorithm's hyperparameters, such as {"topology": "ring"} for "sgp"."""
    ddp: bool = False
    """Whether "sync_sgd" averages the gradients at the end of `backward`, so that clipping sees the
    mean, as under DistributedDataParallel. The loop must then call `averaging.model(x)`."""

    checkpoints: int = 10
    """The number of checkpoints that `attach(run=...)` saves at equal intervals of the budget. Even
    with 0, a run saves a checkpoint when it finishes or is stopped."""
    checkpoint_every_s: float = 300.0
    """The maximum time between checkpoints; 0 means no limit. The first checkpoints are due sooner,
    at 15 s, 30 s and 60 s."""

    start_timeout_s: float = 120.0
    """The time in which all ranks must start and complete their first round."""
    must_match: Mapping[str, Any] | None = None
    """Settings of your script that `attach` checks for equality on all ranks."""
    lighthouse: str | None = field(
        default_factory=lambda: read_variable("LASGD_LIGHTHOUSE") or None
    )
    """The HOST:PORT of the membership server, by default LASGD_LIGHTHOUSE. Setting it makes the run
    elastic, so that ranks may fail and join."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integers(0, checkpoints=self.checkpoints)
        check_range(0, MAX_TIMEOUT_S, checkpoint_every_s=self.checkpoint_every_s)
        check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, start_timeout_s=self.start_timeout_s)
        self._check("ddp", isinstance(self.ddp, bool), "True or False")
        for name in ("algorithm_settings", "must_match"):
            value = getattr(self, name) or {}
            is_named = isinstance(value, Mapping) and all(isinstance(key, str) for key in value)
            self._check(name, is_named, "a dict with names of settings as keys")
        if self.lighthouse:
            try:
                parse_address(str(self.lighthouse))
            except ValueError:
                raise ConfigurationError(
                    f"lighthouse should be HOST:PORT, got {self.lighthouse!r}"
                ) from None
