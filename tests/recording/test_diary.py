"""What ranks tell each other at the end of a run."""

from __future__ import annotations

import torch
from torch import nn

from lasgd.api import attach
from lasgd.errors import PeerError
from lasgd.recording.rank_recorder import RankRecorder, RankReport
from lasgd.transport.scripted import ScriptedNetwork


def test_a_timeline_that_cannot_be_fetched_costs_nothing_else(monkeypatch):
    group = ScriptedNetwork(1, deliver_at_once=True).group(0)
    model = nn.Linear(2, 1)
    averaging = attach(model, torch.optim.SGD(model.parameters(), lr=0.1), samples=10, batch_size=1, group=group)
    rank_recorder, tell = RankRecorder(averaging), group.wait_exchange

    def exchange(topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        if topic == "timeline":
            raise PeerError("the link is too slow")
        return tell(topic, value, timeout_s)

    monkeypatch.setattr(group, "wait_exchange", exchange)
    told = rank_recorder.wait_told(RankReport(record=rank_recorder.record()), 1.0)
    assert told.identical and told.timelines == [rank_recorder.timeline]
    assert told.reports[0].notes == ["timeline.json.gz has rank 0 only: the link is too slow"]
    averaging.close()
