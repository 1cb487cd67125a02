import json

import pytest
import torch
from torch import nn

from lasgd.emulation import fault_injection
from lasgd.emulation.cluster.faults import parse_faults
from lasgd.emulation.fault_injection import (
    FaultInjector,
    RankFaultInjector,
    clear_fault_logs,
    missed_faults_error,
    read_fault_records,
)
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.step_log import read_steps
from lasgd.library.system.signals import SIGCONT, SIGKILL, SIGSTOP


class FakeRanks:
    """Ranks 0 to 3 run, and remember which signals they got."""

    def __init__(self):
        self.got = []

    def signal_rank(self, rank, signum):
        if rank > 3:
            return False
        self.got.append((rank, signum))
        return True


class FakeNetwork:
    def __init__(self):
        self.done = []

    def cut(self, sides):
        if (9,) in sides:
            raise ConfigurationError("there is no rank 9 among 4 ranks.")
        self.done.append(("cut", sides))

    def heal(self, sides):
        self.done.append(("heal", sides))


class Trial:
    """An injector on a clock that the test sets. The first local step was at 1000 s."""

    def __init__(self, out, monkeypatch, text, network=None, start_rank=None):
        (out / "logs").mkdir()
        self.out, self.faults, self.ranks, self.now_s = out, parse_faults(text), FakeRanks(), 1000.0
        monkeypatch.setattr(fault_injection.time, "time", lambda: self.now_s)
        self._injector = FaultInjector(self.faults, out, self.ranks, network, start_rank)

    def at(self, seconds, rounds=0, members=()):
        """The supervisor looks, `seconds` after the first local step."""
        self.now_s = 1000.0 + seconds
        line = {
            "samples": 1,
            "elapsed_s": seconds,
            "at": self.now_s,
            "rounds": rounds,
            "ranks": {"rank": members},
        }
        (self.out / "progress.jsonl").write_text(json.dumps(line) + "\n")
        self._injector.poll()

    @property
    def happened(self):
        return [
            (record.happened_s, record.round)
            for record in read_fault_records(self.faults, self.out)
        ]


@pytest.fixture
def trial(tmp_path, monkeypatch):
    return lambda *arguments, **options: Trial(tmp_path, monkeypatch, *arguments, **options)


def test_a_kill_waits_for_its_round_and_happens_once(trial):
    run = trial("kill=2@round5")
    run.at(1.0, rounds=4)
    assert run.ranks.got == []
    assert run.happened == [(None, None)]
    run.at(2.0, rounds=6)
    run.at(3.0, rounds=7)
    assert run.ranks.got == [(2, SIGKILL)]
    assert run.happened == [(2.0, 6)]


def test_a_hang_ends_after_its_time(trial):
    run = trial("hang=1@2s:3s")
    run.at(2.0)
    run.at(4.9)
    assert run.ranks.got == [(1, SIGSTOP)]
    run.at(5.0)
    assert run.ranks.got == [(1, SIGSTOP), (1, SIGCONT)]


def test_a_cut_is_healed_after_its_time(trial):
    network = FakeNetwork()
    run = trial("cut=0,1|2,3@2s:3s", network=network)
    run.at(2.0)
    run.at(5.0)
    assert network.done == [("cut", ((0, 1), (2, 3))), ("heal", ((0, 1), (2, 3)))]


def test_a_join_starts_a_rank(trial):
    started = []
    run = trial("join=@2s+join=@4s", start_rank=lambda: started.append(len(started)) or 4)
    run.at(3.0)
    run.at(4.0)
    assert started == [0, 1]
    assert run.happened == [(3.0, 0), (4.0, 0)]


def test_faults_wait_in_turn_until_they_leave_enough_ranks(trial):
    run = trial("kill=0@1s+join=@2s+hang=3@3s:3s+kill=1@4s+join=@5s+keep=2", start_rank=lambda: 3)
    run.at(1.0, members=[0, 1, 2])
    run.at(2.0, members=[0, 1, 2])  # no rank has noticed yet that rank 0 is gone
    run.at(5.0, members=[1, 2])  # the joining rank, rank 3, is not in yet
    assert [number for number in run.ranks.got if number[1]] == [(0, SIGKILL)]
    run.at(9.0, members=[1, 2, 3])
    run.at(12.0, members=[1, 2, 3])  # rank 3 goes on, but may still have to find its way back
    assert [at for at, _ in run.happened] == [1.0, 2.0, 9.0, None, None]
    run.at(15.0, members=[1, 2, 3])
    assert [at for at, _ in run.happened] == [1.0, 2.0, 9.0, 15.0, 15.0]


def test_a_fault_does_not_wait_for_a_rank_that_has_ended(trial):
    run = trial("kill=7@1s+kill=1@1s+keep=1")
    run.at(1.0, members=[0, 1])
    records = read_fault_records(run.faults, run.out)
    assert [record.why_not for record in records] == ["rank 7 was not running", None]


def test_a_join_has_not_happened_if_no_rank_can_join_any_more(trial):
    run = trial("join=@1s", start_rank=lambda: None)
    run.at(1.0)
    assert run.happened == [(None, 0)]


def test_nothing_happens_before_the_first_local_step(tmp_path, trial):
    run = trial("kill=2@1us")
    run._injector.poll()
    assert run.ranks.got == []


def test_what_cannot_happen_is_recorded_with_the_reason(trial):
    run = trial("kill=7@1s+join=@1s+cut=0|9@1s:1s+kill=1@9s", network=FakeNetwork())
    run.at(1.0)
    records = read_fault_records(run.faults, run.out)
    assert [record.why_not for record in records] == [
        "rank 7 was not running",
        "the run does not accept joining ranks",
        "there is no rank 9 among 4 ranks.",
        "the run ended before it was due",
    ]
    error = str(missed_faults_error(records))
    assert all(str(fault) in error for fault in run.faults.planned)


def test_equal_faults_are_told_apart_by_their_number(trial):
    run = trial("join=@1s+join=@1s", start_rank=lambda: 4)
    run.at(1.0)
    assert run.happened == [(1.0, 0), (1.0, 0)]
    assert missed_faults_error(read_fault_records(run.faults, run.out)) is None
    clear_fault_logs(run.out)
    assert run.happened == [(None, None), (None, None)]


class FakeTally:
    samples, elapsed_s = 0, 0.0


def test_a_rank_makes_its_own_parameters_nan_at_the_first_boundary_after_the_trigger(tmp_path):
    (tmp_path / "logs").mkdir()
    faults = parse_faults("nan=1@round3+nan=0@round1+kill=1@round1")
    model = nn.Linear(2, 2)
    counters = FakeTally()
    own = RankFaultInjector(faults, 1, tmp_path)
    counters.samples, counters.elapsed_s = 32, 0.5
    own.at_boundary(model, 2, counters)
    assert all(torch.isfinite(parameter).all() for parameter in model.parameters())
    counters.samples, counters.elapsed_s = 64, 0.75
    own.at_boundary(model, 4, counters)
    assert all(torch.isnan(parameter).all() for parameter in model.parameters())
    assert [record.happened_s for record in read_fault_records(faults, tmp_path)] == [
        0.75,
        None,
        None,
    ]
    [(rank, steps)] = read_steps(tmp_path).items()
    assert (rank, [(step.samples, step.round) for step in steps]) == (1, [(32, 2), (64, 4)])
    del own  # its log is open, which on Windows would prevent the deletion
    clear_fault_logs(tmp_path)
    assert read_steps(tmp_path) == {}
