"""Local SGD, as a custom algorithm that blocks: its `compute` coroutine averages the replicas."""

from lasgd.algorithms.baselines.subroutines import local_steps
from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.requests import AllReduceMean, Requests
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Alternates a fixed number of local steps with a blocking average of the whole model."""
    while run_state.end is None:
        yield from local_steps(run_state.local_steps_between_rounds)
        fragment = replica.next_fragment()
        outcome = yield AllReduceMean(replica.snapshot(fragment))
        run_state.agree(outcome)
        replica.overwrite(fragment, outcome)


LOCAL_SGD = Algorithm("local_sgd", compute)
