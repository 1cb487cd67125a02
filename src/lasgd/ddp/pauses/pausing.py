"""The training thread's part of a pause: it hands its model over, waits, and takes the mean.

A pause never raises a failure of the averaging, because that would cost the checkpoint that a
program saves when another rank has crashed. The next pass reports the failure.
"""

from __future__ import annotations

import math
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import starmap
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import prune

from lasgd.averaging.averager import Averager
from lasgd.averaging.model import pause
from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.optimizer.inspection import has_known_step
from lasgd.averaging.tensors.flat_layout import FlatLayout, TensorSlot
from lasgd.ddp.checks.unaveraged import Samples
from lasgd.ddp.pauses.agreement import Agreement, Extras, HeldMean, PausingRounds
from lasgd.ddp.pauses.constraints import Constraints
from lasgd.ddp.pauses.frequency import Moment
from lasgd.ddp.pauses.masks_and_bounds import MasksAndBounds, read_bounds
from lasgd.ddp.pauses.model_reads import ModelReads
from lasgd.ddp.pauses.statistics import RunningStatistics
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.link_share import LinkShare
from lasgd.errors import PeerError
from lasgd.system.devices import is_capturing
from lasgd.system.output import report

PIECE_ELEMENTS = 2**22
"""A mean travels within a machine in pieces of about this size, which bounds the memory."""
FROZEN_ELEMENTS = 61
"""So many elements of each frozen tensor are kept from every step, to notice a write."""


class Pauses:
    """Gives the models of one averaging their mean, on the training thread."""

    def __init__(
        self,
        run: RunContext,
        models: Sequence[WrappedModel],
        averager: Averager,
        layout: FlatLayout,
        frozen: Sequence[Tensor],
        link_share: LinkShare,
    ):
        """`layout` has the averaged tensors, which a follower's `averager` does not know."""
        cluster = run.cluster
        self._run = run
        self._rank = cluster.rank
        self._lockstep = run.lockstep
        self._watch = run.optimizers
        self._models = models
        self._averager = averager
        self._layout = layout
        self._node = cluster.own_node
        self._reported: set[str] = set()
        self._is_ending = False
        self._has_mean = False  # from a pause until the next step

        self._pieces = layout.cut(math.ceil(layout.size / PIECE_ELEMENTS))
        copies = self._find_copies()
        sources = sorted({rank for each in copies.values() for rank in each}) or [self._rank]
        is_leader = averager.is_member and not models[0].grid
        clients = self._node if is_leader or len(sources) > 1 else []
        self.agreement = Agreement(cluster.new_channel(), averager, self._pieces, sources, clients)
        # It finds the program's writes to weights that are not the averaged tensors themselves.
        self._copies = self._watch_copies() if copies else None
        self.constraints = Constraints(layout)
        self._frozen = frozen
        self._frozen_samples = Samples(frozen, FROZEN_ELEMENTS)

        roots = [each.find_root() for each in models]
        self._statistics = RunningStatistics(roots)
        rounds = PausingRounds(averager, self.agreement, self._statistics, link_share)
        averager.communicator.use(rounds)
        self._first_steps = list(map(self._watch.count_steps, averager.optimizers))
        self._taken_at = self._refreshed_at = self.now
        self.reads = ModelReads(roots, self, run.thread)

    @property
    def now(self) -> Moment:
        """How far the training has come."""
        steps = map(self._watch.count_steps, self._averager.optimizers)
        return Moment(
            self.agreement.position,
            tuple(starmap(operator.sub, zip(steps, self._first_steps, strict=True))),
        )

    @property
    def awaits_step(self) -> bool:
        """Whether the latest pass has had no step yet."""
        return self._watch.awaits_step

    def _find_copies(self) -> dict[Tensor, Mapping[int, Tensor]]:
        """Returns for each averaged tensor where the model keeps the mean of each source."""
        if not self._averager.is_member:
            return {slot.tensor(): {self._node[0]: slot.values()} for slot in self._layout.slots}
        return {key: each for one in self._models for key, each in one.find_copies().items()}

    def _watch_copies(self) -> WriteDetector:
        if not self._averager.is_member:
            return WriteDetector(self._layout)
        holder: Any = nn.Module()
        tensors = (each for one in self._models for each in one.find_model_weights())
        holder._parameters.update({str(index): each for index, each in enumerate(tensors)})
        return WriteDetector(FlatLayout(holder))

    def before_step(self) -> None:
        """Leaves the parameters that are no longer trained as the latest pause has shown them."""
        override = self._averager.override
        if self._has_mean and override is not None and self._averager.is_member:
            pause.drop_progress(self._averager.replica, override.is_frozen)
        self._has_mean = False
        self._frozen_samples = Samples(self._frozen, FROZEN_ELEMENTS)

    def accept(self) -> None:
        """Records the current weights as the result of an optimizer."""
        self.constraints.add_update()
        if self._copies:
            self._copies.accept()

    def close(self) -> None:
        """Stops watching the program and answering the other ranks."""
        self.reads.close()
        self.agreement.close()

    def defer(self, action: Callable[[], None]) -> None:
        """Makes the training thread call `action` before it uses a module. Thread-safe."""
        self.reads.defer(action)

    def report_other_thread(self) -> None:
        """Says that a read has got no pause, since it may run beside a step. Thread-safe."""
        if not self._has_mean:
            self._report("it does so on another thread than the one that trains")

    # A pause

    @property
    def is_possible(self) -> bool:
        """Whether the weights may change now, given that the training thread is calling."""
        is_recorded = torch.jit.is_tracing() or torch._C._are_functorch_transforms_active()
        if is_recorded or self._watch.is_stepping:
            return False
        return self._averager.has_started and not is_capturing(self._layout.device)

    def wait_mean(self, is_shared: bool) -> None:
        """Gives the model the mean, unless it has it.

        If the read `is_shared` by the ranks of a sharded model, they also renew what they have
        gathered. That is a collective, which a rank that reads alone must not begin.
        """
        now = self.now
        if self._taken_at != now and self._wait_taken():
            self._taken_at = now
            self._has_mean = True
            self._run.monitor.add_pause()
        if self._refreshed_at != now and (is_shared or len(self._node) == 1):
            self._refreshed_at = now
            for model in self._models:
                model.renew_gathered()

    def wait_last_mean(self) -> bool:
        """Pauses before averaging ends, and returns whether that is possible now.

        Afterwards, the other ranks can take the mean without this one.
        """
        if not self.reads.watches(None) or not self.is_possible:
            return not self._averager.has_started
        self.reads.is_inside = True
        try:
            self._is_ending = True
            self.wait_mean(is_shared=False)
            if self._wait_held(hands_over=False):
                self.agreement.serve_late_clients()
        finally:
            self.reads.is_inside = False
        return True

    @torch.inference_mode(False)
    @torch.no_grad()
    def _wait_taken(self) -> bool:
        averager = self._averager
        if self.agreement.is_outdated:
            self._report("its optimizer has stepped without a backward pass through the wrapper")
            return False
        # A merged adapter is subtracted later, and must then have the values that were added.
        frozen_checksum = Samples(self._frozen, FROZEN_ELEMENTS).wait_checksum()
        if frozen_checksum != self._frozen_samples.wait_checksum() and not self._is_ending:
            self._report("it has changed frozen weights since its step, and may undo that")
            return False
        written = self._find_written()
        if written is None:
            return False
        # A write since the step is set aside, and the next step then treats it like any other.
        kept = [(slot.values().data, slot.values().clone()) for slot in written]
        # A backward pass that is still to come must not be rejected.
        tensors = tuple(slot.tensor() for slot in self._layout.slots)
        unnoticed = torch.autograd._unsafe_preserve_version_counter(tensors)
        timer = self._run.timer
        with timer.waiting(), timer.spending("pauses_s"), unnoticed:
            # Without a step since the latest pause, a hand-over would add only outer momentum to
            # the mean, which the program expects to find unchanged.
            has_stepped = self.now.steps != self._taken_at.steps
            hands_over = averager.is_member and has_stepped and not written
            means = self._wait_held(hands_over, self._read_bounds(written))
            if not means:
                return False
            with averager.pause():
                has_mean = self._wait_written(means, written)
            if self._copies:
                self._copies.accept()
            self.constraints.accept()
            for tensor, values in kept:
                tensor.copy_(values)
            for model in self._models:
                if not model.grid:
                    _renew_pruned(model.find_root())
        return has_mean

    def _find_written(self) -> list[TensorSlot] | None:
        """Returns the tensors that the program has written since its step, which keep their values.

        Returns None if it has put another model in place, such as a moving average or its best one.
        """
        slots = self._layout.slots
        tensors = (slot.tensor() for slot in slots)
        found = [(each.device, each.dtype, each.numel()) for each in tensors]
        for slot, (device, dtype, size) in zip(slots, found, strict=True):
            is_alike = dtype.to_real() == slot.dtype and device == slot.device
            if not is_alike or size * (1 + dtype.is_complex) != slot.shape.numel():
                return None

        recurring = self.constraints.names
        replaced = self.constraints.find_replaced()
        written = list(replaced)
        for detector in filter(None, (self._averager.replica.writes.detector, self._copies)):
            changed = [slot for slot in detector.wait_changed() if slot.name not in recurring]
            if 2 * sum(slot.shape.numel() for slot in changed + replaced) >= detector.layout.size:
                return None
            written += changed
        return written

    def _read_bounds(self, written: Sequence[TensorSlot]) -> bytes:
        # ZeRO's model has weights of its own, which keep the program's writes.
        if self._averager.is_member and self._copies:
            return b""
        # An unknown optimizer may apply a constraint within its step, which is no write.
        are_known = all(map(has_known_step, self._averager.optimizers))
        names = self.constraints.names if are_known else self._layout.slot_names
        return read_bounds(self._layout, set(names).difference(slot.name for slot in written))

    def _wait_held(self, hands_over: bool, bounds: bytes = b"") -> dict[int, HeldMean]:
        """Waits until all sources hold the mean of this position. Empty if they never will."""
        deadline_s = time.perf_counter() + self._lockstep.wait_timeout_s
        self._lockstep.has_paused = True
        if hands_over:
            self._hand_over()
        self.agreement.announce(Extras(self._statistics.read(), bounds))
        while (means := self.agreement.wait_means()) is None:
            problem = self._lockstep.failure or self.agreement.failure
            if self._lockstep.is_awaited:
                problem = "another rank waits in a collective at an earlier step"
            elif time.perf_counter() > deadline_s:
                problem = "another rank has not come this far within the process group's timeout"
            if problem:
                self._report(problem)
                return {}
            if hands_over:
                self._hand_over()
        return means

    def _hand_over(self) -> None:
        with self._averager.pause():
            pause.hand_over_rest(self._averager.replica)

    def _wait_written(self, means: Mapping[int, HeldMean], written: Sequence[TensorSlot]) -> bool:
        """Writes the sources' means to the model, its copies and its statistics."""
        averager = self._averager
        first = means[self.agreement.sources[0]]
        self._statistics.write(first.extras.statistics)
        copies = self._find_copies()
        try:
            bounds = MasksAndBounds(self._layout, first.extras.bounds, skipped=first.written)
            if averager.is_member:
                overwritten = {slot.tensor() for slot in written}
                pause.take_mean(averager.replica, overwritten, bounds.apply)
            for source, mean in means.items() if copies else ():
                self._wait_source(source, mean, copies)
            for piece in () if averager.is_member else self._pieces:
                bounds.apply(piece)
        except PeerError as error:
            self._report(str(error))
            return False
        return True

    def _wait_source(
        self, source: int, mean: HeldMean, copies: Mapping[Tensor, Mapping[int, Tensor]]
    ) -> None:
        layout = self._layout
        targets = {}
        for index, slot in enumerate(layout.slots):
            target = copies.get(slot.tensor(), {}).get(source)
            if target is not None and index not in mean.written:
                targets[slot] = target.data
        if source == self._rank:
            for slot, target in targets.items():
                target.copy_(slot.values())
            return
        for index, piece in enumerate(self._pieces):
            timeout_s = self._lockstep.wait_timeout_s
            values = self.agreement.wait_piece(source, index, layout.dtype, timeout_s)
            for rows in piece.rows:
                if rows.slot in targets:
                    part = values[rows.begin - piece.begin : rows.end - piece.begin]
                    rows.view(targets[rows.slot]).copy_(part.view(rows.shape))

    def _report(self, problem: str) -> None:
        # At the end, the program has not asked for the mean.
        if problem not in self._reported and not self._is_ending:
            self._reported.add(problem)
            report(f"rank {self._rank} evaluates or saves its own replica, because {problem}")


@torch.inference_mode()  # in which that pass may have run
def _renew_pruned(model: nn.Module) -> None:
    """Updates the masked weights of the latest forward pass, by which the next pruning selects."""
    for module in model.modules():
        for hook in module._forward_pre_hooks.values():
            if isinstance(hook, prune.BasePruningMethod):
                # In place, because `global_unstructured` has collected them before its pause.
                getattr(module, hook._tensor_name).data.copy_(hook.apply_mask(module))
