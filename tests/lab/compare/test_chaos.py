import json
import threading
from pathlib import Path

import pytest

from lasgd.lab.compare.chaos import ChaosLimits, check_run, longest_round_gap_s
from lasgd.library.run_folder import step_log
from lasgd.library.run_folder.step_log import StepLog, read_steps
from lasgd.library.system.host import CpuWaitMeter


@pytest.fixture
def step_logs(tmp_path, monkeypatch):
    """Ranks 0 and 1 step every 0.1 s from 1000 s on, and each step ends a round."""
    (tmp_path / "logs").mkdir()
    logs = [StepLog(tmp_path, rank) for rank in range(2)]
    monkeypatch.setattr(CpuWaitMeter, "total_s", lambda meter: 0.0)

    def step(rank, at, samples, round_):
        monkeypatch.setattr(step_log.time, "time", lambda: 1000.0 + at)
        logs[rank].add(samples, round_)

    for number in range(1, 21):
        for rank in range(2):
            step(rank, 0.1 * number, 32 * number, number)
    (tmp_path / "progress.jsonl").write_text(
        json.dumps({"samples": 1, "elapsed_s": 2.0, "at": 1002.0}) + "\n"
    )
    return tmp_path, step


def run(faults=(), **changed):
    happened = [{"fault": fault, "happened_s": at} for fault, at in faults]
    found = {"final": {"top1": 0.9}, "replicas_identical": True, "faults": happened, "members": []}
    return found | {"counted": {"0": 640, "1": 640}, "samples": 1280} | changed


def run_checks(run, folder, baseline):
    return check_run(run, folder, baseline, ChaosLimits(), ranks=2)


def failed(checks):
    return [check.claim for check in checks if not check.holds]


def test_a_run_without_loss_holds(step_logs):
    folder, _ = step_logs
    assert failed(run_checks(run(), folder, run())) == []


def test_samples_that_no_rank_has_processed_are_found(step_logs):
    folder, _ = step_logs
    for counted in ({"0": 640, "1": 641}, {"0": 640, "1": 320}, {"0": 1280, "1": 0}):
        wrong = run(counted=counted, samples=sum(counted.values()))
        assert failed(run_checks(wrong, folder, run())) == ["samples by the ranks' own logs"]
    assert failed(run_checks(run(samples=1281), folder, run())) == [
        "samples by the ranks' own logs"
    ]


def test_steps_that_a_dead_rank_took_after_its_last_round_are_its_only_loss(step_logs):
    folder, step = step_logs
    step(1, 2.1, 672, 20)
    step(1, 2.2, 704, 20)
    assert failed(run_checks(run(), folder, run())) == []


def test_a_gap_counts_unless_the_rank_hung_on_purpose(step_logs):
    folder, step = step_logs
    step(1, 4.0, 672, 21)
    step(0, 2.1, 672, 21)
    assert failed(run_checks(run(), folder, run())) == ["longest gap between local steps"]
    hung = run(faults=[("hang=1@2s:1800ms", 2.05)])
    assert failed(run_checks(hung, folder, run())) == []
    other = run(faults=[("hang=0@2s:1800ms", 2.05)])
    assert failed(run_checks(other, folder, run())) == ["longest gap between local steps"]


def test_time_without_a_core_is_no_pause(step_logs, monkeypatch):
    folder, step = step_logs
    for number in range(1, 31):
        monkeypatch.setattr(CpuWaitMeter, "total_s", lambda meter, number=number: 0.05 * number)
        step(0, 2.0 + 0.1 * number, 672, 20)
    step(1, 5.1, 672, 21)
    assert longest_round_gap_s(read_steps(folder)) == pytest.approx(3.1 - 0.05 * 30)


def test_time_without_a_core_is_no_gap(step_logs, monkeypatch):
    folder, step = step_logs
    monkeypatch.setattr(CpuWaitMeter, "total_s", lambda meter: 0.85)
    step(1, 3.0, 672, 21)
    assert failed(run_checks(run(), folder, run())) == []
    step(1, 4.0, 704, 21)
    assert failed(run_checks(run(), folder, run())) == ["longest gap between local steps"]


@pytest.mark.linux
@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="this system does not tell")
def test_a_log_reports_how_long_its_threads_had_no_core(tmp_path):
    (tmp_path / "logs").mkdir()
    log = StepLog(tmp_path, 0)
    for round_ in (1, 2):
        log.add(32, round_)
    earlier, later = read_steps(tmp_path)[0]
    assert 0 <= earlier.cpu_wait_s <= later.cpu_wait_s
    assert (
        later.cpu_wait_s - earlier.cpu_wait_s
        <= threading.active_count() * (later.at - earlier.at) + 0.01
    )


def test_a_rank_that_was_not_killed_must_be_there_at_the_end(step_logs):
    folder, _ = step_logs

    def claims(*events, counted=("0", "1"), faults=()):
        members = [{"rank": rank, "round": 9, "what": what} for rank, what in events]
        found = run(
            faults, members=members, counted=dict.fromkeys(counted, 640), samples=640 * len(counted)
        )
        return failed(run_checks(found, folder, run()))

    assert claims((1, "gone"), (1, "returned")) == []
    assert claims((1, "gone")) == ["ranks at the end"]
    assert claims((1, "gone"), faults=[("kill=1@1s", 1.0)]) == []
    assert claims(faults=[("join=@1s", 1.0)]) == ["ranks at the end"]
    (folder / "logs/steps-2.bin").write_bytes((folder / "logs/steps-1.bin").read_bytes())
    assert claims((2, "joined"), counted=("0", "1", "2"), faults=[("join=@1s", 1.0)]) == []


def test_missing_faults_accuracy_and_differing_replicas_fail(step_logs):
    folder, _ = step_logs
    bad = run(faults=[("kill=1@9s", None)], final={"top1": 0.88}, replicas_identical=False)
    assert failed(run_checks(bad, folder, run())) == [
        "faults that happened",
        "replicas identical at the end",
        "top-1 against the baseline",
    ]


def test_time_without_averages_is_from_one_new_round_to_the_next_on_any_rank(step_logs):
    folder, step = step_logs
    assert longest_round_gap_s(read_steps(folder)) == pytest.approx(0.1)
    step(0, 3.0, 672, 20)
    step(0, 5.0, 704, 21)
    assert longest_round_gap_s(read_steps(folder)) == pytest.approx(3.0)
