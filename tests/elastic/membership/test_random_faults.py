"""Elastic runs keep their invariants under random faults, and the checks detect defects that the
library once had.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from faults.defects import DEFECTS
from faults.invariants import Event, History, Violation
from faults.real_cluster import run_real
from faults.schedule import KINDS, Fault, Schedule, draw_virtual_schedule
from faults.scheduler import Scheduler
from faults.simulation import simulate
from faults.virtual_modules import virtual_modules
from faults.workload import Workload
from resilience import random_faults
from simulated_devices import also_on_devices

SLOW_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 40)]
FORMER_FAILURES = [1857, 2224, 2403, 2873, 4720, 4908, 8351, 9552]
"""Seeds that have once violated an invariant."""


@also_on_devices(seed=[1, 2, 3, 4, 5])
@pytest.mark.parametrize("seed", [*range(6), *SLOW_SEEDS, *FORMER_FAILURES])
def test_no_invariant_is_violated(seed):
    outcome = random_faults.run_virtual(seed)
    assert outcome.violation is None, outcome.trace()


def test_one_rank_leads_if_frozen_ranks_confirm_the_final_average_in_different_generations():
    outcome = random_faults.run_virtual(346)
    assert outcome.violation is None, outcome.trace()
    leads = [event.details["is_leader"] for event in outcome.events if event.kind == "finished"]
    assert len(leads) > 1 and sum(leads) == 1


def test_the_seeds_include_every_fault_a_restart_of_the_first_machine_and_a_loss_of_all():
    schedules = [draw_virtual_schedule(seed) for seed in range(200)]
    assert {fault.kind for each in schedules for fault in each.faults} == set(KINDS)
    crashes = [
        (fault.machines, len(each.ranks))
        for each in schedules
        for fault in each.faults
        if fault.kind == "crash"
    ]
    assert ((0,), 2) in crashes and ((0, 1), 2) in crashes


def test_a_seed_has_the_same_trace_every_time():
    assert random_faults.run_virtual(3).trace() == random_faults.run_virtual(3).trace()


def test_a_real_thread_that_reads_the_clock_does_not_advance_virtual_time():
    scheduler = Scheduler(seed=0, preemption_rate=0.0)
    clock = virtual_modules(scheduler, lambda machine: False)["time"]
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: clock.perf_counter()).result()
    assert scheduler.now_s == 0
    assert clock.perf_counter() == scheduler.now_s > 0


@pytest.mark.slow
@pytest.mark.processes
def test_one_command_replays_a_seed_in_another_process():
    command = [sys.executable, random_faults.__file__, "--replay", "3"]
    environment = {"PYTHONHASHSEED": "1"}
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=240, env=os.environ | environment
    )
    assert (result.returncode, result.stdout) == (0, random_faults.run_virtual(3).trace() + "\n")


@pytest.mark.parametrize(
    ("defect", "invariant", "schedule"),
    [
        (
            "majority-wins",
            "training only moves forward",
            Schedule(
                (1, 2),
                (Fault("partition", (1,), 3.0, 0.1), Fault("freeze", (1,), 3.0, 9.0)),
                Workload(samples=100),
            ),
        ),
        (
            "leaves-after-one-cycle",
            "leaving loses nothing",
            Schedule((1, 1), (Fault("leave", (1,), 5.0),), Workload(wire="sparse", samples=50)),
        ),
        (
            "joins-before-merge",
            "no step without the model",
            Schedule(
                (1,),
                (Fault("join", (1,), 4.0),),
                Workload(samples=30, saves=False),
                (0.5,),
                seed=3,
                preemption_rate=1.0,
            ),
        ),
    ],
    ids=list(DEFECTS),
)
def test_a_former_defect_violates_its_invariant(defect, invariant, schedule):
    with DEFECTS[defect]():
        violation = simulate(schedule).violation
    assert violation is not None and violation.invariant == invariant
    assert simulate(schedule).violation is None


def model(steps: int) -> dict:
    return {"possible": steps, "certain": steps, "origin": 0.0}


def finished(digest: str = "a", progress: float = 1.0, is_leader: bool = False) -> dict:
    return {"progress": progress, "digest": digest, "is_leader": is_leader, "weights": {}} | model(
        1
    )


@pytest.mark.parametrize(
    ("invariant", "events"),
    [
        (
            "finished ranks are identical",
            [(0, "finished", finished("a", is_leader=True)), (1, "finished", finished("b"))],
        ),
        ("one leader saves the model", [(0, "finished", finished()), (1, "finished", finished())]),
        (
            "one leader saves the model",
            [(each, "finished", finished(is_leader=True)) for each in (0, 1)],
        ),
        ("every end is truthful", [(0, "finished", finished(progress=0.9))]),
        ("every end is truthful", [(0, "left", {})]),
        (
            "every end is truthful",
            [(0, "failed", {"error": "PeerError", "message": "without any fault"})],
        ),
        ("training only moves forward", [(0, "finished", finished() | model(0))]),
        (
            "no step without the model",
            [(None, "disk", {"machine": 0, "samples": n}) for n in (8, 0)],
        ),
    ],
)
def test_the_checker_rejects_the_last_event_of_a_wrong_history(invariant, events):
    history = History(Schedule((2,), workload=Workload(shares_data=False)))
    start = []
    for process in (0, 1):
        start += [
            (process, "started", {"machine": 0}),
            (
                process,
                "attached",
                {"number": process, "has_joined": False, "resumed_samples": 0} | model(1),
            ),
            (
                process,
                "round",
                {"generation": "a", "members": [0, 1], "wire": "fp32", "has_ended": False},
            ),
        ]
    *valid, wrong = [Event(0.0, *each) for each in [*start, *events]]
    for event in valid:
        history.add(event)
    with pytest.raises(Violation, match=invariant):
        history.add(wrong)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(500)
def test_real_ranks_that_sleep_as_a_majority_lose_no_training(tmp_path):
    workload = Workload(samples=300, max_steps=512, transport="gloo")
    outcome = run_real(
        Schedule((1, 2), (Fault("freeze ranks", (1,), 1.0, 5.0),), workload, step_s=(0.1,)),
        tmp_path,
    )
    assert outcome.violation is None, outcome.trace()
    assert any(event.kind == "fault" for event in outcome.events)
