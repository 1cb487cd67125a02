"""Reduces the loss and the counters of Transformers' Trainer over all ranks, without blocking."""

from __future__ import annotations

from collections import deque
from typing import Any

from lasgd.integrations.framework_adapter import FrameworkAdapter

TRL_TOKENS = "_total_train_tokens"
"""The attribute in which TRL's trainers count the tokens that they log as `num_tokens`."""


class TrainerMetrics:
    """The metrics of one training. The other ranks' shares are a few rounds old until the run has ended."""

    def __init__(self, trainer: Any, run: FrameworkAdapter):
        self._trainer, self._reduce, state = trainer, run.averaging.all_reduce, trainer.state
        is_by_steps = trainer.args.logging_strategy == "steps"
        self._interval_steps = state.logging_steps if is_by_steps else run.plan.epoch_steps
        self._losses: deque[tuple[int, float]] = deque()  # by global step, for the latest logging interval
        self._interval_loss = self._total_loss = self._local_steps = 0.0
        owners = {"num_input_tokens_seen": state, "total_flos": state, TRL_TOKENS: trainer}
        self._owners = {name: owner for name, owner in owners.items() if hasattr(owner, name)}
        self._totals = {name: getattr(owner, name) for name, owner in self._owners.items()}
        self._shares = {name: total * run.ranks.is_main for name, total in self._totals.items()}  # a checkpoint's part

    def add_step(self, loss: float) -> None:
        """Publishes the `loss` of a local step, and what that step has added to the Trainer's counters."""
        step = self._trainer.state.global_step
        self._losses.append((step, loss))
        self._interval_loss += loss
        while self._losses[0][0] <= step - self._interval_steps:
            self._interval_loss -= self._losses.popleft()[1]
        self._total_loss, self._local_steps = self._total_loss + loss, self._local_steps + 1
        self._reduce("trainer/loss", self._interval_loss / len(self._losses))
        self._reduce("trainer/total_loss", self._total_loss)
        self._reduce("trainer/steps", self._local_steps)
        self._trainer.store_flos()
        for name, owner in self._owners.items():
            self._shares[name] += getattr(owner, name) - self._totals[name]
            self._reduce(f"trainer/{name}", self._shares[name])
            setattr(owner, name, self._totals[name])

    def update_totals(self) -> None:
        """Sets the Trainer's counters to their sums over all ranks."""
        for name, owner in self._owners.items():
            total = type(self._shares[name])(self._reduce(f"trainer/{name}", op="sum"))
            self._totals[name] = max(self._totals[name], total)
            setattr(owner, name, self._totals[name])
        if TRL_TOKENS in self._totals and (self._trainer.control.should_log or self._trainer._metrics["train"]):
            self._trainer._metrics["train"]["num_tokens"] = [self._totals[TRL_TOKENS]]

    def loss(self) -> float:
        """Returns the mean over all ranks of their loss in the latest logging interval."""
        return self._reduce("trainer/loss")

    def mean_loss(self) -> float:
        """Returns the mean loss of all local steps, once the run has ended."""
        steps = self._reduce("trainer/steps", op="sum")
        return self._reduce("trainer/total_loss", op="sum") / steps if steps else 0.0
