"""Ranks return, leave and join, with the real `attach` on a scripted cluster in virtual time."""

from typing import Any

import pytest

from faults.invariants import Outcome
from faults.schedule import Fault, Schedule
from faults.simulation import simulate
from faults.workload import Workload
from simulated_devices import also_on_devices


def run(
    ranks: tuple[int, ...], *faults: Fault, workload: dict[str, Any] | None = None, **options: Any
) -> Outcome:
    settings = Workload(**{"samples": 80, "saves": False} | (workload or {}))
    outcome = simulate(Schedule(ranks, faults, settings, step_s=(0.5,), **options))
    assert outcome.violation is None, outcome.trace()
    return outcome


def events(outcome: Outcome, kind: str, process: int) -> list[dict[str, Any]]:
    return [
        event.details for event in outcome.events if (event.kind, event.process) == (kind, process)
    ]


def test_a_majority_that_has_slept_does_not_roll_the_run_back():
    outcome = run(
        (2, 3), Fault("freeze", (1,), at_s=3.0, duration_s=6.0), workload={"samples": 180}
    )
    sizes = [len(each["members"]) for each in events(outcome, "round", 0)]
    assert [
        size for size, previous in zip(sizes, [0, *sizes], strict=False) if size != previous
    ] == [5, 2, 5]
    held = [each["certain"].bit_count() for each in events(outcome, "stepped", 0)]
    assert held == sorted(held)


def test_a_first_machine_that_has_slept_does_not_replace_a_model_that_has_trained_on_alone():
    asleep, slow_to_return = Fault("freeze", (0,), 3.0, 8.0), Fault("partition", (1,), 10.0, 3.0)
    outcome = run(
        (1, 1), asleep, slow_to_return, workload={"shares_data": False}, max_steps_alone=8
    )
    assert any(each["members"] == [0] for each in events(outcome, "round", 0))
    held = [each["certain"].bit_count() for each in events(outcome, "stepped", 1)]
    assert held == sorted(held)


@also_on_devices(wire=["int8"])
@pytest.mark.parametrize("wire", ["fp32", "int8", "sparse"])
def test_a_rank_that_leaves_gives_the_others_all_its_steps(wire):
    outcome = run((1, 1), Fault("leave", (1,), at_s=6.0), workload={"wire": wire, "samples": 50})
    (final,) = events(outcome, "finished", 0)
    weights = [final["weights"].get(each["step"], 0.0) for each in events(outcome, "stepped", 1)]
    assert len(weights) > 5
    # the mean of two ranks, rounded to int8
    assert weights == pytest.approx([0.5] * len(weights), abs=0.01)


def test_a_rank_leaves_a_link_that_is_too_slow_for_that_after_a_deadline_and_says_so():
    workload = {"wire": "sparse", "samples": 200, "shares_data": False, "max_steps": 1024}
    outcome = run((1, 1), Fault("leave", (1,), at_s=15.0), workload=workload, bytes_per_s=500)
    (warning,) = [
        each["message"] for each in events(outcome, "warning", 1) if "leaves" in each["message"]
    ]
    assert "too slow to carry it within 20 s" in warning
    times_s = {event.kind: event.time_s for event in outcome.events if event.process == 1}
    # a few rounds of 3 s precede and follow the deadline
    assert 20 < times_s["left"] - times_s["sigterm"] < 35


@also_on_devices()
def test_the_only_rank_with_the_model_leaves_only_after_a_joining_rank_has_it():
    faults = Fault("join", (1,), at_s=4.0), Fault("leave", (0,), at_s=5.5)
    workload = {"wire": "int8", "samples": 40, "max_steps": 1024}
    outcome = run((1,), *faults, workload=workload, bytes_per_s=100_000)
    times_s = {(event.process, event.kind): event.time_s for event in outcome.events}
    assert times_s[0, "stepped"] < times_s[1, "attached"] < times_s[0, "left"]
    (final,) = events(outcome, "finished", 1)
    *earlier, last = [final["weights"][each["step"]] for each in events(outcome, "stepped", 0)]
    # The last step follows the first snapshot for the joining rank, so it may be averaged with it.
    assert min(earlier) > 0.9 and last > 0.45


@pytest.mark.parametrize("seed", range(3))
def test_a_joining_rank_has_the_model_after_attach_if_its_communicator_is_preempted_in_every_lock(
    seed,
):
    outcome = run(
        (1,),
        Fault("join", (1,), at_s=4.0),
        workload={"samples": 30},
        preemption_rate=1.0,
        seed=seed,
    )
    (attached,) = events(outcome, "attached", 1)
    assert attached["has_joined"] and attached["origin"] == 0 and attached["certain"]


def test_a_run_waits_for_the_progress_of_a_rank_whose_samples_complete_the_budget():
    outcome = run(
        (1, 1), Fault("partition", (1,), at_s=4.0, duration_s=9.0), workload={"shares_data": False}
    )
    (final,) = events(outcome, "finished", 0)
    steps = [each["step"] for each in events(outcome, "stepped", 1) if not each["is_late"]]
    assert len(steps) > 20 and all(step in final["weights"] for step in steps)


def test_a_rank_that_leaves_while_it_catches_up_does_not_overwrite_its_checkpoint():
    cut_off = Fault("partition", (1,), at_s=7.5, duration_s=2.0)
    leave = Fault("leave", (1,), at_s=10.6)
    inspections = [Fault("full disk", (1,), at_s, duration_s=0.01) for at_s in (9.0, 15.0)]
    outcome = run(
        (1, 1),
        cut_off,
        leave,
        *inspections,
        workload={"saves": True, "samples": 160, "fragments": 4},
        bytes_per_s=20_000,  # so that catching up takes more than one step
    )
    assert not events(outcome, "stepped", 1)[-1]["is_healthy"]
    assert [each["samples"] for each in events(outcome, "disk", None) if each["machine"] == 1][
        -1
    ] > 0


def test_the_first_machine_can_rejoin_after_a_power_loss_before_the_first_round():
    outcome = run((1, 1), Fault("crash", (0,), at_s=1.0, duration_s=2.0), workload={"samples": 30})
    assert not events(outcome, "round", 0) and events(outcome, "attached", 0)
    assert not events(outcome, "failed", 2)
