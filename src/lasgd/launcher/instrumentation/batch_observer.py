"""Follows the batches that the program receives, and decides which of them a step has trained on.

Nothing in PyTorch links a batch to an optimizer step. A step is therefore attributed to the batches
that the program has received since the previous one.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch

from lasgd.launcher.instrumentation import messages
from lasgd.launcher.instrumentation.data_sharing import Pass, PassTracker, SharedEpochs
from lasgd.launcher.instrumentation.learning_rate import SchedulerPacing
from lasgd.launcher.instrumentation.loader_sharing import LoaderSharing
from lasgd.launcher.instrumentation.process_role import ProcessRole
from lasgd.launcher.instrumentation.program_run import ProgramRun
from lasgd.launcher.instrumentation.streams import SharedStream
from lasgd.library.common.errors import ConfigurationError

UNSHARED_WARNING_STEPS = 3
"""This many steps in a row must use other loaders before that is reported, because a single one may
follow a validation."""
MAX_RECENT_PASSES = 4
"""A step is attributed to one of this many passes from which batches have come last."""
MAX_PREFETCHED_BATCHES = 2
"""A program that fetches ahead may reach the end of a pass this short before its first step."""

Original = Callable[..., Any]


class BatchObserver:
    """Handles the calls of the iterators of all loaders."""

    def __init__(
        self,
        role: ProcessRole,
        samplers: LoaderSharing,
        tracker: PassTracker,
        pacing: SchedulerPacing,
    ):
        self._role = role
        self._samplers = samplers
        self._tracker = tracker
        self._pacing = pacing
        self._run: ProgramRun | None = None
        self._new_samples = 0  # of the training loader, since the latest step
        self._received: list[Pass] = []  # the passes from which batches have come since then
        # The steps in a row on batches of other loaders only.
        self._unshared_steps = 0
        # The steps in a row on batches of several loaders that look like the training loader.
        self._paired_steps = 0
        self._last_stream: weakref.ref[Any] | None = None
        self._training_streams: weakref.WeakKeyDictionary[Any, SharedStream] = (
            weakref.WeakKeyDictionary()
        )

    @property
    def last_stream(self) -> Any:
        """The iterator of the latest batch if that may be training data of a stream, or None."""
        if self._last_stream is None:
            return None
        return self._last_stream()

    def start(self, run: ProgramRun) -> None:
        """Called when the `run` has started, among whose members streams are divided."""
        self._run = run

    # Called by the patches

    def after_iterator_reset(self, iterator: Any) -> None:
        """Called when the iterator of a loader with workers starts a pass, before it draws."""
        self._tracker.on_reset(iterator)

    def after_index_drawn(self, iterator: Any) -> None:
        """Called when an iterator has taken the indices of a batch from its sampler."""
        self._tracker.on_drawn(iterator)

    def next_batch(self, original: Original, iterator: Any) -> Any:
        """Returns `next(iterator)` for the iterator of a loader."""
        if not self._role.is_active:
            return original(iterator)
        try:
            if iterator in self._training_streams:
                batch = self._next_of_stream(original, iterator)
            else:
                batch = original(iterator)
        except StopIteration:
            self._close_pass(iterator)
            raise
        received = self._tracker.on_received(iterator)
        if received is None:
            self._record_stream_batch(iterator)
        else:
            self._record_batch(received)
        return batch

    def _next_of_stream(self, original: Original, iterator: Any) -> Any:
        """Reads one batch for each rank, and returns this rank's."""
        assert self._run is not None
        rank = self._run.averaging.rank
        members = self._run.averaging.runtime.run_state.members
        stream = self._training_streams[iterator]
        return stream.next_batch(lambda: original(iterator), rank, members)

    def _record_stream_batch(self, iterator: Any) -> None:
        if torch.is_grad_enabled():
            self._last_stream = weakref.ref(iterator)
        else:  # the program does not train on this stream
            self._last_stream = None
        # An earlier validation must not be taken for the training data instead of this stream.
        self._received = [earlier for earlier in self._received if not earlier.is_evaluation]

    def _record_batch(self, received: Pass) -> None:
        received.record_mode(torch.is_grad_enabled())
        if received not in self._received:
            self._received = [*self._received, received][-MAX_RECENT_PASSES:]
        data = self._samplers.data
        if data is not None and received.loader.key == data.key and received.is_shared:
            self._new_samples += data.on_received(received)

    def _close_pass(self, iterator: Any) -> None:
        self._last_stream = None
        closed = self._tracker.pass_of(iterator)
        data = self._samplers.data
        if closed is None or closed.is_closed:
            return
        if data is None or closed.loader.key != data.key:
            return
        # This is read first, because it includes the batch fetched ahead once the pass is closed.
        trained = self._tracker.trained
        closed.close()
        if closed is self._tracker.current and not data.is_cut_short():
            self._pacing.make_up(trained, data.length - closed.received)

    # Optimizer steps

    def training_pass(self) -> Pass | None:
        """Returns the pass that the first step trains on, or None if no batch has come from one.

        It prefers a shuffled loader, then a larger one, and then the latest pass.
        """
        candidates = []
        for received in reversed(self._received):
            # A pass that has just ended is taken for a validation, unless it is very short.
            if not received.is_closed or received.received <= MAX_PREFETCHED_BATCHES:
                candidates.append(received)
        with_gradients = [candidate for candidate in candidates if not candidate.is_evaluation]
        return max(
            with_gradients or candidates,
            key=lambda candidate: (candidate.loader.is_shuffled, candidate.loader.samples),
            default=None,
        )

    def forget_received(self) -> None:
        """Keeps the batches received so far from being attributed to a later step."""
        self._received = []

    def assign_step(self) -> None:
        """Attributes an optimizer step to the batches that the program has received last.

        Raises ConfigurationError if the program trains on several loaders of the same size.
        """
        received = self._received
        self._received = []
        data = self._samplers.data
        if data is None:
            self._assign_to_stream()
            return
        training_passes = [candidate for candidate in received if candidate.loader.key == data.key]
        self._check_single_loader(training_passes)
        if training_passes:
            self._assign_to_pass(training_passes[-1], data)
        elif received:
            self._unshared_steps += 1
            if self._unshared_steps == UNSHARED_WARNING_STEPS:
                loader = received[-1].loader
                messages.say(messages.describe_unshared_loader(loader.samples, loader.batches))

    def take_new_samples(self) -> int:
        """Returns the number of training samples since the last call."""
        samples = self._new_samples
        self._new_samples = 0
        return samples

    def _assign_to_stream(self) -> None:
        iterator = self.last_stream
        if iterator is None:
            return
        if iterator not in self._training_streams:
            self._training_streams[iterator] = SharedStream(iterator._num_yielded)
        self._training_streams[iterator].on_step()

    def _assign_to_pass(self, stepped: Pass, data: SharedEpochs) -> None:
        is_first_step = stepped.number is None
        # This comes first, so that `make_up` is not skipped because the previous pass was too long.
        self._tracker.on_step(stepped)
        if is_first_step:
            self._pacing.begin_pass()
            # A program that fetches ahead reaches the end of a short pass before its first step.
            if stepped.is_closed and not data.is_cut_short():
                self._pacing.make_up(0, data.length - stepped.received)
        if stepped.uncounted:
            self._new_samples += data.count_trained(stepped)
        if not stepped.is_shared:
            # The step shows that it is a training pass, so its batches so far count after all.
            stepped.share()
            self._new_samples = stepped.received * data.batch_size
        self._unshared_steps = 0

    def _check_single_loader(self, passes: list[Pass]) -> None:
        """Raises ConfigurationError if steps keep using several `passes` at once.

        They would take turns in drawing from one sample schedule.
        """
        open_passes = [candidate for candidate in passes if not candidate.is_closed]
        if len(open_passes) <= 1:
            self._paired_steps = 0
            return
        self._paired_steps += 1
        if self._paired_steps == UNSHARED_WARNING_STEPS:
            raise ConfigurationError(
                f"each step of the program uses two loaders of {passes[0].loader.samples:,} "
                "samples, and they cannot be divided among the ranks together. Use one loader, for "
                "example over a torch.utils.data.StackDataset"
            )
