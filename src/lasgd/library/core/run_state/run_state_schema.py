"""The message in which a member sends its `SharedRunState` to a rank that has missed rounds."""

from __future__ import annotations

from typing import Annotated, TypedDict

from msgspec import Meta

from lasgd.library.common.protocol import Amount, Count, Rank, Seconds, require
from lasgd.library.core.collectives.communication_controller import ControllerState
from lasgd.library.core.run_state.end_plan import EndReason
from lasgd.library.core.samples.sample_schedule import SampleSchedule, ScheduleState
from lasgd.library.core.update_rule.update_scales import MAX_EXPONENT

# It may be negative, like the SAMPLES column of the status header.
_SampleCount = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class RunStateDict(TypedDict):
    """The result of `SharedRunState.state_dict`, to which each of its parts adds entries.

    One from another rank must also pass `check_run_state`. The keys belong to the wire format, so
    changing one requires a new PROTOCOL_VERSION.
    """

    round: Count
    elapsed_s: Seconds
    step_s: Amount
    samples: _SampleCount
    resumed_samples: Count
    is_local: bool
    members: list[Rank]
    counted: list[tuple[Rank, _SampleCount]]
    changes: list[tuple[Count, list[Rank], list[Rank]]]
    controller: ControllerState
    recent_steps: list[tuple[Rank, Amount, Amount]]
    speeds: list[tuple[Rank, Annotated[float, Meta(ge=1e-9, le=1)]]]
    unhealthy: list[Rank]
    leaving: list[Rank]
    exponents: dict[str, Annotated[int, Meta(ge=-MAX_EXPONENT, le=MAX_EXPONENT)]]
    has_recurring_writes: bool
    sample_schedule: ScheduleState | None
    end: str | None


def check_run_state(state: RunStateDict, sender: str) -> None:
    """Raises MalformedMessageError unless the fields of a `state` from `sender` are consistent."""
    has_valid_end = state["end"] is None or state["end"] in EndReason.__members__
    require(has_valid_end, sender, "the run state", "an unknown end")

    if state["sample_schedule"] is not None:
        defect = SampleSchedule.from_state_dict(state["sample_schedule"]).find_defect()
        require(defect is None, sender, "the run state", str(defect))
