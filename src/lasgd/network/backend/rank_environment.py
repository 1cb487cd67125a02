"""What `lasgd run` tells a rank of a DDP program, in addition to torchrun's variables."""

from __future__ import annotations

import os

import msgspec

LAUNCH_VARIABLE = "LASGD_LAUNCH"


class EarlierStarts(msgspec.Struct, frozen=True):
    """What rank 0 needs to continue the records of a job that may restart."""

    steps: int
    elapsed_s: float
    notes: list[str]


class Launch(msgspec.Struct, frozen=True):
    """The settings that `lasgd run` passes to one rank."""

    run_id: str
    """The launcher's TORCHELASTIC_RUN_ID."""
    attempt: int
    """The number of restarts so far."""
    rank: int
    hosts: list[str]
    """The name of each rank's machine. Different machines have different names."""
    relay: str
    """The `HOST:PORT` of the store and the relay, or "" if the program keeps its own backend."""
    address: str
    """The IP address on which this rank accepts direct connections."""
    folder: str
    """A temporary folder that the ranks of this machine share with their launcher."""
    timeout_s: float | None
    """The time after which a machine that does not respond counts as lost, if the user has set it.
    Otherwise that is the timeout of the program's process group."""
    earlier: EarlierStarts | None = None
    """Given if the launcher has opened the folder LASGD_RUN, and will write the result."""
    sync: str = ""
    """The folder of --sync, if the start has several machines."""

    @staticmethod
    def from_environment() -> Launch | None:
        """Returns the settings of this process, or None if another launcher has started it."""
        text = os.environ.get(LAUNCH_VARIABLE)
        return msgspec.json.decode(text, type=Launch) if text else None
