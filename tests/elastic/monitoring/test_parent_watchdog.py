"""What the ranks of a killed torchrun do."""

import pytest

from lasgd.averaging.interface.status import RankCounters, RankRequestFlags
from lasgd.elastic.monitoring.watchdogs import ParentWatchdog


@pytest.mark.parametrize("is_elastic", [False, True])
def test_an_orphan_stops_a_static_run_but_only_leaves_an_elastic_one(monkeypatch, is_elastic):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "run")
    counters, departures = RankCounters(batch_size=1), []
    watchdog = ParentWatchdog(
        counters, 0, (lambda: departures.append(True)) if is_elastic else None
    )
    watchdog.step_done()
    assert not counters.has_requested(RankRequestFlags.END) and not departures
    monkeypatch.setattr("os.getppid", lambda: -1)
    monkeypatch.setattr("psutil.pid_exists", lambda pid: False)  # on Windows, the ID stays
    watchdog.step_done()
    assert (counters.has_requested(RankRequestFlags.END), len(departures)) == (
        not is_elastic,
        is_elastic,
    )
