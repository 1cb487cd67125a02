"""What a checkpoint holds of one rank's averaging, and how all ranks go on from their parts of it."""

from __future__ import annotations

import json
from typing import Any

from lasgd.errors import ConfigurationError
from lasgd.runtime.data_iterator import BatchIterator
from lasgd.runtime.engine.averager import Averager
from lasgd.runtime.engine.context import RankContext
from lasgd.runtime.membership.broadcast import wait_broadcast
from lasgd.runtime.resharding import check_saved_together, is_outlier

VERSION = 1


class AveragingState:
    """One rank's part of checkpoints. Used by the training thread."""

    def __init__(self, context: RankContext, loop: BatchIterator, averager: Averager):
        self._context, self._replica, self._run_state = context, context.replica, context.run_state
        self._loop, self._averager = loop, averager
        self._loads = 0

    def taken(self) -> dict[str, Any]:
        """See `Averaging.state_dict`."""
        counters, run_state, rank = self._replica.counters, self._run_state, self._context.group.rank
        # Where members come and go, their numbers have gaps. The first one answers for the samples of those who went.
        members = run_state.members
        place = members.index(rank) if rank in members else rank
        return {
            "version": VERSION,
            "rank": place,
            "world_size": len(members),
            "local_steps": counters.local_steps,
            "samples": counters.samples + (0 if place else run_state.departed_samples),
            "agreed_samples": run_state.samples,
            "elapsed_s": run_state.elapsed_s,
            "round": run_state.round,
            "checkpoint": run_state.checkpoint,
            "evaluation": run_state.evaluation,
            **self._loop.state(),
            "layout": self._replica.layout.digest(),
            **self._replica.wait_state(self._context.timeout_s),
            **self._averager.state(),
        }

    def wait_loaded(self, state: dict[str, Any]) -> None:
        """See `Averaging.load_state_dict`."""
        words = self._wait_words(state)
        # Equal on all ranks, whose parts differ because a slow rank has saved its own some rounds later.
        agreed = {key: max(word[key] for word in words) for key in words[0]}
        if "latest_mean" in state:
            state = state | {"latest_mean": state["latest_mean"].clone()}
            wait_broadcast(self._context.group, [state["latest_mean"]], self._context.config.start_timeout_s)
            if is_outlier(self._replica.parameters(), state["latest_mean"], self._replica.layout):
                state = state | {"is_recovering": True}  # so that it takes the others' mean
        self._averager.load_state(state)
        self._replica.load_state(state)
        self._loop.load_state(agreed)
        elapsed_s, checkpoint = agreed["elapsed_s"], agreed["checkpoint"]
        self._replica.counters.resume(state["local_steps"], state["samples"], checkpoint, elapsed_s)
        samples = sum(word["samples"] for word in words)
        self._run_state.resume(agreed["round"], samples, checkpoint, agreed["evaluation"], elapsed_s)

    def _wait_words(self, state: dict[str, Any]) -> list[dict[str, Any]]:
        """The numbers in all ranks' parts. Raises the same ConfigurationError on all ranks if they do not fit."""
        trouble = self._trouble(state)
        state = self._loop.state() | state
        numbers = {key: value for key, value in state.items() if isinstance(value, int | float)}
        self._loads += 1  # a topic can be used once
        texts = self._context.group.wait_exchange(
            f"loaded state {self._loads}",
            json.dumps([trouble, numbers]).encode(),
            self._context.config.start_timeout_s,
        )
        answers = [json.loads(text) for text in texts]
        if troubles := [trouble for trouble, _ in answers if trouble]:
            raise ConfigurationError("; ".join(troubles))
        words = [numbers for _, numbers in answers]
        check_saved_together(words)
        return words

    def _trouble(self, state: dict[str, Any]) -> str:
        group = self._context.group
        for key, now in (
            ("version", VERSION),
            ("world_size", group.world_size),
            ("rank", group.members.index(group.rank)),
            ("layout", self._replica.layout.digest()),
        ):
            if state.get(key) != now:
                remedy = (
                    ". averaging.reshard_checkpoint(...) makes one that can" if key in ("world_size", "rank") else ""
                )
                return (
                    f"rank {group.rank}: this state cannot be resumed: its {key} is {state.get(key)!r}, "
                    f"here it is {now!r}{remedy}"
                )
        return ""
