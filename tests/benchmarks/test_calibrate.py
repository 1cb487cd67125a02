"""Tests that calibrate.py computes the same statistics for simulated and real runs."""

from __future__ import annotations

import json
import math
import subprocess
from pathlib import Path

import pytest
from test_results_page import rank_record, run_record

LINK = "link=20mbit+step=100ms"


def test_a_round_lasts_from_when_the_last_rank_joined_whatever_the_clocks_say():
    from simulator.calibrate import rounds_within

    intervals = {
        0: [("round", 1.0, 3.0), ("compute", 3.0, 4.0), ("round", 5.0, 5.5)],
        1: [("round", 102.5, 103.0), ("round", 104.0, 105.5)],
    }
    assert rounds_within(intervals, 0.0, 10.0) == [(3.0, 0.5), (5.5, 0.5)]
    assert rounds_within(intervals, 4.0, 10.0) == [(5.5, 0.5)]
    assert rounds_within(intervals, 0.0, 5.0) == [(3.0, 0.5)], "the final average is not counted"


def test_messages_that_share_a_link_are_predicted_from_when_each_begins():
    from lasgd.emulation.cluster.network_model import NetworkModel
    from simulator.calibrate import simulate_messages

    assert simulate_messages(NetworkModel(3, 100.0), [0.0, 0.5], 100) == pytest.approx(
        {0: 1.5, 1: 1.5}
    )
    assert (
        simulate_messages(
            NetworkModel(3, 100.0, initial_window_bytes=1.0, full_window_s=10.0), [0.0, 0.5], 100
        )[0]
        < 1.2
    )


def test_staleness_counts_the_steps_from_snapshot_to_merge():
    from simulator.calibrate import staleness

    steps = [("compute", float(k), k + 1.0) for k in range(5)]
    within_a_step, over_two = ("round", 0.2, 0.8), ("round", 1.5, 3.5)
    merged_after_the_end = ("round", 3.6, 4.5)
    of_rank = [*steps, within_a_step, over_two, merged_after_the_end]
    assert staleness({0: of_rank, 1: of_rank}, wall_s=4.5) == {1: 2, 3: 2}


def test_histograms_are_as_far_apart_as_the_fraction_that_differs():
    from simulator.calibrate import distance

    assert distance({1: 3, 2: 1}, {1: 30, 2: 10}) == 0
    assert distance({1: 1}, {2: 7}) == 1
    assert distance({1: 1, 2: 1}, {1: 1}) == pytest.approx(0.5)


def as_real(virtual, folder, algorithm):
    """The same run as `lasgd train` would have written it."""
    from lasgd.library.run_folder.records import RunRecord
    from lasgd.library.run_folder.timeline import Timeline, write_chrome_trace
    from simulator.calibrate import RANKS

    timelines = [Timeline(rank) for rank in range(RANKS)]
    for rank, timeline in enumerate(timelines):
        timeline.start_s = 1000.0 + 0.1 * rank  # clocks that are not set to the same time
        for kind, begin_s, end_s in virtual["intervals"][rank]:
            timeline.add(kind, begin_s + timeline.start_s, end_s + timeline.start_s)
    write_chrome_trace(folder / "timeline.json.gz", timelines)
    ranks = [
        rank_record(rank, steps, 0.0, waited_s, virtual["rounds"])
        | {"staleness_steps": {"mean": mean, "max": maximum}}
        for rank, (steps, waited_s, (mean, maximum)) in enumerate(
            zip(
                virtual["local_steps"], virtual["waited_s"], virtual["staleness_steps"], strict=True
            )
        )
    ]
    changes = {key: virtual[key] for key in ("samples", "fragments")}
    run: RunRecord = run_record(algorithm, ranks, virtual["wall_s"], condition=LINK, **changes)
    return run, (folder / "timeline.json.gz").read_bytes()


@pytest.mark.parametrize("algorithm", ["lasgd", "local_sgd", "sync_sgd"])
def test_a_real_run_that_went_as_predicted_is_measured_as_predicted(
    algorithm, tmp_path, monkeypatch
):
    from simulator import calibrate

    virtual = {}
    compute_stats = calibrate.compute_stats

    def keep(name, intervals, **figures):
        virtual.update(figures, intervals=intervals)
        return compute_stats(name, intervals, **figures)

    monkeypatch.setattr(calibrate, "compute_stats", keep)
    # Not 6400, of which half is the very moment at which a round ends: it counts or not by a
    # microsecond.
    prediction = calibrate.predict_stats(algorithm, LINK, 6336, 0, 391_466)
    monkeypatch.undo()
    measured = calibrate.measure_stats(*as_real(virtual, tmp_path, algorithm))
    assert measured.staleness == prediction.staleness
    compared = calibrate.quantities([(prediction, measured)])
    assert {
        "local steps/s, all ranks",
        "local steps/s, rank 3",
        "time per round, s",
    } <= compared.keys()
    for key, [(predicted, actual)] in compared.items():
        assert actual == pytest.approx(predicted, rel=1e-4, abs=1e-9), key
    assert all(
        bar.value == pytest.approx(0.0, abs=0.01)
        for bar in calibrate.time_bars("x", [(prediction, measured)] * 2)
    )


def test_an_all_reduce_of_cnn4_is_predicted_with_frames_and_header():
    from lasgd.library.core.status_header import RankStatusField
    from simulator.calibrate import predict_stats, vector_elements

    elements = vector_elements()
    assert elements == 391_466
    prediction = predict_stats("local_sgd", LINK, 6400, 0, elements)
    assert prediction.all_reduce_s == pytest.approx(
        1.5 * (4 * elements + 4 * len(RankStatusField) * 8) / 2.5e6 * 9014 / 8948
    )
    assert prediction.s_per_round == pytest.approx(1.0 + prediction.all_reduce_s)
    assert (
        prediction.staleness == {}
        and predict_stats("sync_sgd", LINK, 6400, 0, elements).all_reduce_s is None
    )


def test_a_bar_is_missed_by_more_than_ten_per_cent_either_way():
    from simulator.calibrate import _bar, deviation

    assert deviation(1.1, 1.0) == pytest.approx(0.1) and deviation(0.8, 1.0) == pytest.approx(-0.2)
    assert math.isnan(deviation(1.0, 0.0))
    assert _bar("x", [0.09, -0.2, 0.05]).holds and _bar(
        "x", [0.09, -0.2, 0.05]
    ).value == pytest.approx(5.0)
    assert not _bar("x", [-0.11]).holds and not _bar("x", [math.nan]).holds
    assert _bar("x", None).holds is None


def test_learning_is_compared_with_the_means_of_the_seeds():
    from simulator.calibrate import top1_bar

    assert top1_bar("x", [0.40, 0.50, 0.45], [0.50, 0.42, 0.46]).value == pytest.approx(1.0)
    assert not top1_bar("x", [0.40], [0.43]).holds


def test_a_budget_takes_the_wanted_time():
    from simulator.calibrate import BATCH_SIZE, predict_stats, samples_for

    samples = samples_for("local_sgd", LINK, 40.0, 391_466)
    prediction = predict_stats("local_sgd", LINK, samples, 0, 391_466)
    assert samples / BATCH_SIZE / prediction.steps_per_s == pytest.approx(40.0, rel=0.05)


def test_a_cached_run_is_not_run_again_unless_asked_for_otherwise(tmp_path, monkeypatch):
    from simulator import calibrate

    commands = []

    def run(command, **_):
        commands.append(command)
        out = Path(command[-1].partition("=")[2])
        out.mkdir()
        record = run_record("lasgd", [rank_record(0, 10, 1.0)])
        (out / "run.json").write_text(json.dumps(record.model_dump(mode="json")))
        return subprocess.CompletedProcess(command, 0, stdout="")

    monkeypatch.setattr(calibrate.subprocess, "run", run)
    out = tmp_path / "run"
    for samples in (100, 100, 200):
        assert calibrate.run_cached("train", out, {"samples": samples}, "abc").status == "finished"
    assert [command[4] for command in commands] == ["--samples=100", "--samples=200"]
    assert calibrate.cached_commits(tmp_path) == ["abc"]


def test_all_reduces_are_timed_from_the_last_joining():
    from simulator.all_reduces import all_reduce_durations_s

    assert all_reduce_durations_s([[(0.0, 3.0), (4.0, 5.0)], [(2.5, 3.5), (3.0, 5.0)]]) == [
        1.0,
        1.0,
    ]


def test_learning_compares_the_same_options_of_both_commands(tmp_path, monkeypatch, capsys):
    from shared.reporting import Report
    from simulator import calibrate

    requests = {}

    def run_cached(command, out, options, commit):
        requests[command, options["seed"]] = options
        out.mkdir()
        top1 = {"simulate": 0.44, "train": 0.45}[command] + 0.01 * options["seed"]
        lines = [
            {"wall_s": 1.0, "samples": 100 * k, "top1": top1 * k / 2, "loss": 1.0} for k in (1, 2)
        ]
        (out / "metrics.jsonl").write_text("\n".join(map(json.dumps, lines)))

    monkeypatch.setattr(calibrate, "run_cached", run_cached)
    report = Report("calibrate", {"commit": None})
    calibrate.calibrate_accuracy(
        report, ["lasgd"], [0, 1], tmp_path / "data", 200, {"lr": 0.05}, tmp_path
    )
    [bar] = report.bars
    assert bar.value == pytest.approx(1.0) and bar.holds
    assert requests["simulate", 1] == requests["train", 1] and requests["train", 1]["lr"] == 0.05
    assert "| lasgd | top-1, mean of the seeds | 0.445 | 0.455 | -2.2 % |" in report.notes[-1]
    without = Report("calibrate", {"commit": None})
    calibrate.calibrate_accuracy(without, ["lasgd"], [0], None, 200, {}, tmp_path)
    assert without.holds is None and "no `--data` was given" in without.notes[0]


def test_the_figure_shows_how_far_each_prediction_was_off():
    from simulator import calibrate

    prediction = calibrate.predict_stats("lasgd", LINK, 3200, 0, 391_466)
    figures = {
        "lasgd, x": {"predicted": [vars(prediction)], "measured": [vars(prediction)]},
        "network": {},
    }
    points = calibrate.figure_data(json.loads(json.dumps({"figures": figures})))
    assert ["lasgd, x: local steps/s, all ranks", 1.0] in points
