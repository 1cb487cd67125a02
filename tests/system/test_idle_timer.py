"""Who waits for several rounds is patient as long as rounds end."""

from types import SimpleNamespace

from lasgd.system import timeouts


def test_the_timeout_counts_from_the_latest_progress(monkeypatch):
    times_s = iter([0, 40, 80, 120, 160])
    monkeypatch.setattr(timeouts, "time", SimpleNamespace(perf_counter=lambda: next(times_s)))
    timer = timeouts.NoProgressTimeout(60, progress=0)
    assert [timer.has_expired(progress) for progress in (1, 2, 2, 2)] == [False, False, False, True]
