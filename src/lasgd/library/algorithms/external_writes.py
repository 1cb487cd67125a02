"""The rounds that keep outer momentum, the boost and compression away from changes that no optimizer has made.

Under DistributedDataParallel, all ranks load, mask or roll back their weights at the same step.
Here they do so at different moments, and ordinary rounds would mix old and new weights and amplify
the difference. Instead:

    hold      a rank that has written to its weights sends no updates, and sets a flag in the status header
    wait      rounds carry only the header, until every rank has written too or has taken MAX_WAITED_STEPS steps
    survey    the ranks agree on the written tensors, and on those that are written repeatedly
    reset     m = (1/n) sum_j s_j for these tensors, uncompressed ;  r_i <- r_i + (m - s_i) ;  m' <- m

Setting the previous mean m' keeps the write out of the momentum. Written buffers, such as pruning
masks, get the values of the first rank that wrote, as with DDP. Tensors that are written repeatedly
are averaged without amplification from then on, and need no further reset. Local steps continue
throughout. See design note 0037.
"""

from __future__ import annotations

from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    Requests,
)
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.tensor_survey import SurveyResult


def wait_for_writes(replica: Replica, run_state: SharedRunState) -> Requests:
    """Runs a round that only tells the ranks whether all of them are ready for a reset."""
    run_state.agree((yield AllReduceMean(replica.prepare_reset())))


def survey(replica: Replica, run_state: SharedRunState) -> Requests:
    """Agrees on the treatment of each tensor and resets the written ones.

    After a failure, the writes stay pending.

    At the end of a run, it also resets the tensors that are written repeatedly, so that their mean
    is exact.
    """
    is_final = run_state.end is not None
    includes_writes = is_final or run_state.awaits_writes

    def has_mean(outcome: AllReduceResult | FailedResponse) -> bool:
        if not is_final:
            run_state.agree(outcome)
        return isinstance(outcome, AllReduceResult) and outcome.values is not None

    outcome = yield AllReduceMean(replica.survey_input(includes_writes))
    if not has_mean(outcome):
        return
    result = SurveyResult.decode(outcome.values, replica.layout.slot_names, run_state.treatment)
    run_state.record_survey(result)
    if not includes_writes:
        return

    written = set(result.written)
    names = written | result.treatment.unamplified if is_final else written
    factors = run_state.reset_factors(replica.counters.rank, outcome)
    for fragment in replica.fragments:
        sent = replica.reset_input(fragment, names, written, factors)
        if sent is None:
            continue
        outcome = yield AllReduceMean(sent)
        if not has_mean(outcome):
            return
        replica.reset_mean(fragment, sent, outcome)
    replica.finish_reset(written, result.treatment)
    run_state.finish_reset()
