"""The membership policy, which holds every difference between a static and an elastic run.

All runs use the same group, rounds, recorder and checkpointer. See
docs/design/0019-one-membership-path.md.
"""

from __future__ import annotations

from enum import Enum

from lasgd.library.common.errors import ConfigurationError, MalformedMessageError, PeerError


class MembershipPolicy(Enum):
    """What a run does when it loses a rank: a static run aborts, and an elastic run continues."""

    ABORT = "abort"
    CONTINUE = "continue"

    @classmethod
    def select(cls, elastic: bool) -> MembershipPolicy:
        """Returns the policy of an elastic or a static run."""
        if elastic:
            return cls.CONTINUE
        return cls.ABORT

    def on_lost_rank(self, error: PeerError) -> None:
        """Raises `error` if the run must abort.

        Otherwise the caller continues with the remaining ranks.
        """
        # The sender of a malformed message is still a member, so another attempt would fail in the
        # same way.
        if self is MembershipPolicy.ABORT or isinstance(error, MalformedMessageError):
            raise error

    def require(self, policy: MembershipPolicy, message: str) -> None:
        """Raises ConfigurationError with `message` if a feature needs another `policy`."""
        if self is not policy:
            raise ConfigurationError(message)

    def planned_world_size(self, world_size: int) -> int:
        """Returns the world size to choose hyperparameters for.

        It is at least 2 if ranks can join later.
        """
        if self is MembershipPolicy.ABORT:
            return world_size
        return max(world_size, 2)

    def round_timeout_s(self, configured_s: float, estimated_s: float) -> float:
        """Returns the timeout of an all-reduce.

        The shorter estimate applies only if the run survives a timeout.
        """
        if self is MembershipPolicy.ABORT:
            return configured_s
        return min(configured_s, estimated_s)

    @property
    def survives_lost_rank(self) -> bool:
        """Whether the run continues after losing a rank, so ranks must keep state for recovery."""
        return self is MembershipPolicy.CONTINUE

    @property
    def shards_checkpoints(self) -> bool:
        """Whether every rank writes a checkpoint shard.

        If ranks can be lost, the leader writes one file for all.
        """
        return self is MembershipPolicy.ABORT

    @property
    def display_rank(self) -> int | None:
        """The rank that draws the progress display.

        It is None if any rank can be lost. The launcher then draws the display.
        """
        return 0 if self is MembershipPolicy.ABORT else None

    def lighthouse(self, address: str) -> str:
        """Returns `address`, that of the membership server, or "" if the ranks are fixed."""
        return "" if self is MembershipPolicy.ABORT else address
