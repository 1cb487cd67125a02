"""The correction of a compressed round."""

import pytest
import torch
from torch import nn

from compressed_rounds import codec_named
from lasgd.averaging.compression.compressed_all_reduce import CompressedAllReduce
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica


@pytest.mark.parametrize("wire", ["int8", "sparse3"])
def test_a_round_that_ends_after_the_last_step_leaves_a_single_replica_its_bits(wire):
    model = nn.ParameterList([torch.randn(1000)])
    replica = Replica(model, RankCounters(1), keeps_mean=True, sends_from_device=True)
    all_reduce = CompressedAllReduce(0, [0], replica.latest_mean.values)
    model[0].data.add_(torch.randn(1000))
    replica.hand_over_all()
    fragment = replica.next_fragment()
    sent = replica.snapshot_of_copy(fragment)
    encoded = all_reduce.encode(codec_named(wire), sent, owners=[True])
    encoded.reduce([1.0], encoded.blocks)
    rows = encoded.rows(encoded.blocks)
    assert rows.gathered[0].any()

    trained = model[0].data.add_(torch.randn(1000)).clone()
    replica.final.release()
    outcome = AllReduceResult(all_reduce.latest, torch.empty(0), add_update=encoded.finish())
    replica.correct(fragment, sent, outcome)
    replica.final.apply()
    assert torch.equal(model[0], trained)
