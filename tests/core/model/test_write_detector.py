"""Which changes of a model count as external writes, and when the model is copied."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lasgd.core.model import write_detector
from lasgd.core.model.fragment_cycle import ALL_FRAGMENTS, CopySchedule
from lasgd.core.model.write_detector import WriteDetector
from lasgd.core.status.rank_counters import RankCounters
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.core.update_rule.scales import AgreedScales


def written(detector: WriteDetector) -> list[str]:
    return [slot.name for slots in detector.pop_writes() for slot in slots]


def detected(write, dtype: torch.dtype = torch.float32) -> list[str]:
    model = nn.Linear(300, 200).to(dtype)
    detector = WriteDetector(FlatLayout(model))
    write(model.weight.data)
    detector.check()
    return written(detector)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize(
    "write",
    [
        lambda weight: weight[17, 3].add_(0.01),
        lambda weight: weight[5].neg_(),
        lambda weight: weight.clamp_(-0.05, 0.05),
        lambda weight: weight.copy_(weight.flip(0)),
        lambda weight: weight.mul_(0.99),
    ],
    ids=["one element", "a sign", "clamp", "permutation", "decay"],
)
def test_a_write_is_attributed_to_its_tensor(write, dtype):
    assert detected(write, dtype) == ["weight"]


@pytest.mark.parametrize("size", [3, 12, 127, 128, 192, 1000])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_writes_that_keep_the_sum_and_the_diagonal_are_detected(size, is_transposed):
    values = torch.randn(size, size)
    model = nn.ParameterDict({"weight": values.T if is_transposed else values})
    detector = WriteDetector(FlatLayout(model))
    values.copy_((values + values.T) / 2)
    detector.check()
    assert written(detector) == ["weight"]


@pytest.mark.parametrize(("is_sparse", "noticed_rows"), [(False, 3), (True, 1)])
def test_only_a_large_table_with_sparse_gradients_is_measured_in_part(
    monkeypatch, is_sparse, noticed_rows
):
    monkeypatch.setattr(write_detector, "MAX_SUMMED_ELEMENTS", 4000)
    model = nn.Embedding(3000, 4, sparse=is_sparse)
    detector = WriteDetector(FlatLayout(model))
    noticed = 0
    for row in range(3):
        model.weight.data[row] += 1.0
        noticed += len(detector.wait_changed())
        detector.accept()
    assert noticed == noticed_rows


def test_a_perturbation_that_is_undone_up_to_rounding_is_no_write():
    noise = 0.05 * torch.randn(200, 300)
    assert detected(lambda weight: weight.add_(noise).sub_(noise)) == []


def test_becoming_nan_is_no_write_because_the_rank_recovers_from_the_mean():
    assert detected(lambda weight: weight[0].fill_(float("nan"))) == []


def test_a_rollback_from_nan_is_a_write():
    model = nn.Linear(300, 200)
    model.weight.data.fill_(float("nan"))
    detector = WriteDetector(FlatLayout(model))
    model.weight.data.fill_(1.0)
    detector.check()
    assert written(detector) == ["weight"]


def test_the_statistics_of_normalization_layers_are_no_writes_and_hide_none():
    model = nn.BatchNorm1d(4)
    detector = WriteDetector(FlatLayout(model))
    model(torch.randn(8, 4))
    model.bias.data.add_(1)
    detector.check()
    assert written(detector) == ["bias"]


def test_a_large_bfloat16_tensor_is_summed_without_being_converted_whole():
    limit = write_detector.CPU_TILE_SIZE
    layout = FlatLayout(nn.ParameterList([torch.ones(3 * limit + 5, dtype=torch.bfloat16)]))
    with torch.profiler.profile(profile_memory=True) as profile:
        WriteDetector(layout)
    assert max(event.self_cpu_memory_usage for event in profile.events()) <= 4 * limit


def large_model() -> tuple[nn.Module, WriteDetector]:
    """Returns a model that is too large to be summed in every step, after its first steps."""
    model = nn.Sequential(nn.Linear(400, 300), nn.Linear(300, 500))
    detector = WriteDetector(FlatLayout(model))
    for _ in range(write_detector.FIRST_FULL_FINGERPRINTS):
        detector.accept()
    return model, detector


@torch.no_grad()
def step(detector: WriteDetector, write=lambda: None) -> list[str]:
    """Makes a write between two steps, and returns the tensors in which it is found."""
    write()
    detector.check()
    detector.accept()
    return written(detector)


def test_a_large_model_is_read_whole_only_once_in_many_steps():
    _, detector = large_model()
    with torch.profiler.profile() as profile:
        for _ in range(write_detector.FULL_INTERVAL):
            step(detector)
    # Each of the two matrices is summed after that step, and before the next one.
    assert sum(event.name == "aten::sum" for event in profile.events()) == 2 * 2


@pytest.mark.parametrize("row", [0, 1, 150, 299])
def test_a_write_to_one_row_through_data_is_found_at_once_without_a_sum(row):
    model, detector = large_model()
    assert step(detector, lambda: model[0].weight.data[row].zero_()) == ["0.weight"]


@pytest.mark.parametrize("operations", [1, 2])
def test_a_write_to_one_element_is_found_at_once_by_the_version_counter(operations):
    model, detector = large_model()

    def write() -> None:
        for _ in range(operations):
            model[0].weight[0, 0].add_(1.0)

    assert step(detector, write) == ["0.weight"]


def test_a_recurring_write_to_one_element_through_data_is_found_late_and_then_always():
    model, detector = large_model()
    steps = range(write_detector.FULL_INTERVAL)
    found = [bool(step(detector, lambda: model[0].weight.data[0, 0].add_(1.0))) for _ in steps]
    assert not found[0]
    assert all(found[-5:])


def test_weights_of_a_large_model_that_are_swapped_in_and_restored_are_no_write():
    model, detector = large_model()
    trained = {name: values.clone() for name, values in model.state_dict().items()}

    def swap() -> None:
        model.load_state_dict({name: values + 1 for name, values in trained.items()})
        model.load_state_dict(trained)

    assert step(detector, swap) == []


@pytest.mark.parametrize("shape", [(256, 1024), (768, 3072), (64, 4096), (256, 256, 3, 3)])
@pytest.mark.parametrize("part", range(16))
def test_a_write_to_a_sixteenth_of_the_columns_through_data_is_found_at_once(shape, part):
    model = nn.ParameterList([torch.ones(shape)])
    detector = WriteDetector(FlatLayout(model))
    for _ in range(write_detector.FIRST_FULL_FINGERPRINTS):
        detector.accept()
    assert step(detector, lambda: model[0].data.chunk(16, dim=1)[part].zero_()) == ["0"]


@pytest.mark.parametrize(("tables", "expected"), [(6, [2, 2, 2]), (2, [0, 2, 2])])
def test_two_operations_on_two_tensors_are_no_swap_if_others_exist_or_they_recur(tables, expected):
    model = nn.ParameterList(torch.ones(10_000, 32) for _ in range(tables))
    detector = WriteDetector(FlatLayout(model))

    def write() -> None:
        for table in model[:2]:
            table[5].add_(1.0)
            table[7].add_(1.0)

    found = []
    for _ in expected:
        for _ in range(20):
            step(detector)
        found.append(len(step(detector, write)))
    assert found == expected


def test_an_idle_clamp_of_a_small_tensor_in_every_step_causes_no_sums():
    model, detector = large_model()
    with torch.profiler.profile() as profile:
        for _ in range(5):
            step(detector, lambda: model[0].bias.clamp_(-9, 9))
    assert not any(event.name == "aten::sum" for event in profile.events())


def test_a_clamp_that_changes_nothing_counts_as_a_write_at_most_once():
    model, detector = large_model()
    found = [step(detector, lambda: model[0].weight.clamp_(-9, 9)) for _ in range(3)]
    assert found == [["0.weight"], [], []]


def test_a_clamp_that_changes_nothing_from_the_first_step_on_is_never_a_write():
    model, _ = large_model()
    detector = WriteDetector(FlatLayout(model))
    assert not any(step(detector, lambda: model[0].weight.clamp_(-9, 9)) for _ in range(20))


def test_scales_are_averaged_over_the_ranks_that_know_them_and_small_ones_are_ignored():
    reports = torch.tensor([[1.0, 9.0, 1.0, 2.0], [1.0, 11.0, 0.0, 0.0], [0.0, 0.0, 0.0, 0.0]])
    scales = AgreedScales()
    scales.record(reports.mean(0), ["a", "b"])
    assert scales.exponents == {"a": 10}


def copied_fragments(
    rounds_by_step: list[int], interval_s: float = 0.0, missed_steps: tuple[int, ...] = ()
) -> list[int]:
    """Returns the copies after steps of 1 s, in the middle of which the rounds begin."""
    schedule = CopySchedule()
    counters = RankCounters(1)
    counts = []
    for step, rounds in enumerate(rounds_by_step):
        for _ in range(rounds):
            schedule.count_round(has_copy=step not in missed_steps)
            schedule.expect_rounds(step + 0.6 + interval_s, interval_s)
        counters.count_step(step + 1.0)
        counts.append(schedule.fragments_due(counters))
    return counts


def test_a_fragment_is_copied_only_before_the_step_in_which_its_round_is_due():
    assert copied_fragments([1, 0, 0] * 3, interval_s=3.0) == [0, 0, 1] * 3


def test_after_two_rounds_without_their_copy_every_step_makes_copies_for_a_while():
    counts = copied_fragments([1, 0, 0] * 45, interval_s=3.0, missed_steps=(3, 15))
    assert counts[:15] == [0, 0, 1] * 5
    assert all(counts[15:60])
    assert counts[-6:] == [0, 0, 1] * 2


def test_the_whole_model_is_copied_if_an_announced_round_does_not_come():
    assert ALL_FRAGMENTS in copied_fragments([1, 0, 0, 1] + [0] * 20, interval_s=3.0)


def test_a_straggler_copies_as_many_fragments_as_rounds_fit_into_its_step():
    assert copied_fragments([1, 1, 1, 4, 4]) == [2, 2, 2, 5, 5]


def test_few_copies_are_made_while_a_round_lasts_many_steps():
    counts = copied_fragments(([1] + [0] * 79) * 3)[-80:]
    assert 0 < sum(counts) <= 12


def test_the_whole_model_is_copied_once_rounds_have_stopped():
    assert ALL_FRAGMENTS in copied_fragments([1, 1] + [0] * 15)
