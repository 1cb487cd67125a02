"""Turns a script's torch.distributed collectives into an error if the ranks' calls do not match.

Ranks take different numbers of steps, so a collective inside the training loop eventually hangs or
is paired with a different one. During a run, every collective therefore starts with a handshake in
its process group's store, and reaches the backend only if all ranks have arrived at the same call.
The first rank to write the verdict decides it, so either all ranks enter the collective or none
does. See docs/design/0024-collective-guard.md.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch.distributed as dist

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import decode_text
from lasgd.library.common.torch_distributed import has_default_group
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.status_header import RankStatusField
from lasgd.library.runtime.fallback_model import save_fallback_model
from lasgd.library.runtime.monitoring.stall_detector import format_frame, user_frames
from lasgd.library.runtime.run_plan import RunPlan
from lasgd.library.runtime.workers import RankWorkers

T = TypeVar("T")

COLLECTIVES = (
    "all",
    "_allgather",
    "barrier",
    "broadcast",
    "gather",
    "reduce",
    "_reduce_scatter",
    "scatter",
)
"""The name prefixes of the ProcessGroup methods to which all collective functions of
torch.distributed lead."""
WAIT_FRACTION = 0.8
"""The fraction of `timeout_s` for which a call in the loop waits for other ranks. The rest is for
ending the run."""
MIN_POLL_INTERVAL_S = 1e-4
MAX_POLL_INTERVAL_S = 0.02
ADVICE = (
    "Ranks take different numbers of steps, so they cannot call collectives inside the training "
    "loop. For a scalar, use averaging.all_reduce(name, value), or averaging.log, which do not "
    "block. Move other collectives after the loop over the batches, set sync_on_compute=False in "
    "torchmetrics, and replace SyncBatchNorm with BatchNorm"
)

# The verdicts of a handshake
MATCHED = "matched"
DIFFERENT = "different"  # another rank is in another call
LATE = "late"  # another rank has not arrived

# The methods of ProcessGroup are patched for the whole process, so all runs share this state.
_guards: list[CollectiveGuard] = []
_originals: dict[str, Any] = {}
_run_numbers = itertools.count()  # equal on all ranks, which attach in the same order


class CollectiveGuard:
    """Checks the training thread's collectives between `attach` and the end of the run."""

    def __init__(self, plan: RunPlan, workers: RankWorkers, end_run: Callable[[], None]):
        """`end_run` waits for the end of the run and calls `wait_finalized`."""
        self._role = plan.role
        self._model_file = plan.model_file
        self._workers = workers
        self._context = workers.context
        self._end_run = end_run
        self._has_seen_end = False
        self._in_batches: bool | None = None  # None until `batches` is used
        self._thread = threading.get_ident()
        self._calls = Counter[Any]()  # by process group
        self._problem = ""  # describes this rank's unmatched call
        self._has_warned = False
        has_other_ranks = has_default_group() and dist.get_world_size() > 1
        # Ranks that take equally many steps may call collectives in the loop, as with DDP.
        if has_other_ranks and self._context.algorithm.supports_uneven_steps:
            self._prefix = f"lasgd/collectives/{next(_run_numbers)}"
            if not _guards:
                _patch_collectives()
            _guards.append(self)

    def observe_finished(self, is_finished: bool) -> None:
        """Learns what `Averaging.finished` has returned, which ends a loop without `batches`."""
        self._has_seen_end = is_finished

    def watch(self, batches: Iterator[T]) -> Iterator[T]:
        """Yields from `batches`.

        Until it ends, collectives count as being inside the training loop.
        """
        self._in_batches = True
        try:
            yield from batches
        finally:
            self._in_batches = False

    def wait_matched(self, group: dist.ProcessGroup, operation: str) -> None:
        """Returns when the collective may start.

        Otherwise ends the run and raises ConfigurationError.
        """
        if self._context.lifecycle.raised_failure is not None:
            self.close()  # the script has caught the run's error, and continues without the run
            return
        if not self._is_checked(group):
            return

        in_loop = self._is_in_loop()
        frames = user_frames(sys._getframe())
        # Outside the loop, and for barriers, it is usual that ranks call from different branches.
        lines = []
        if in_loop and operation != "barrier":
            lines = [frame.lineno for frame in frames]
        verdict = self._wait_verdict(group, f"{operation} {in_loop} {lines}", in_loop)

        side = "inside" if in_loop else "outside"
        location = format_frame(frames[-1])
        call = f"torch.distributed ({operation}) {side} the training loop at {location}"
        if verdict != MATCHED:
            # A call outside the loop is late only because the run is over. It may still succeed,
            # once this rank has helped the others to finish.
            if in_loop or verdict == DIFFERENT:
                self._problem = f"rank {self._context.group.rank} called {call}"
                self._context.replica.counters.request(RankRequestFlags.ABORT)
            self._end_run()
        elif self._in_batches and not self._has_warned:
            self._has_warned = True
            warnings.warn(f"all ranks wait for each other in {call}\n{ADVICE}", stacklevel=3)

    def _is_checked(self, group: dist.ProcessGroup) -> bool:
        """Returns whether a collective on `group` is the script's, and may fail to match."""
        if threading.get_ident() != self._thread:
            return False
        # Groups that torch.distributed has not registered, such as lasgd's own, are not checked.
        if group not in dist.distributed_c10d._world.pg_map or group.size() == 1:
            return False
        # The ranks of one node take their steps together.
        return not self._role.are_synchronous(dist.get_process_group_ranks(group))

    def _is_in_loop(self) -> bool:
        if self._in_batches is not None:
            return self._in_batches
        # A loop without `batches` lasts from its first step until it has seen `finished`.
        return self._workers.communicator.has_begun and not self._has_seen_end

    def _wait_verdict(self, group: dist.ProcessGroup, signature: str, in_loop: bool) -> str:
        """Runs the handshake for this rank's next call on `group`, and returns its verdict.

        1. The first rank writes its `signature`. A rank with another one proposes DIFFERENT.
        2. Each rank counts itself as arrived, and the last one proposes MATCHED.
        3. The others wait for a verdict, and propose LATE if they give up.

        `compare_set` returns the first proposal to all ranks, so they cannot disagree.
        """
        store: Any = dist.distributed_c10d._get_process_group_store(group)
        self._calls[group] += 1
        key = f"{self._prefix}/{self._calls[group]}/"
        previous_key = f"{self._prefix}/{self._calls[group] - 1}/"

        def propose(verdict: str) -> str:
            return store.compare_set(key + "verdict", "", verdict).decode()

        if store.compare_set(key + "call", "", signature).decode() != signature:
            return propose(DIFFERENT)
        if store.add(key + "arrived", 1) == group.size():
            # All ranks are here, so none will read the keys of the previous call again.
            for name in ("call", "arrived", "verdict"):
                store.delete_key(previous_key + name)
            return propose(MATCHED)
        self._wait_key(store, key + "verdict", in_loop)
        return propose(LATE)

    def _wait_key(self, store: Any, key: str, in_loop: bool) -> None:
        """Waits until another rank has written `key`, or until none can be expected to."""
        context = self._context
        begin_s = time.perf_counter()
        due_s = begin_s  # since when the other ranks should have arrived
        while not store.check([key]):
            context.lifecycle.raise_failure()
            now_s = time.perf_counter()
            if not self._are_others_due(in_loop):
                due_s = now_s  # another rank may be evaluating for a long time
            if now_s - due_s > WAIT_FRACTION * context.timeout_s:
                return
            if self._workers.sync.loop_state.end and not in_loop:
                return  # the other ranks may be waiting for this one to finish the run

            waited_s = now_s - begin_s
            if waited_s > store.timeout.total_seconds():
                raise PeerError(
                    f"{context.lifecycle.where}: a collective has exceeded its process group's "
                    "timeout"
                )
            # Polling slows down with the wait, which it prolongs by about a tenth at most.
            time.sleep(min(MAX_POLL_INTERVAL_S, MIN_POLL_INTERVAL_S + waited_s / 10))

    def _are_others_due(self, in_loop: bool) -> bool:
        """Returns whether the timeout applies to the wait for the other ranks."""
        if self._in_batches:
            return True
        if not in_loop:
            return False
        # Without `batches`, a call in the loop cannot be told from one after an epoch. So the
        # timeout applies only once the run or another rank's loop has ended.
        has_rank_left = self._context.peer_stats.latest[:, RankStatusField.LEFT].any()
        return bool(has_rank_left or self._context.run_state.end)

    def wait_finalized(self) -> None:
        """Stops checking, and raises ConfigurationError if any rank's collective was not matched.

        Collective.
        """
        if self not in _guards:
            return
        self.close()
        context = self._context
        problems = self._wait_gathered("unmatched collectives", self._problem)
        if not problems and not context.run_state.end_plan.is_aborted:
            return

        saved_copy = self._wait_model_saved()
        calls = "\n  ".join(problems or ["see the errors of the other ranks"])
        raise ConfigurationError(
            f"{context.lifecycle.where}: the ranks' collectives do not match:\n  {calls}\n"
            f"{ADVICE}. The run has ended at {context.run_state.progress:.1%} of its budget. The "
            f"average of all ranks is in the model{saved_copy}"
        )

    def _wait_model_saved(self) -> str:
        """Saves the model on one rank, and returns the words that say where it is. Collective."""
        group = self._context.group
        path = self._model_file
        # The ranks of an elastic run do not exchange this, so each writes a file of its own.
        is_writer = group.is_elastic or group.rank == group.members[0]
        if path is None and is_writer and self._context.is_member:
            path = save_fallback_model(self._role.module, group.rank)
        location = f" and in {path} on rank {group.rank}" if path else ""
        # Waiting for the file also keeps the launcher from ending its writer when another rank
        # exits.
        locations = self._wait_gathered("saved model", location)
        return locations[0] if locations else ""

    def _wait_gathered(self, topic: str, text: str) -> list[str]:
        """Returns all ranks' nonempty texts, or only this rank's if others may not take part."""
        context = self._context
        payloads = [text.encode()]
        if not context.group.is_elastic:
            # Another rank may be in a long step or an evaluation, which is not a failure.
            timeout_s = context.timeout_s + context.peer_stats.stall_detector.limit_s
            with contextlib.suppress(PeerError):
                payloads = context.group.wait_exchange(topic, payloads[0], timeout_s)
        return [decode_text(payload) for payload in payloads if payload]

    def close(self) -> None:
        """Stops checking.

        The last guard of the process restores the methods of ProcessGroup. Idempotent.
        """
        if self in _guards:
            _guards.remove(self)
        if not _guards:
            _restore_collectives()


def _patch_collectives() -> None:
    for name, method in list(vars(dist.ProcessGroup).items()):
        if name.startswith(COLLECTIVES):
            _originals[name] = method
            setattr(dist.ProcessGroup, name, _guarded(name))


def _restore_collectives() -> None:
    while _originals:
        name, method = _originals.popitem()
        setattr(dist.ProcessGroup, name, method)


def _guarded(name: str) -> Callable[..., Any]:
    original = getattr(dist.ProcessGroup, name)

    @functools.wraps(original)
    def method(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        # Only the newest run checks. The slice is a copy, so another thread may close it meanwhile.
        for guard in _guards[-1:]:
            guard.wait_matched(group, name)
        return original(group, *args, **kwargs)

    return method
