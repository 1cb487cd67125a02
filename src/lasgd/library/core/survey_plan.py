"""Decides when ordinary rounds give way to a survey. It is a part of `SharedRunState`.

A survey is a round in which the ranks agree on how to treat each tensor: which ones the script has
written to outside the optimizer, and at which scale each is compressed.
algorithms/external_writes.py runs it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.status_header import flags_by_rank
from lasgd.library.core.status_table import is_requested
from lasgd.library.core.tensor_survey import UNIFORM, SurveyResult, TensorTreatment

FULL_SHARE = 0.999
"""A share of the ranks from which all of them count as included, despite rounding errors."""


class SurveyPlan:
    """Whether a survey is due, and the result of the latest one."""

    def __init__(self) -> None:
        self.is_due = False
        """True if the next round is a survey."""
        self.awaits_writes = False
        """True while averaging pauses until all ranks have made an external write."""
        self.treatment = UNIFORM
        """How individual tensors are averaged."""
        self.partial_writes: list[str] = []
        """The tensors that only some of the ranks had written to, as of the latest survey."""

    def update(self, table: np.ndarray, is_compressed: bool) -> None:
        """Decides from a round's status `table` whether the next round is a survey."""
        self.awaits_writes = is_requested(table, RankRequestFlags.WRITES)
        if self.awaits_writes:
            # Ranks make a write at different moments. Averaging before all are ready would mix old
            # and new weights.
            self.is_due = bool(flags_by_rank(table, RankRequestFlags.RESET).all())
        else:
            # Such a survey agrees on scales, which only compressed rounds use.
            self.is_due = is_compressed and is_requested(table, RankRequestFlags.SURVEY)

    def record(self, result: SurveyResult, updating_share: float) -> None:
        """Adopts the result of a survey, in which `updating_share` of the ranks had new weights."""
        self.treatment = result.treatment
        all_ranks = FULL_SHARE * updating_share
        self.partial_writes = [name for name, share in result.written.items() if share < all_ranks]

    def resume_ordinary_rounds(self) -> None:
        """Makes the next round an ordinary one. Ranks with pending writes report them again."""
        self.awaits_writes = False
        self.is_due = False

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # The flags are left out, because the membership change that follows clears them.
        return {"treatment": self.treatment.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.treatment = TensorTreatment.from_state_dict(state["treatment"])
