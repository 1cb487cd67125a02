"""Provides the mean of all replicas for evaluation, as a state dict or as a model."""

from __future__ import annotations

import copy
import time
import warnings
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.averager import Averager
from lasgd.averaging.tensors.flat_layout import memory_key
from lasgd.averaging.update_rule.latest_mean import LatestMean
from lasgd.elastic.loop.ending import RunEnding
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.errors import ConfigurationError, PeerError
from lasgd.system.timeouts import POLL_INTERVAL_S, NoProgressTimeout


class MeanModelProvider:
    """Builds state dicts and a model copy that hold the averaged weights.

    Only the training thread uses this class. Its methods disable `torch.inference_mode`, because
    later rounds must be able to update the tensors in place.
    """

    def __init__(self, plan: RunPlan, averager: Averager, ending: RunEnding):
        self.substitute_warning = ""
        """What to say if the replica keeps no mean, and this rank's weights take its place."""
        self._role = plan.role
        self._model = plan.role.module
        self._timeout_s = plan.timeout_s
        self._averager = averager
        self._communicator = averager.communicator
        self._write_monitor = averager.write_monitor
        self._replica = averager.replica
        self._run_state = averager.run_state
        self._ending = ending
        # The script may ask for the mean when the run is over but its loop is not. It may then
        # change the model again, so the final average is kept until `restore_final_average`.
        self._final_average: dict[str, Tensor] | None = None
        self._copy: nn.Module | None = None

    @torch.inference_mode(False)
    def weights(self) -> dict[str, Tensor]:
        """Returns a state dict of the averaged model.

        All tensors are copies, including frozen parameters.
        """
        return self._state_of(self._model, self._wait_vector(), copies_frozen=True)

    @torch.inference_mode(False)
    def model(self) -> nn.Module:
        """Returns a cached copy of the model, in eval mode, that holds the latest mean."""
        vector = self._wait_vector()
        # A copy of a compiled model would be compiled again.
        plain = getattr(self._model, "_orig_mod", self._model)
        if self._copy is None:
            self._copy = _deepcopy(plain).eval().requires_grad_(False)
        _load(self._copy, self._state_of(plain, vector))
        return self._copy

    def apply_final_average(self) -> None:
        """Writes the completed final average into the model before the loop has ended."""
        self._replica.final.apply()
        self.keep_final_average()

    def keep_final_average(self) -> None:
        """Copies the model, which holds the final average, for `restore_final_average`."""
        self._final_average = self._replica.layout.state_dict(self._model, None, False)

    def restore_final_average(self) -> None:
        """Applies the final average again if it was applied early, to undo later changes."""
        if self._final_average is not None:
            _load(self._model, self._final_average)
            self._final_average = None

    @torch.no_grad()
    def _state_of(
        self, model: nn.Module, vector: Tensor | None, copies_frozen: bool = False
    ) -> dict[str, Tensor]:
        """Returns a state dict of `model`, with the averaged tensors from `vector` if given."""
        state = self._replica.layout.state_dict(model, vector, copies_frozen)
        self._role.wait_mean_distributed(model, state, vector)
        return state

    def _wait_if_finished(self) -> bool:
        """Waits for the final average if the run is over. Returns whether the model holds it."""
        is_open = self._averager.lifecycle.phase is not LifecyclePhase.CLOSED
        is_over = self._averager.loop_state.end is not None
        if is_over and is_open and not self._ending.has_finished:
            if self._may_hold_other_weights():
                return False
            self._ending.wait_finished()
            if self._ends_with_average:
                self._final_average = self._state_of(self._model, None)
        return self._ending.has_finished and self._ends_with_average

    @property
    def _ends_with_average(self) -> bool:
        return self._run_state.end not in (EndReason.STOP, EndReason.DEPARTED)

    def _may_hold_other_weights(self) -> bool:
        """Returns whether the script may have swapped in weights, which must not be averaged."""
        is_unwatched = self._run_state.writes.are_recurring or self._replica.writes.are_recurring
        may_differ = is_unwatched or bool(self._write_monitor.changed_parameters())
        return self._role.is_alone and may_differ

    def _wait_vector(self) -> Tensor | None:
        """Returns the latest mean, (D,), or None if the local model is to be used instead."""
        if self._wait_if_finished():
            return None
        # Before the first step all replicas are equal, and a follower gets its leader's mean.
        if not self._communicator.has_begun or not self._averager.is_member:
            return None
        latest = self._replica.latest_mean
        if latest is None:
            if self.substitute_warning:
                warnings.warn(self.substitute_warning, stacklevel=5)
            return None

        begin_s = time.perf_counter()
        self._wait_first_cycle(latest)
        self._averager.counters.add_wait(time.perf_counter() - begin_s)
        vector = latest.values
        if vector.is_cpu:
            return vector
        # On a GPU, only the communicator's stream may read the mean.
        return self._replica.store.wait_mean_on_host(vector)

    def _wait_first_cycle(self, latest: LatestMean) -> None:
        """Waits until every fragment has a mean, or the rounds have ended. Raises PeerError."""
        idle_timer = NoProgressTimeout(self._timeout_s, self._run_state.round)
        while not latest.is_complete:
            has_ended = self._communicator.ended.wait(POLL_INTERVAL_S)
            self._averager.lifecycle.raise_failure()
            self._replica.reader.serve()
            if has_ended:
                return
            if idle_timer.has_expired(self._run_state.round):
                raise PeerError(
                    f"{self._averager.lifecycle.where}: no fragment of a mean has arrived for "
                    f"{self._timeout_s:g} s. Rounds begin when every rank has its first gradient"
                )


@torch.no_grad()
def _load(model: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Copies a state dict into the model in place, except for tensors that share its memory."""
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and memory_key(tensor) != memory_key(state[name]):
            if tensor.shape != state[name].shape:  # a buffer that a forward pass has resized
                tensor.resize_(state[name].shape)
            tensor.copy_(state[name])


def _deepcopy(model: nn.Module) -> nn.Module:
    try:
        return copy.deepcopy(model)
    except (RuntimeError, TypeError) as error:
        raise ConfigurationError(
            f"the model cannot be copied ({error}). Load averaging.mean_weights() into a model "
            "that you have made in the same way, and evaluate that"
        ) from error
