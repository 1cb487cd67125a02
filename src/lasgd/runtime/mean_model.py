"""The mean of all replicas for evaluation: as a state dict, or as a model."""

from __future__ import annotations

import copy
import time
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from lasgd.algorithms.registry import Algorithm
from lasgd.core.layout import memory_key
from lasgd.core.replica import Replica
from lasgd.core.run_state import EndReason, RunState
from lasgd.errors import ConfigurationError, PeerError
from lasgd.runtime.finalizer import Finalizer
from lasgd.runtime.lifecycle.phase import Phase
from lasgd.runtime.rank_runtime import Components


class MeanModelProvider:
    """What evaluation asks for. Used by the training thread.

    Tensors that are made in torch.inference_mode can only be changed there, and these are changed by later rounds. So
    whoever asks within it gets ordinary ones.
    """

    def __init__(
        self,
        model: nn.Module,
        replica: Replica,
        algorithm: Algorithm,
        run_state: RunState,
        parts: Components,
        end: Finalizer,
        timeout_s: float,
    ):
        self._model, self._replica, self._algorithm, self._run_state = model, replica, algorithm, run_state
        self._keeper, self._communicator, self._lifecycle = parts.means, parts.communicator, parts.lifecycle
        self._complete, self._agreed = parts.complete, parts.agreed
        self._end, self._timeout_s = end, timeout_s
        self._average: dict[str, Tensor] | None = None
        self._copy: nn.Module | None = None

    @torch.inference_mode(False)
    def weights(self, copies_frozen: bool) -> dict[str, Tensor]:
        """See `Averaging.mean_weights` and `Layout.state_dict`."""
        return self._state_of(self._model, self._wait_vector(), copies_frozen)

    @torch.inference_mode(False)
    def model(self) -> nn.Module:
        """See `Averaging.mean_model`."""
        vector = self._wait_vector()
        plain = getattr(self._model, "_orig_mod", self._model)  # a copy of what torch.compile made would compile anew
        if self._copy is None:
            self._copy = _copied(plain).eval().requires_grad_(False)
        load(self._copy, self._state_of(plain, vector))
        return self._copy

    def undo_late_step(self) -> None:
        """Gives the replica the last exact average again if a loop has asked for the mean after the end, and then
        taken one more step."""
        if self._average is not None:
            load(self._model, self._average)
            self._average = None

    @torch.no_grad()
    def _state_of(self, model: nn.Module, vector: Tensor | None, copies_frozen: bool = False) -> dict[str, Tensor]:
        state = self._replica.layout.state_dict(model, vector, copies_frozen)
        self._complete(model, state)
        return state

    def _wait_in_replica(self) -> bool:
        """Whether the replica is the last exact average. Waits for it where the end is agreed."""
        if self._agreed.end is not None and not self._end.is_over and self._lifecycle.phase is not Phase.CLOSED:
            self._end.wait()
            if self._run_state.end not in (EndReason.STOP, EndReason.DEPARTED):
                self._average = self._state_of(self._model, None)
        return self._end.is_over and self._run_state.end not in (EndReason.STOP, EndReason.DEPARTED)

    def _wait_vector(self) -> Tensor | None:
        """Returns the latest mean, (D,), or None where this rank's replica is the mean, as before the first step."""
        if self._wait_in_replica() or not self._communicator.has_begun:
            return None
        if self._algorithm.uses_p2p or not self._algorithm.shares_run_state:
            raise ConfigurationError(
                f"{self._algorithm.name} has no mean of all replicas before the agreed end; evaluate this rank's model"
            )
        begin_s, waits_in_steps = time.monotonic(), self._algorithm.communicate is None
        vector = self._keeper.wait_vector(0 if waits_in_steps else self._timeout_s, self._communicator.ended.is_set)
        self._replica.counters.waited_s += time.monotonic() - begin_s
        if vector is not None:
            return vector
        self._lifecycle.raise_failure()
        if self._wait_in_replica():  # the end has come meanwhile
            return None
        if self._communicator.ended.is_set():
            raise ConfigurationError(
                f"{self._lifecycle.where}: the run has ended early, and no mean was kept. Attach with keep_mean=True, or "
                "ask for the mean earlier"
            )
        if waits_in_steps:
            raise ConfigurationError(
                f"{self._lifecycle.where}: {self._algorithm.name} brings a mean with some local steps, and none while you "
                "wait. Attach with keep_mean=True, and ask after the first mean"
            )
        raise PeerError(
            f"{self._lifecycle.where}: no part of a mean has arrived for {self._timeout_s:g} s. Rounds begin when every "
            "rank has its first gradient"
        )


@torch.no_grad()
def load(model: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Copies the values of a state dict into the model, in place, but for those that are the model's own."""
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and memory_key(tensor) != memory_key(state[name]):
            tensor.copy_(state[name])


def _copied(model: nn.Module) -> nn.Module:
    try:
        return copy.deepcopy(model)
    except (RuntimeError, TypeError, AssertionError) as error:  # the last one by fully_shard
        raise ConfigurationError(
            f"the model cannot be copied ({error}). Load averaging.mean_weights() into a model that you have made in "
            "the same way, and evaluate that"
        ) from error
