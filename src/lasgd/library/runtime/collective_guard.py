"""Turns a script's own torch.distributed collectives into an error if ranks do not call them equally often.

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
from lasgd.library.core.status_header import RankStatusField
from lasgd.library.runtime.fallback_model import save_fallback_model
from lasgd.library.runtime.monitoring.stall_detector import user_frames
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
ADVICE = (
    "Ranks take different numbers of steps, so they cannot call collectives inside the training "
    "loop. For a scalar, use averaging.all_reduce(name, value), or averaging.log, which do not "
    "block. Move other collectives after the loop over the batches, set sync_on_compute=False in "
    "torchmetrics, and replace SyncBatchNorm with BatchNorm"
)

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
        self._calls = Counter[Any]()
        self._problem = ""
        self._has_warned = False
        if (
            dist.is_initialized()
            and dist.get_world_size() > 1
            and self._context.algorithm.supports_uneven_steps
        ):
            self._prefix = f"lasgd/collectives/{next(_run_numbers)}"
            for name in (
                []
                if _guards
                else [name for name in vars(dist.ProcessGroup) if name.startswith(COLLECTIVES)]
            ):
                _originals[name] = vars(dist.ProcessGroup)[name]
                setattr(dist.ProcessGroup, name, _guarded(name))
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
        # the script has caught it, and goes on without the run
        if self._context.lifecycle.raised_failure is not None:
            return self.close()
        world = dist.distributed_c10d._world
        if threading.get_ident() != self._thread or group not in world.pg_map or group.size() == 1:
            return
        if self._role.are_synchronous(dist.get_process_group_ranks(group)):
            return
        in_own_loop = (
            self._in_batches is None
            and self._workers.communicator.has_begun
            and not self._has_seen_end
        )
        in_loop = self._in_batches or in_own_loop
        frames = user_frames(sys._getframe())
        # Outside the loop, and for barriers, it is usual that ranks call from different branches.
        lines = [frame.lineno for frame in frames] if in_loop and operation != "barrier" else []
        verdict = self._wait_verdict(group, f"{operation} {in_loop} {lines}", in_loop)
        call = (
            f"torch.distributed ({operation}) {'inside' if in_loop else 'outside'} the training "
            "loop at "
        )
        call += f"{frames[-1].filename}, line {frames[-1].lineno}: {frames[-1].line}"
        if verdict != "matched":
            if in_loop or verdict == "different":
                self._problem = f"rank {self._context.group.rank} called {call}"
                self._context.replica.counters.wants_abort = True
            self._end_run()
        elif self._in_batches and not self._has_warned:
            self._has_warned = True
            warnings.warn(f"all ranks wait for each other in {call}\n{ADVICE}", stacklevel=3)

    def _wait_verdict(self, group: dist.ProcessGroup, signature: str, in_loop: bool) -> str:
        """Returns "matched", "different" if another rank is in another call, or "late" if one does not arrive."""
        context = self._context
        store: Any = dist.distributed_c10d._get_process_group_store(group)
        self._calls[group] += 1
        key, previous = (f"{self._prefix}/{self._calls[group] - back}/" for back in (0, 1))
        if store.compare_set(key + "call", "", signature).decode() != signature:
            return store.compare_set(key + "verdict", "", "different").decode()
        if store.add(key + "arrived", 1) == group.size():
            for name in ("call", "arrived", "verdict"):
                store.delete_key(previous + name)
            return store.compare_set(key + "verdict", "", "matched").decode()
        begin_s = expected_s = time.monotonic()
        while not store.check([key + "verdict"]):
            context.lifecycle.raise_failure()
            now_s = time.monotonic()
            has_left = context.peer_stats.latest[:, RankStatusField.LEFT].any()
            if not (self._in_batches or (in_loop and (has_left or context.run_state.end))):
                expected_s = now_s  # another rank may be evaluating for a long time
            if now_s - expected_s > WAIT_FRACTION * context.timeout_s or (
                self._workers.sync.loop_state.end and not in_loop
            ):
                break  # the other ranks may be waiting for this one to finish the run
            if now_s - begin_s > store.timeout.total_seconds():
                raise PeerError(
                    f"{context.lifecycle.where}: a collective has exceeded its process group's "
                    "timeout"
                )
            time.sleep(min(0.02, 1e-4 + (now_s - begin_s) / 10))
        return store.compare_set(key + "verdict", "", "late").decode()

    def wait_finalized(self) -> None:
        """Stops checking, and raises ConfigurationError if any rank's collective was not matched.

        Collective.
        """
        if self not in _guards:
            return
        self.close()
        context = self._context
        problems = self._wait_gathered("unmatched collectives", self._problem)
        if not problems and not context.run_state.is_aborted:
            return
        path = self._model_file
        rank = context.group.rank
        is_writer = context.group.policy.survives_lost_rank or rank == context.group.members[0]
        if path is None and is_writer and context.is_member:
            path = save_fallback_model(self._role.module, rank)
        # Waiting for the file also keeps the launcher from ending its writer when another rank
        # exits.
        saved = self._wait_gathered("saved model", f" and in {path} on rank {rank}" if path else "")
        raise ConfigurationError(
            f"{context.lifecycle.where}: the ranks' collectives do not match:\n  "
            + "\n  ".join(problems or ["see the errors of the other ranks"])
            + f"\n{ADVICE}. The run has ended at {context.run_state.progress:.1%} of its budget. The average of all "
            f"ranks is in the model{''.join(saved[:1])}"
        )

    def _wait_gathered(self, topic: str, text: str) -> list[str]:
        """Returns the nonempty texts of all ranks, or only this rank's if others may not take part."""
        context = self._context
        texts = [text.encode()]
        if not context.group.policy.survives_lost_rank:
            with contextlib.suppress(PeerError):
                timeout_s = context.timeout_s + context.peer_stats.stall_detector.limit_s
                texts = context.group.wait_exchange(topic, texts[0], timeout_s)
        return [decode_text(each) for each in texts if each]

    def close(self) -> None:
        """Stops checking.

        The last guard of the process restores the methods of ProcessGroup. Idempotent.
        """
        if self in _guards:
            _guards.remove(self)
        while _originals and not _guards:
            setattr(dist.ProcessGroup, *_originals.popitem())


def _guarded(name: str) -> Callable[..., Any]:
    original = getattr(dist.ProcessGroup, name)

    @functools.wraps(original)
    def method(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        for guard in _guards[-1:]:
            guard.wait_matched(group, name)
        return original(group, *args, **kwargs)

    return method
