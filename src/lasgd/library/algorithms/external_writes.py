"""Averages external writes: changes of the model that no optimizer has made.

Under DistributedDataParallel, all ranks load, mask or roll back their weights at the same step.
Here they do so at different moments. Ordinary rounds would mix old and new weights, and outer
momentum, the boost and the gain of sparse rounds would amplify the difference. Instead:

    hold      a rank that has written to its weights sends no updates, and flags that in the header
    wait      rounds carry only the header, until every rank has written too or has taken
              MAX_WAITED_STEPS steps (core/write_reporter.py)
    survey    the ranks agree on the written tensors, and on those that are written repeatedly
    reset     m = (1/n) sum_j s_j                    for these tensors, uncompressed
              r_i <- r_i + (m - s_i) ;  m' <- m

Setting the previous mean m' keeps the write out of the momentum. Written buffers, such as pruning
masks, get the values of the first rank that wrote, as with DDP. Tensors that are written repeatedly
are averaged without amplification from then on, and need no further reset. Those that are written
periodically lose their amplification too, but are still reset. Local steps continue throughout.
See docs/design/0037-external-writes.md.
"""

from __future__ import annotations

from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    Requests,
)
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import RankStatusField, flags_by_rank
from lasgd.library.core.tensor_survey import SurveyResult
from lasgd.library.core.write_rounds import ResetFactors


def wait_for_writes(replica: Replica, run_state: SharedRunState) -> Requests:
    """Runs a round that only tells the ranks whether all of them are ready for a reset."""
    outcome = yield AllReduceMean(replica.write_rounds.prepare_reset())
    run_state.agree(outcome)


def survey(replica: Replica, run_state: SharedRunState) -> Requests:
    """Agrees on the treatment of each tensor, and resets the written ones.

    A survey also runs without any write, to agree on the scales of tensors for compression. After a
    failure, the writes stay pending.
    """
    # Both are read before the first round, which updates the run state.
    is_final = run_state.end is not None
    includes_writes = is_final or run_state.surveys.awaits_writes

    outcome = yield AllReduceMean(replica.write_rounds.survey_input(includes_writes))
    if not is_final:
        run_state.agree(outcome)
    if not _has_mean(outcome):
        return
    result = SurveyResult.decode(
        outcome.values, replica.layout.slot_names, run_state.surveys.treatment
    )
    run_state.surveys.record(result, run_state.round_format.updating_share)

    if includes_writes:
        row = run_state.members.index(replica.counters.rank)
        factors = _reset_factors(outcome, row)
        yield from _reset(replica, run_state, result, factors, is_final)


def _reset_factors(survey: AllReduceResult, row: int) -> ResetFactors:
    """Returns the factors of the rank that has `row` in the status table of the `survey`.

    They turn the weighted mean into the mean of the parameters over the ranks that have an update,
    and into the buffers of the first rank that has written.
    """
    assert survey.header is not None
    table = survey.header.numpy()
    weights = table[:, RankStatusField.WEIGHT]
    updating_weights = weights * ~flags_by_rank(table, RankRequestFlags.NO_UPDATE)
    is_writer = flags_by_rank(table, RankRequestFlags.WRITES) & (weights > 0)
    if not (is_writer.any() and updating_weights.any()):
        return ResetFactors(averaged=1.0, copied=1.0)

    total_weight = float(weights.sum())
    averaged = 0.0
    if updating_weights[row]:
        averaged = total_weight / float(updating_weights.sum())
    first_writer = is_writer.argmax().item()
    copied = total_weight if row == first_writer else 0.0
    return ResetFactors(averaged, copied)


def _reset(
    replica: Replica,
    run_state: SharedRunState,
    result: SurveyResult,
    factors: ResetFactors,
    is_final: bool,
) -> Requests:
    """Replaces the latest mean of the written tensors with their uncompressed average."""
    written = set(result.written)
    names = written
    if is_final:
        # The tensors that are written repeatedly must end with an exact mean too.
        names = written | result.treatment.repeated

    for fragment in replica.fragments:
        sent = replica.write_rounds.reset_input(fragment, names, written, factors)
        if sent is None:  # the fragment has none of these tensors
            continue
        outcome = yield AllReduceMean(sent)
        if not is_final:
            run_state.agree(outcome)
        if not _has_mean(outcome):
            return
        replica.write_rounds.classify_buffers(sent, outcome.values, written)
        replica.write_rounds.reset_mean(fragment, sent, outcome)

    replica.write_rounds.finish_reset(written, result.treatment)
    run_state.surveys.resume_ordinary_rounds()


def _has_mean(outcome: AllReduceResult | FailedResponse) -> bool:
    return isinstance(outcome, AllReduceResult) and outcome.values is not None
