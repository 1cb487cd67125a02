"""What the drop-in knows about this process.

A program calls the wrappers without any handle of ours, so they find their state here.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # this module is imported along with PyTorch
    from lasgd.ddp.training.coordinator import Coordinator
    from lasgd.ddp.wrappers.shard_grid import ShardGrid


@dataclass
class Process:
    """The keys of the dicts are default process groups, because a program may recreate its own."""

    coordinators: dict[Any, Coordinator] = field(default_factory=dict)
    grids: dict[Any, ShardGrid | None] = field(default_factory=dict)
    """None stands for a sharded program that is left as it is."""
    other_parallelism: str = ""
    """Why all further calls of `fully_shard` keep the program's mesh."""
    is_patched: bool = False
    """Whether the import hooks have been installed."""
    is_explained: bool = False
    """Whether a line has told the user how the program is synchronized."""
    first_step_s: float | None = None
    """When an optimizer first stepped without such a line."""


PROCESS = Process()
