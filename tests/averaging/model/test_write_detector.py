"""Which changes of a model count as external writes, and when the model is copied."""

import pytest
import torch
from torch import nn

import simulated_device
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model import block_products
from lasgd.averaging.model.fragment_cycle import ALL_FRAGMENTS, CopySchedule
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.scales import AgreedScales
from simulated_devices import on_devices


def written(detector: WriteDetector) -> list[str]:
    return [slot.name for write in detector.pop_writes() for slot in write.slots]


def detected(write, dtype: torch.dtype = torch.float32) -> list[str]:
    torch.manual_seed(0)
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
        lambda weight: weight[17, 3].neg_(),
        lambda weight: weight[17, 3:5].copy_(weight[17, 3:5].flip(0)),
    ],
    ids=["one element", "a sign", "clamp", "permutation", "decay", "one sign", "swap"],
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


@pytest.mark.parametrize("size", [7, 8192, 8193, 20_000, 300_001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_change_of_any_element_by_one_percent_is_found_in_the_next_check(size, dtype):
    model = nn.ParameterList(torch.randn(size).sign().to(dtype) for _ in range(3))
    detector = WriteDetector(FlatLayout(model))
    for index in [0, size - 1, *range(1, size, 1 + size // 40)]:
        model[1].data[index] *= 1.01
        detector.check()
        assert written(detector) == ["1"]
        detector.accept()


@pytest.mark.parametrize(
    "create",
    [
        lambda: torch.randn(16, 128, 3, 3).to(memory_format=torch.channels_last),
        lambda: torch.randn(200, 300)[:, :250],
        lambda: torch.randn(20, 30)[:, ::2],
        lambda: torch.randn(200, 300, dtype=torch.complex64),
    ],
    ids=["channels last", "gaps", "small with gaps", "complex"],
)
def test_a_write_is_found_in_any_memory_layout(create):
    model = nn.ParameterList([create()])
    detector = WriteDetector(FlatLayout(model))
    detector.check()
    assert written(detector) == []
    model[0].data[3, 5] *= -1
    detector.check()
    assert written(detector) == ["0"]


def test_a_write_through_a_numpy_array_from_before_training_is_found():
    model = nn.Embedding(3000, 16, sparse=True)
    array = model.weight.detach().numpy()
    detector = WriteDetector(FlatLayout(model))
    array[1234] = 0.0
    detector.check()
    assert written(detector) == ["weight"]


@pytest.mark.parametrize("size", [64, 8193, 2**20])
@pytest.mark.parametrize("create", [torch.randn, torch.ones])
def test_a_perturbation_that_is_undone_up_to_rounding_is_no_write(size, create):
    torch.manual_seed(0)
    model = nn.ParameterList([create(size)])
    detector = WriteDetector(FlatLayout(model))
    for _ in range(2**22 // max(size, 2**15)):
        noise = torch.randn(size)
        model[0].data.add_(noise).sub_(noise)
        detector.check()
    assert written(detector) == []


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


def test_a_large_bfloat16_tensor_is_read_without_being_converted_whole():
    limit = block_products.CPU_BATCH_ELEMENTS
    layout = FlatLayout(nn.ParameterList([torch.ones(3 * limit + 5, dtype=torch.bfloat16)]))
    with torch.profiler.profile(profile_memory=True) as profile:
        WriteDetector(layout)
    assert max(event.self_cpu_memory_usage for event in profile.events()) <= 4 * limit


def test_weights_that_are_swapped_in_and_restored_are_no_write():
    model = nn.Linear(300, 200)
    detector = WriteDetector(FlatLayout(model))
    trained = {name: values.clone() for name, values in model.state_dict().items()}
    model.load_state_dict({name: values + 1 for name, values in trained.items()})
    model.load_state_dict(trained)
    detector.check()
    assert written(detector) == []


def test_a_clamp_that_changes_nothing_is_no_write():
    assert detected(lambda weight: weight.clamp_(-9, 9)) == []


def test_a_check_within_autocast_finds_no_write():
    detector = WriteDetector(FlatLayout(nn.Linear(300, 200)))
    with torch.autocast("cpu"):
        detector.check()
    assert written(detector) == []


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("has_triton", "launches"), [(True, 5), (False, 32)])
def test_a_gpu_checks_many_tensors_with_few_kernels_and_without_waiting(
    device, dtype, has_triton, launches
):
    simulated_device.settings.has_triton = has_triton
    block_products._has_kernel.cache_clear()
    model = nn.Sequential(*(nn.Linear(100, 100) for _ in range(50))).to(device, dtype)
    detector = WriteDetector(FlatLayout(model))
    model[31].weight.data[99, 99].add_(0.1)
    simulated_device.costs_by_thread.clear()
    detector.check()
    costs = simulated_device.costs_by_thread["MainThread"]
    block_products._has_kernel.cache_clear()
    assert costs["launches"] <= launches and not costs.get("synchronizations")
    torch.accelerator.synchronize()
    assert written(detector) == ["31.weight"]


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


@pytest.mark.parametrize(
    ("name", "write", "needs_leader"),
    [
        ("bias", lambda values, start: values.clamp_(max=start + 0.004), False),
        ("bias", lambda values, start: values.copy_(start), False),
        ("bias", lambda values, start: values[0].add_(0.001), True),
        ("bias", lambda values, start: values[0].sub_(0.011), True),
        ("weight", lambda values, start: values.lerp_(start, 0.5), True),
    ],
    ids=["a clamp", "an undone step", "beyond the step", "before its start", "a large tensor"],
)
def test_only_a_write_that_shortens_the_step_of_a_small_tensor_is_a_part_of_that_step(
    name, write, needs_leader
):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(100, 100), nn.Linear(100, 200))
    replica = Replica(model, RankCounters(1), keeps_mean=True)
    detector = replica.writes.detector = WriteDetector(replica.layout)
    values = getattr(model[0], name).data
    start = values.clone()
    values.add_(0.01)
    detector.accept()
    write(values, start)
    detector.check()
    assert replica.writes.find_pending() == ({f"0.{name}"} if needs_leader else set())


def test_a_large_write_needs_no_leader_once_clamps_show_that_it_recurs():
    model = nn.Sequential(nn.Linear(100, 100))
    replica = Replica(model, RankCounters(1), keeps_mean=True)
    detector = replica.writes.detector = WriteDetector(replica.layout)
    bias = model[0].bias.data.fill_(1.0)
    detector.accept()
    pending = []
    for _ in range(3):
        bias.add_(0.01)
        replica.counters.local_steps += 1
        detector.accept()
        bias.clamp_(max=0.5)
        detector.check()
        pending.append(replica.writes.find_pending())
    assert pending == [{"0.bias"}, {"0.bias"}, set()]
