"""Which changes of a model count as external writes, and what the ranks conclude from their
reports.
"""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lasgd.library.core import model_fingerprint
from lasgd.library.core.copy_schedule import ALL_FRAGMENTS, CopySchedule
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.tensor_survey import UNIFORM, SurveyResult, TensorReport
from lasgd.library.core.write_detector import WriteDetector


def detected(write, dtype: torch.dtype = torch.float32) -> list[str]:
    model = nn.Linear(300, 200).to(dtype)
    detector = WriteDetector(FlatLayout(model))
    write(model.weight.data)
    detector.check()
    return detector.wait_pending()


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
    assert detector.wait_pending() == ["weight"]


@pytest.mark.parametrize(("is_sparse", "noticed_rows"), [(False, 3), (True, 1)])
def test_only_a_large_table_with_sparse_gradients_is_measured_in_part(
    monkeypatch, is_sparse, noticed_rows
):
    monkeypatch.setattr(model_fingerprint, "MAX_MEASURED_ELEMENTS", 4000)
    model = nn.Embedding(3000, 4, sparse=is_sparse)
    detector = WriteDetector(FlatLayout(model))
    noticed = 0
    for row in range(3):
        model.weight.data[row] += 1.0
        noticed += len(detector.wait_changed())
        detector.accept()
    assert noticed == noticed_rows


@pytest.mark.parametrize("dtype", [torch.float32, torch.bool])
@pytest.mark.parametrize("shape", [(2, 3), (200, 301)])
def test_moving_a_single_one_within_a_mask_is_detected(dtype, shape):
    model = nn.Linear(*reversed(shape))
    model.register_buffer("mask", (torch.arange(model.weight.numel()) % 2).view(shape).to(dtype))
    detector = WriteDetector(FlatLayout(model))
    for row in (0, -1):
        model.mask[row, -2:] = model.mask[row, -2:].flip(0)
        assert [slot.name for slot in detector.wait_changed()] == ["mask"]
        detector.accept()


def test_on_a_device_only_a_changed_version_counter_makes_the_result_be_read():
    model = nn.Linear(3, 2)
    detector = WriteDetector(FlatLayout(model))
    detector._is_on_cpu = False
    detector.accept()
    model.bias.data.zero_()
    detector.check()
    assert detector.wait_unreported() == []
    nn.init.ones_(model.weight)
    detector.check()
    assert detector.wait_unreported() == ["weight", "bias"]


def test_a_perturbation_that_is_undone_up_to_rounding_is_no_write():
    noise = 0.05 * torch.randn(200, 300)
    assert detected(lambda weight: weight.add_(noise).sub_(noise)) == []


def test_becoming_nan_is_no_write_because_the_rank_recovers_from_the_mean():
    assert detected(lambda weight: weight[0].fill_(float("nan"))) == []


def test_running_statistics_need_no_full_comparison_and_hide_no_write(monkeypatch):
    model = nn.BatchNorm1d(4)
    detector = WriteDetector(FlatLayout(model))
    for step in range(4):
        if step == 3:
            monkeypatch.delattr(WriteDetector, "_compare")
        model(torch.randn(8, 4))
        detector.check()
        detector.count_step()
    monkeypatch.undo()
    model(torch.randn(8, 4))
    model.bias.data.add_(1)
    detector.check()
    assert detector.wait_pending() == ["bias"]


def survey(*reports: TensorReport) -> SurveyResult:
    names = ["a", "b"]
    mean = torch.stack([report.encode(names, torch.float32) for report in reports]).mean(0)
    return SurveyResult.decode(mean, names, UNIFORM)


def test_initial_weights_are_sent_only_if_some_rank_has_others():
    loaded = TensorReport(initialized=["a"], digest=6)
    different = TensorReport(initialized=["a"], digest=7)
    assert survey(loaded, loaded, loaded).written == {}
    assert survey(loaded, loaded, different).written == {"a": 1.0}
    assert survey(loaded, TensorReport()).written == {"a": 0.5}


def test_one_rank_that_writes_repeatedly_ends_the_amplification_for_all():
    assert survey(TensorReport(["b"], ["b"]), TensorReport()).treatment.unamplified == {"b"}


def test_scales_are_averaged_over_the_ranks_that_know_them_and_small_ones_are_ignored():
    reports = (
        TensorReport(exponents={"a": 9.0, "b": 2.0}),
        TensorReport(exponents={"a": 11.0}),
        TensorReport(),
    )
    assert survey(*reports).treatment.exponents == {"a": 10}


def copied_fragments(rounds_by_step: list[int]) -> list[int]:
    schedule, counts = CopySchedule(), []
    for step, rounds in enumerate(rounds_by_step):
        for _ in range(rounds):
            schedule.count_round()
        counts.append(schedule.fragments_due(step))
    return counts


def test_a_straggler_copies_as_many_fragments_as_rounds_fit_into_its_step():
    assert copied_fragments([1, 1, 1, 4, 4]) == [2, 2, 2, 5, 5]


def test_few_copies_are_made_while_a_round_lasts_many_steps():
    counts = copied_fragments(([1] + [0] * 79) * 3)[-80:]
    assert 0 < sum(counts) <= 12


def test_the_whole_model_is_copied_once_rounds_have_stopped():
    assert ALL_FRAGMENTS in copied_fragments([1, 1] + [0] * 15)
