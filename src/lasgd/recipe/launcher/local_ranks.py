"""How the ranks of this machine are started: their commands and environments."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.processes.cores import usable_cores
from lasgd.processes.supervisor import RankCommand


class RankCommandBuilder:
    """Makes the command of each rank.

    A rank has a number in the run, and a place on this machine: its GPU, its cores and its emulated link. Where ranks
    come and go, a new one takes the place of a lost one, but not its number.
    """

    def __init__(
        self,
        out: Path,
        argv: Sequence[str],
        places: int,
        network: ShapedNetwork | None,
        environment: Mapping[str, str],
        shows: int | None = 0,
        ranks_per_link: int = 1,
    ):
        """`argv`: the command that all have in common; so do they the `environment`, beside the process's own.

        The rank `shows` writes to this process's terminal, and the others into their logs. Ranks of one node share an
        emulated link.
        """
        self._ranks_per_link = ranks_per_link
        self._out, self._argv, self._places = out, tuple(argv), places
        self._network, self._environment, self._shows = network, dict(environment), shows

    def command(self, rank: int, place: int) -> RankCommand:
        """The command of one rank."""
        argv, environment = self._argv, self._environment | _environment(rank, place, self._places)
        if self._network is not None:
            link = place // self._ranks_per_link
            argv = (*self._network.command_prefix(link), *argv)
            environment |= self._network.environment(link)
        log = None if rank == self._shows else log_of(self._out, rank)
        return RankCommand(argv, environment, self._out / "logs" / f"rank-{rank}.error.json", log)


def log_of(out: Path, rank: int) -> Path:
    """The file with what a rank prints."""
    return out / "logs" / f"rank-{rank}.log"


def _environment(rank: int, place: int, places: int) -> dict[str, str]:
    """The variables that torchrun sets for a rank's own place, and some more."""
    return {
        "RANK": str(rank),
        "LASGD_RANK": str(rank),  # the number with which a rank joins an elastic run
        "LOCAL_RANK": str(place),
        "WORLD_SIZE": str(places),
        "LOCAL_WORLD_SIZE": str(places),
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(max(1, usable_cores() // places)),
        "PYTHONUNBUFFERED": os.environ.get("PYTHONUNBUFFERED") or "1",  # so that logs are complete if a rank is killed
    }
