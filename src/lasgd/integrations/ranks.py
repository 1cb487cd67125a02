"""The connection of a framework's process to the other ranks, which it needs before, between and after trainings."""

from __future__ import annotations

import atexit
import errno
import fcntl
import io
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from pickle import UnpicklingError
from typing import IO, Any, ClassVar

import numpy as np
import torch

from lasgd.api import connect
from lasgd.checkpoint.transfer import wait_newest
from lasgd.config import AveragingConfig, attach_arguments
from lasgd.errors import ConfigurationError, format_error
from lasgd.protocol import Count, PositiveCount, decode, malformed, require
from lasgd.rendezvous.group import RankGroup

COLLECTIVE_TIMEOUT_S = 1800.0
"""How long a rank waits for live ranks outside of training, for example while they prepare data. It is torch's too."""
WRITER_FILE = ".lasgd-writer"
MAX_GATHERED_BYTES = 2**32
"""The limit of the values of all ranks in one `wait_gather`, each padded to the size of the largest."""


class Ranks:
    """Gives a framework its rank, its world size and collectives, in static and elastic runs alike.

    The `wait_...` methods are collective before and after a training. During one, and on a rank that is about to join
    one, they return this rank's own value at once.
    """

    _of_process: ClassVar[Ranks | None] = None

    def __init__(self, config: AveragingConfig, group: Any = None):
        """Takes ownership of `group`, a RankGroup or a transport. Without one, connects to the other ranks."""
        self.config, self.is_training = config, False
        # A rank without a checkpoint may restart a lost run too: it starts from the beginning, as it would with DDP.
        group = group or connect(config, resumes=True)
        self.group: RankGroup = group if isinstance(group, RankGroup) else RankGroup.from_transport(group)
        self._has_trained = False
        self._lock_files: dict[Path, IO[bytes]] = {}
        proposal = [self.group.world_size, int(os.urandom(3).hex(), 16)]
        world_size, self._lock_offset = self.wait_agreed("ranks", proposal, schema=tuple[PositiveCount, Count])
        self.world_size: int = world_size
        """The number of initial members, also on a rank that has joined later."""
        atexit.register(self._leave, os.getpid())

    @classmethod
    def connect(cls, options: Mapping[str, Any]) -> Ranks:
        """Returns this process's connection, for the arguments of `lasgd.attach` in `options`. Collective at first."""
        config = attach_arguments(**options)["config"]
        if options.get("group") is not None:
            return cls(config, options["group"])
        if cls._of_process is None or not cls._of_process.group.is_open:
            cls._of_process = cls(config)
        return cls._of_process

    @property
    def index(self) -> int:
        """The position of this rank among the live members. A rank that is not admitted yet comes second."""
        return self.group.members.index(self.group.rank)

    @property
    def is_main(self) -> bool:
        """Whether this is the lowest live rank."""
        return self.index == 0

    @property
    def is_elastic(self) -> bool:
        """Whether ranks may fail and join."""
        return self.group.policy.survives_lost_rank

    @property
    def is_joining(self) -> bool:
        """Whether this rank is about to join a training in progress, and so must not load a checkpoint."""
        return self.group.is_joining and not self.group.rendezvous.generation

    def wait_agreed(self, topic: str, value: Any, *, schema: Any) -> Any:
        """Returns the main rank's JSON-serializable `value`, also on a joining rank if `topic` is in STARTUP_TOPICS."""
        payload, group, timeout_s = json.dumps(value).encode(), self.group, self.config.start_timeout_s
        agreed = group.wait_retrying(lambda: group.wait_exchange(topic, payload, timeout_s), timeout_s)[0]
        group.rendezvous.share_startup_value(topic, agreed)  # this rank may be the main one when another joins
        return decode(agreed, "the main rank", topic, schema=schema)

    def wait_gather(self, value: Any) -> list[Any]:
        """Returns the values of all ranks, with tensors on the CPU. Raises ConfigurationError for arbitrary objects."""
        if self.is_training or not self.group.is_open:
            return [value]
        group, file = self.group, io.BytesIO()
        torch.save(value, file)

        def all_gather(row: torch.Tensor) -> torch.Tensor:  # unlike `wait_exchange`, it notices a killed rank at once
            rows = row.new_empty(group.world_size, len(row))
            group.wait_all_gather(row, rows, COLLECTIVE_TIMEOUT_S)
            return rows

        def gather() -> list[Any]:
            if self.is_joining:
                return [value]
            sizes = all_gather(torch.tensor([file.tell()], device="cpu")).view(-1).tolist()
            senders = [f"rank {rank}" for rank in group.members]
            for sender, size in zip(senders, sizes, strict=True):
                require(0 < size * len(sizes) <= MAX_GATHERED_BYTES, sender, "a value", f"it has {size:,} bytes")
            rows = all_gather(torch.frombuffer(bytearray(file.getvalue().ljust(max(sizes))), dtype=torch.uint8))
            payloads = [row[:size].numpy().tobytes() for row, size in zip(rows, sizes, strict=True)]
            return list(map(_decode, payloads, senders))

        return group.wait_retrying(gather, self.config.start_timeout_s)

    def wait_broadcast(self, value: Any, source: int = 0) -> Any:
        """Returns the value of the rank with index `source`."""
        values = self.wait_gather(value if self.index == source else None)
        return values[source] if len(values) > 1 else value

    def wait_barrier(self) -> None:
        """Waits for all ranks."""
        self.wait_gather(None)

    def wait_newest(self, offer: tuple[int, Path] | None, scratch: str, *models: torch.nn.Module) -> Path | None:
        """Returns the newest checkpoint that any rank offers as (samples, path), or None, as on a joining rank.

        A rank that lacks it receives it in the folder `scratch`, except for tensors that its `models` have.
        """
        group, timeout_s = self.group, self.config.start_timeout_s
        self.wait_barrier()
        return group.wait_retrying(
            lambda: None if self.is_joining else wait_newest(group, offer, Path(scratch), timeout_s, models), timeout_s
        )

    def is_writer(self, folder: str | os.PathLike[str]) -> bool:
        """Returns whether this rank writes checkpoints to `folder`, which it creates. It never blocks.

        Of the ranks that share the folder's disk, the first to ask is the writer until its process ends. Each run locks
        its own byte of a file, so that it does not depend on other runs.
        """
        path = Path(folder).resolve() / WRITER_FILE
        if path not in self._lock_files or not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            self._lock_files[path] = path.open("ab")
        try:
            fcntl.lockf(self._lock_files[path], fcntl.LOCK_EX | fcntl.LOCK_NB, 1, self._lock_offset)
        except OSError as error:
            return self.is_main and error.errno not in (errno.EACCES, errno.EAGAIN)  # a file system without locks
        return True

    def wait_writer(self, folder: str | os.PathLike[str]) -> bool:
        """Returns `is_writer(folder)`, after letting the main rank ask first."""
        if self.is_main:
            self.is_writer(folder)
        self.wait_barrier()
        return self.is_writer(folder)

    def wait_next_training(self) -> None:
        """Connects anew if an earlier training has used the group."""
        if self._has_trained:
            self.wait_barrier()
            previous, config = self.group, self.config
            successor = previous.rendezvous.successor()
            self.group = RankGroup(successor, config.policy, config.start_timeout_s) if successor else connect(config)
            previous.leave()
            self.world_size = self.group.world_size
        self._has_trained = True

    def _leave(self, pid: int) -> None:
        if os.getpid() == pid:  # not in a forked worker
            error = getattr(sys, "last_value", None)  # the uncaught exception
            self.group.leave(None if error is None else f"{type(error).__name__}: {error}")


def _decode(payload: bytes, sender: str) -> Any:
    """Reads what another rank has saved, without running code from it."""
    numpy_types = [np.ndarray, np.dtype, *(type(np.dtype(code)) for code in "?bhilBHILefdU")]
    numpy_functions: list[Any] = [np.zeros(1).__reduce__()[0], np.float32(0).__reduce__()[0]]
    try:
        with torch.serialization.safe_globals([*numpy_types, *numpy_functions, type(Path())]):
            return torch.load(io.BytesIO(payload), map_location="cpu", weights_only=True)
    except UnpicklingError as error:
        raise ConfigurationError(
            "lasgd sends only tensors, arrays, numbers, strings, paths and lists, tuples and dicts of them between "
            "ranks, because receiving other objects could run code. Convert the value, for example with vars()"
        ) from error
    except Exception as error:  # a damaged archive can raise any exception type
        raise malformed(sender, "a value", format_error(error)) from error
