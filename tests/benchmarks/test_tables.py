"""Tests the summary tables of docs/results.md."""

from __future__ import annotations

from shared.tables import headline_text, time_to_target


def run(label, seconds):
    """Returns a run whose accuracy rises linearly to 50 %."""
    curve = [[seconds * part / 10, 100 * part, 0.05 * part, None] for part in range(1, 11)]
    return {"algorithm": label, "seed": 0, "status": "finished", "final_top1": 0.5, "curve": curve}


def test_the_next_best_is_neither_lasgd_with_other_settings_nor_synchronous_sgd(monkeypatch):
    import shared.tables

    monkeypatch.setattr(shared.tables, "BOTTLENECKS", {("slow", "9 seconds"): "links"})
    times = {"lasgd": 10, "lasgd:outer-momentum=0": 20, "osgp": 40, "sgp": 60, "peer:torch_ddp": 30, "sync_sgd": 100}
    runs = [run(label, seconds) | {"condition": "slow", "budget": "9 seconds"} for label, seconds in times.items()]
    row = time_to_target({"comparison_cifar10": {"figures": {"runs": runs}}}).splitlines()[-1]
    assert row == "| links | **10 s** | 38 s (`osgp`) | 95 s | 28 s |"


def test_the_headline_compares_with_the_fastest_matrix_rank_and_not_with_plain_ddp():
    times = {"lasgd": 40, "sync_sgd": 400}
    times |= {f"peer:torch_powersgd:matrix-rank={rank}": seconds for rank, seconds in ((1, 80), (2, 60), (4, 100))}
    common = {"condition": "slow", "budget": "40,000 samples"}
    runs = [run(label, seconds) | common | {"wall_s": seconds} for label, seconds in times.items()]
    text = " ".join(headline_text({"comparison_cifar10": {"figures": {"runs": runs}}}).split())
    assert "1.5 times as fast" in text and "38 s against 57 s" in text and "one seed" in text
