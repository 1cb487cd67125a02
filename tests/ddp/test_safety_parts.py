"""The checks of the drop-in that need no second rank."""

import copy
import io
import json
import math
import random
from types import SimpleNamespace

import pytest
import torch

from lasgd.ddp.checks.skipped_steps import FIRST_PAUSE_STEPS, SkipWatch
from lasgd.ddp.clipping.norm_ratios import NormRatios
from lasgd.ddp.marking import marks, number_hooks
from lasgd.ddp.marking.shard_numbers import Number, mark_number
from lasgd.ddp.ranks.call_log import Position, find_conflict, has_overtaken
from lasgd.ddp.ranks.handshake import MAX_PROBE_BYTES, Handshake
from lasgd.ddp.ranks.reports import Status
from lasgd.ddp.states import equalizing
from lasgd.ddp.wrappers import modes, zero
from lasgd.ddp.wrappers.this_process import PROCESS


@pytest.mark.parametrize("text", ["Exact", " EXACT", "exact\r"])
def test_a_mode_is_read_as_people_type_it(monkeypatch, text):
    monkeypatch.setenv("LASGD_DDP", text)
    assert modes.read_mode() == "exact"


@pytest.mark.parametrize("version", ["0.15.4", "0.21.0+abc", "1.0", "unknown"])
def test_an_untested_deepspeed_runs_unchanged_and_says_so(monkeypatch, capsys, version):
    monkeypatch.setattr(PROCESS, "is_explained", False)
    deepspeed = SimpleNamespace(__version__=version, initialize=lambda **options: options)
    zero.install(deepspeed)
    assert deepspeed.initialize(model=1) == {"model": 1}
    assert f"not been tested with DeepSpeed {version}" in capsys.readouterr().err


@pytest.mark.parametrize("outlier_s", [0.0001, 0.1])
def test_one_timing_does_not_decide_whether_a_link_is_fast(outlier_s):
    largest_s = iter([outlier_s, *[0.01] * 9])
    handshake = SimpleNamespace(
        _wait_timed=lambda n_bytes: next(largest_s) if n_bytes == MAX_PROBE_BYTES else 1e-4,
        wait_gathered=lambda value, schema: [value],
    )
    assert Handshake.wait_cost(handshake).bytes_per_s == MAX_PROBE_BYTES / (0.01 - 1e-4)


@pytest.mark.parametrize("bytes_per_s", [1e5, 1e7])
def test_a_few_probes_tell_the_bandwidth_from_the_latency(bytes_per_s):
    durations_s = []

    def wait_timed(n_bytes):
        durations_s.append(0.08 + n_bytes / bytes_per_s)
        return durations_s[-1]

    handshake = SimpleNamespace(_wait_timed=wait_timed, wait_gathered=lambda value, _: [value])
    assert Handshake.wait_cost(handshake).bytes_per_s == pytest.approx(bytes_per_s, rel=0.01)
    assert len(durations_s) <= 12 and max(durations_s) < 1


def test_a_rank_that_never_had_a_gradient_gets_the_first_ranks_entries():
    weight = torch.zeros(2, 3)
    first = {"step": torch.tensor(4.0), "moment": torch.ones(2, 3), "count": 7}
    state = {"own": torch.ones(1)}
    equalizing._adopt(state, equalizing._describe(first), weight)
    assert equalizing._describe(state) == equalizing._describe(first)
    assert state["moment"].shape == weight.shape


# Marks


@pytest.fixture
def shard(monkeypatch):
    owner = SimpleNamespace(
        share=lambda value, power=1: value * 0.25**power,
        mark_result=lambda function, tensor, result: result,
        add_marked=lambda number, is_result: None,
        add_used=lambda number: None,
        is_lost=lambda number: False,
    )
    monkeypatch.setattr(Number, "observer", owner, raising=False)
    monkeypatch.setattr(marks.Marked, "owner", owner, raising=False)
    return marks.marked_view(torch.tensor([3.0, 4.0]))


def test_a_write_to_a_marked_view_reaches_the_shard_which_stays_plain():
    local = torch.zeros(2)
    marks.marked_view(local).view(2, 1).add_(1)
    assert type(local) is torch.Tensor and local.tolist() == [1, 1]


@pytest.mark.parametrize(
    ("compute", "value", "plain_value"),
    [
        (lambda x: x.sum(), 7, 1.75),
        (lambda x: x.norm(), 5, 2.5),
        (lambda x: x.norm(1), 7, 1.75),
        (lambda x: torch.linalg.vector_norm(x, ord=torch.inf), 4, 4),
        (lambda x: x @ x, 25, 6.25),
        (lambda x: x.mean(), 3.5, 3.5),
        (lambda x: (torch.tensor(1.0) + x.norm()).double().data ** 2, 36, 12.25),
        (lambda x: x.sum() / torch.ones_like(x).sum(), 3.5, 3.5),
        (lambda x: torch.zeros(()).add_(x.sum()).add_(x.sum()), 14, 3.5),
    ],
)
def test_a_statistic_carries_the_value_of_a_shard_of_a_quarter(shard, compute, value, plain_value):
    statistic = compute(shard)
    assert (statistic.item(), statistic.plain_value.item()) == (value, plain_value)


def test_writes_through_older_views_and_arrays_reach_the_plain_value(shard):
    totals = torch.zeros(4)
    array = totals.numpy()
    loss, first, second, _ = totals
    for _ in range(2):
        first += shard.sum()
        loss += 3
        second += shard.sum()
        array[3] += 1
    assert (1 * totals).plain_value.tolist() == [6, 3.5, 3.5, 2]


def test_a_value_for_each_row_or_element_is_no_statistic(shard):
    results = shard.view(2, 1).sum(1), shard * shard.norm(), torch.max(shard, shard)
    assert [each.plain_value for each in results] == [None] * 3


def test_a_statistic_draws_no_further_random_numbers(shard):
    torch.manual_seed(0)
    expected = torch.rand(2)
    torch.manual_seed(0)
    assert [torch.rand_like(shard.sum()).item(), torch.rand(()).item()] == expected.tolist()


def test_a_tensor_that_takes_only_its_type_from_a_shard_is_not_marked(shard):
    results = torch.ones(2).type_as(shard), torch.ones(2).to(shard), shard.new_ones(2)
    assert {type(each) for each in results} == {torch.Tensor}


def test_a_marked_tensor_is_copied_and_printed_like_a_plain_one(shard):
    assert copy.deepcopy(shard).tolist() == [3, 4]
    assert f"{shard} {shard.norm():.1f}" == "tensor([3., 4.]) 5.0"


def test_arithmetic_passes_the_plain_value_of_a_number_on(shard):
    number = sum(2 * abs(-mark_number(each, each / 2)) ** 2 for each in (3.0, 4.0)) / 5 - 1
    assert (number, number.plain_value) == (9, 1.5)
    size = math.prod([mark_number(6, 3), 4])
    assert (size, size.plain_value) == (24, 12) and isinstance(size, int)
    assert type(size / size) is float


def test_a_marked_number_is_stored_and_printed_like_a_plain_one(shard, monkeypatch):
    monkeypatch.setattr(
        torch.serialization, "_save", number_hooks._saving(torch.serialization._save)
    )
    numbers = [mark_number(6, 3), mark_number(0.5, 0.25)]
    assert json.dumps(numbers) == str(copy.deepcopy(numbers)) == "[6, 0.5]"
    file = io.BytesIO()
    torch.save(numbers, file)
    file.seek(0)
    assert [(each, type(each)) for each in torch.load(file)] == [(6, int), (0.5, float)]


# The order of collectives


def test_no_two_positions_in_one_sequence_are_in_conflict():
    generator = random.Random(0)
    positions = [Position(1, 0, {})]
    for _ in range(60):
        latest = positions[-1]
        group = generator.choice(["", "world", "other"])
        call = {group: (latest.count(group) + 1, generator.choice(["barrier", "allreduce"]))}
        changes = {"groups": latest.groups | call} if group else {"points": latest.points + 1}
        positions.append(latest._replace(**changes))
    for first in positions:
        assert not any(find_conflict({0: first, 1: each}, ["world", "other"]) for each in positions)
        assert not any(has_overtaken(first, each, ["world", "other"]) for each in positions)


def test_only_the_groups_that_two_ranks_share_are_compared():
    positions = Position(1, 6, {}), Position(1, 5, {"node": (9, "allreduce")})
    assert has_overtaken(*positions, ["node"]) and not has_overtaken(*positions, ["world"])


# Norms and skips


@pytest.mark.parametrize(("ranks", "signal"), [(2, 0.0), (8, 0.0), (8, 0.5), (2, 10.0)])
def test_the_ratio_of_the_mean_norm_to_a_local_norm_is_estimated(ranks, signal):
    generator = torch.Generator().manual_seed(0)
    shapes = (64, 256), (256,), (10, 64)
    common = [signal * torch.randn(shape, generator=generator) for shape in shapes]
    ratios = [NormRatios(range(ranks), is_leader=True) for _ in range(ranks)]
    for _ in range(12):
        for each in ratios:
            each.read(3, [part + torch.randn(part.shape, generator=generator) for part in common])
        statuses = {
            rank: Status("pass", projections=each.pop()) for rank, each in enumerate(ratios)
        }
        ratios[0].compare(statuses)
    expected = ((signal**2 + 1 / ranks) / (signal**2 + 1)) ** 0.5
    assert ratios[0].read(3, []) == pytest.approx(expected, rel=0.08)  # 251 elements give 4 %


def count_exact_steps(is_skipped, passes_per_step=lambda step: 1, has_overflowed=False):
    """Runs 600 steps, which are averaged unless the watch objects."""
    watch = SkipWatch(lambda: has_overflowed)
    exact_steps = 0
    for step in range(600):
        is_averaging = not watch.problem
        exact_steps += not is_averaging
        for index in range(passes_per_step(step)):
            watch.add_backward(torch.ones(1) if index else torch.zeros(1))
            watch.add_pass(is_averaging)
        if not is_skipped(step, is_averaging):
            watch.add_step(is_averaging)
    return exact_steps


@pytest.mark.parametrize("passes", [1, 4])
def test_a_program_that_skips_only_while_averaged_stays_exact_for_ever_longer(passes):
    exact_steps = count_exact_steps(lambda step, is_on: is_on and step % 4 == 3, lambda _: passes)
    assert exact_steps > 2 * FIRST_PAUSE_STEPS


def test_rare_skips_and_overflows_end_no_averaging():
    assert count_exact_steps(lambda step, _: step % 15 == 14) == 0
    assert count_exact_steps(lambda step, _: step % 4 == 3, has_overflowed=True) == 0


def test_skips_that_exact_steps_have_too_cost_few_exact_steps():
    assert count_exact_steps(lambda step, _: step % 4 == 3) < 30


def test_an_accumulation_that_varies_is_no_skip():
    generator = random.Random(0)
    assert count_exact_steps(lambda *_: False, lambda step: 1 + step // 200) == 0
    assert count_exact_steps(lambda *_: False, lambda _: generator.choice([1, 1, 2, 4])) == 0
