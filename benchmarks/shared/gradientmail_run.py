"""Runs the `gradientmail` package, an implementation of Decoupled DiLoCo, on emulated links.

It needs Python 3.12, and `pip install "gradientmail[zstd]==0.0.2"`. Its nodes exchange objects
through a *mailbox*, which is usually a storage bucket, and its *syncer* computes the outer step.

The setup favors it. The mailbox and the syncer have a further machine with an unlimited link. Only
the updates cross the ranks' links, so polling, metadata and the initial weights cost nothing.
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Iterable, Sequence
from multiprocessing.managers import BaseManager
from typing import Any

import gradientmail
from gradientmail.clock import MonotonicClock

from shared.padded_ranks import PaddedRank, PaddedRun

POLL_INTERVAL_S = 0.1
_UPDATES = ("blobs/snapshots/", "blobs/rounds/")
_ALIGNMENTS = {
    "overwrite": gradientmail.Overwrite(),
    "blend": gradientmail.Blend(0.5),
    "carry": gradientmail.Carry(),
}
_EMBEDDINGS = {"transformer": "tokens", "words": "0.weight"}
"""The table of each task, which radial averaging must leave out."""


class _Manager(BaseManager):
    """Makes one process's mailbox available to the others."""


class _RemoteMailbox:
    """Sends updates over the rank's link, and all other requests over a Unix socket."""

    def __init__(self, run: PaddedRun):
        _Manager.register("mailbox")
        self._over_link = self._connect(run.server_address)
        self._over_socket = self._connect(str(run.folder / "mailbox"))

    @staticmethod
    def _connect(address: Any) -> Any:
        manager = _Manager(address)
        manager.connect()
        return functools.partial(asyncio.to_thread, manager.mailbox().call)

    def _route(self, key: str) -> Any:
        return self._over_link if key.startswith(_UPDATES) else self._over_socket

    async def put_if_absent(self, key: str, data: bytes) -> bool:
        return await self._route(key)("put_if_absent", key, data)

    async def get(self, key: str) -> bytes | None:
        return await self._route(key)("get", key)

    async def list(self, prefix: str, *, after: str = "") -> Sequence[str]:
        return await self._over_socket("list", prefix, after=after)

    async def delete(self, keys: Iterable[str]) -> None:
        await self._over_socket("delete", tuple(keys))

    def clock(self) -> MonotonicClock:
        return MonotonicClock()


class _ServedMailbox(gradientmail.MemoryMailbox):
    def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        return asyncio.run(getattr(self, method)(*arguments, **options))


def _session(model: Any, run: PaddedRun, mailbox: Any, role: str) -> Any:
    settings = run.settings
    merge = gradientmail.WeightedMean()
    if settings["merge"] == "radial":
        merge = gradientmail.Rda(_EMBEDDINGS[run.task_name])
    fragments = min(settings["fragments"], len(list(model.parameters())))
    algorithm = gradientmail.DiLoCo(
        sync_every=settings["sync_every"],
        fragments=fragments,
        in_flight=min(settings["in_flight"], fragments),
        alignment=_ALIGNMENTS[settings["alignment"]],
        follow=1,  # the fastest rank sets the pace
        quorum_size=settings["quorum"],
        outer_lr=settings["outer_lr"],
        outer_momentum=settings["outer_momentum"],
        merge=merge,
        delta_dtype="F4",  # its smallest format
        commit_dtype="F4",
    )
    return gradientmail.Session(
        model,
        algorithm=algorithm,
        mailbox=mailbox,
        role=role,
        poll_interval=POLL_INTERVAL_S,
        compression="zstd",
    )


def serve(run: PaddedRun, is_listening: Any) -> None:
    """Serves the mailbox, and runs the syncer until all ranks have left."""
    mailbox = _ServedMailbox()
    _Manager.register("mailbox", lambda: mailbox)
    for address in (run.server_address, str(run.folder / "mailbox")):
        threading.Thread(target=_Manager(address).get_server().serve_forever, daemon=True).start()
    is_listening.set()
    _session(run.task().model(), run, mailbox, "syncer").run(None, ())


def train(rank: PaddedRank) -> None:
    """Trains one rank. Its model ends with the latest global parameters."""
    run = rank.run
    session = _session(rank.loop.model, run, _RemoteMailbox(run), "learner")
    session.join()

    def step(progress: float) -> int:
        rank.step(progress)
        return rank.batch_size

    steps = round(run.steps * rank.speed)
    with rank.timed():
        session.run(step, [index / steps for index in range(steps)])
    rank.record["rounds"] = session.rounds_seen + 1
