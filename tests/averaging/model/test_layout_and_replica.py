"""Every kind of tensor a model may hold, averaged where it should be and nowhere else."""

import itertools
import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from lasgd.algorithms.baselines.sync_sgd import read_gradients, write_gradients
from lasgd.averaging.interface.requests import AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.fragment_state import ResidualState
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.errors import ConfigurationError
from scripted_driver import Point, Ranks, towards, vector


def averaged(models: list[nn.Module], fragments: int = 1) -> Ranks:
    """One cycle of rounds, applied."""
    ranks = Ranks(models, fragments=fragments)
    ranks.cycle()
    ranks.boundary()
    return ranks


def filled(model: nn.Module, value: float) -> nn.Module:
    with torch.no_grad():
        for p in model.parameters():
            p.fill_(value)
    return model


def test_tied_weights_are_counted_once_and_stay_tied():
    class Tied(nn.Module):
        def __init__(self):
            super().__init__()
            self.a, self.b = nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False)
            self.b.weight = self.a.weight

    models = [filled(Tied(), v) for v in (1.0, 3.0)]
    ranks = averaged(models)
    assert ranks.replicas[0].layout.size == 9
    assert models[0].a.weight is models[0].b.weight
    assert torch.equal(models[0].b.weight, torch.full((3, 3), 2.0))
    state = ranks.replicas[0].layout.state_dict(models[0], torch.zeros(9))
    assert state["a.weight"].data_ptr() == state["b.weight"].data_ptr()


def test_frozen_parameters_are_left_alone_bit_for_bit():
    models = [filled(nn.Linear(2, 2), v) for v in (1.0, 3.0)]
    for model in models:
        model.weight.requires_grad_(False)
    ranks = averaged(models)
    assert ranks.replicas[0].layout.size == 2
    assert [m.weight.unique().tolist() for m in models] == [[1.0], [3.0]]
    assert models[0].bias.tolist() == [2.0, 2.0]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_every_floating_dtype_is_averaged_and_kept(dtype):
    models = [filled(nn.Linear(2, 2).to(dtype), v) for v in (1.0, 2.0)]
    averaged(models)
    assert {p.dtype for p in models[0].parameters()} == {dtype}
    assert vector(models[0]).unique().tolist() == [1.5]


@pytest.mark.parametrize("fragments", [1, 2, 5])
def test_mixed_dtypes_share_one_vector_of_the_finest(fragments):
    def model(v):
        return nn.Sequential(
            filled(nn.Linear(3, 2).bfloat16(), v), filled(nn.Linear(2, 2), v), nn.BatchNorm1d(2)
        )

    models = [model(1.0), model(1.0078125)]  # neighbours in bf16: their mean is not a bf16 number
    ranks = averaged(models, fragments)
    assert ranks.replicas[0].layout.dtype == torch.float32
    for rank in range(2):
        z = ranks.z(rank)
        within = torch.cat(
            [torch.zeros(e.end - e.begin) + (e.name < "2") for e in ranks.replicas[0].layout.slots]
        )
        assert z[within.bool()].unique().tolist() == [1.00390625]
    assert (
        FlatLayout(nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2).double()])).dtype
        == torch.float64
    )


def test_small_bf16_progress_of_many_rounds_is_not_lost_to_rounding():
    models = [Point([1.0], torch.bfloat16), Point([1.0], torch.bfloat16)]
    ranks = Ranks(models)
    for _ in range(8):  # 8 x 1/1024 is one bf16 step at 1; each alone would be rounded away
        ranks.replicas[0].store.residual.add_(1 / 1024)
        ranks.replicas[0].store.states[0].state = ResidualState.REMAINDER
        ranks.round()
        ranks.boundary()
    assert ranks.sum_of_z().item() == pytest.approx(2 + 8 / 1024, abs=1e-6)
    assert {m.x.item() for m in models} == {1.0}  # 4/1024 is half a step: ties to even
    assert ranks.z(0).item() == pytest.approx(1 + 4 / 1024, abs=1e-6)


def test_channels_last_weights_keep_their_strides_and_meet_the_right_elements():
    torch.manual_seed(0)
    a, b = nn.Conv2d(4, 6, 3), nn.Conv2d(4, 6, 3)
    b = b.to(memory_format=torch.channels_last)
    expected = (a.weight.detach() + b.weight.detach()) / 2
    strides, pointer = b.weight.stride(), b.weight.data_ptr()
    averaged([a, b], fragments=3)
    torch.testing.assert_close(b.weight.detach(), expected)
    torch.testing.assert_close(a.weight.detach(), expected)
    assert (b.weight.stride(), b.weight.data_ptr()) == (strides, pointer)


def test_zero_dimensional_parameters_are_averaged():
    models = [Point(1.0), Point(4.0)]
    averaged(models, fragments=3)
    assert [m.x.item() for m in models] == [2.5, 2.5]


def test_one_huge_row_is_never_cut_and_costs_fragments_instead():
    class Huge(nn.Module):
        def __init__(self):
            super().__init__()
            self.small, self.row = nn.Parameter(torch.zeros(4)), nn.Parameter(torch.zeros(1, 1000))

    fragments = FlatLayout(Huge()).cut(10)
    assert [f.size for f in fragments if any(p.slot.name == "row" for p in f.rows)] in (
        [1000],
        [1004],
    )
    assert sum(f.size for f in fragments) == 1004


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.lists(st.integers(1, 5), max_size=3), min_size=1, max_size=6), st.integers(1, 40)
)
def test_every_cut_covers_every_element_once_along_rows(shapes, fragments):
    model = nn.ParameterList([nn.Parameter(torch.zeros(shape)) for shape in shapes])
    layout = FlatLayout(model)
    cut = layout.cut(fragments)
    assert 1 <= len(cut) <= fragments
    assert [f.index for f in cut] == list(range(len(cut)))
    assert cut[0].begin == 0 and cut[-1].end == layout.size
    assert all(a.end == b.begin for a, b in itertools.pairwise(cut))
    for fragment in cut:
        at = fragment.begin
        for rows in fragment.rows:
            assert rows.begin == at and rows.live().numel() == rows.end - rows.begin
            at = rows.end
        assert at == fragment.end
    with pytest.raises(ConfigurationError, match="at least 1"):
        layout.cut(0)


def test_more_fragments_than_rows_is_as_many_as_rows():
    assert len(FlatLayout(Point([0.0] * 5)).cut(100)) == 5


def test_parameters_without_elements_are_ignored():
    model = nn.ParameterList([nn.Parameter(torch.zeros(0, 3)), nn.Parameter(torch.zeros(2))])
    assert FlatLayout(model).size == 2


def test_integer_and_non_persistent_buffers_stay_local():
    def model(v):
        module = filled(nn.BatchNorm1d(2), v)
        module.num_batches_tracked.fill_(int(v))
        module.register_buffer("scratch", torch.full((2,), v), persistent=False)
        return module

    models = [model(1.0), model(3.0)]
    averaged(models)
    assert [m.num_batches_tracked.item() for m in models] == [1, 3]
    assert [m.scratch.tolist() for m in models] == [[1.0, 1.0], [3.0, 3.0]]


def test_a_buffer_whose_value_is_not_known_yet_is_not_averaged():
    model = nn.Linear(2, 1)
    model.register_buffer("best_loss", torch.tensor(math.inf))
    assert [place.name for place in FlatLayout(model).slots] == ["weight", "bias"]


@settings(max_examples=40, deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(["forward", "begin", "deliver"]), st.integers(0, 2)),
        max_size=40,
    ),
    st.integers(0, 100),
)
def test_batchnorm_variance_is_never_negative(schedule, seed):
    # As a correction (x + m - s) a stale variance could go below zero; buffers take the mean
    # itself.
    generator = torch.Generator().manual_seed(seed)
    models = [nn.BatchNorm1d(2, momentum=0.9) for _ in range(3)]
    ranks = Ranks(models, fragments=2)
    under_way = False
    for what, rank in schedule:
        if what == "forward":
            models[rank](
                torch.randn(4, 2, generator=generator) * torch.rand((), generator=generator) ** 4
            )
            ranks.step(rank)
        elif what == "begin" and not under_way:
            ranks.begin_round()
            under_way = True
        elif what == "deliver" and under_way:
            ranks.deliver()
            under_way = False
        assert all((m.running_var >= 0).all() for m in models)


def test_nan_in_a_buffer_does_not_return_with_a_later_correction_that_has_no_buffers():
    model = nn.BatchNorm1d(2)
    replica = Replica(model, RankCounters(batch_size=1))
    (fragment,) = replica.fragments

    def correct(has_buffers: bool) -> None:
        sent = replica.snapshot(fragment)
        replica.correct(
            fragment, sent, AllReduceResult(sent.values.clone(), has_buffers=has_buffers)
        )

    correct(has_buffers=True)
    model.running_var.fill_(torch.nan)
    replica.merge()
    model.running_var.fill_(1.0)  # as a rollback or a recovery does
    correct(has_buffers=False)  # as most sparse rounds do
    replica.merge()
    assert model.running_var.tolist() == [1.0, 1.0]


def test_data_rebound_by_the_user_between_rounds_is_followed():
    models = [Point([0.0, 0.0]), Point([4.0, 2.0])]
    ranks = averaged(models)
    with torch.no_grad():
        models[0].x.data = torch.tensor([10.0, 10.0])
    ranks.boundary()
    ranks.round()
    ranks.boundary()
    assert vector(models[0]).tolist() == vector(models[1]).tolist() == [6.0, 5.5]


def test_buffers_replaced_by_the_model_itself_are_followed():
    models = [nn.BatchNorm1d(1), nn.BatchNorm1d(1)]
    ranks = averaged(models)
    models[0].running_mean = torch.tensor([8.0])
    ranks.boundary()
    ranks.round()
    ranks.boundary()
    assert models[1].running_mean.item() == 4.0


def test_what_cannot_be_averaged_is_refused_by_name():
    for model, words in (
        (nn.LazyLinear(3), "'weight' is lazy"),
        (
            nn.Sequential(nn.LazyBatchNorm1d(affine=False), nn.Linear(1, 1)),
            "'0.running_mean' is lazy",
        ),
        (nn.Linear(2, 2, device="meta"), "device meta"),
        (
            nn.ModuleList([nn.Linear(2, 2, device="meta"), nn.Linear(2, 2)]),
            r"2 devices \(cpu, meta\)",
        ),
        (nn.ReLU(), "no trainable"),
        (nn.Linear(2, 2).requires_grad_(False), "no trainable"),
    ):
        with pytest.raises(ConfigurationError, match=words):
            FlatLayout(model)


def test_staleness_counts_local_steps_from_the_snapshot_to_the_merge():
    ranks = Ranks([Point([0.0]), Point([2.0])])
    ranks.round()
    ranks.step(0)
    assert (ranks.tallies[0].staleness.merges, ranks.tallies[0].staleness.total_steps) == (1, 1)
    ranks.begin_round()
    for _ in range(3):
        ranks.step(0)
    ranks.deliver()
    ranks.step(0)
    assert (ranks.tallies[0].staleness.merges, ranks.tallies[0].staleness.max_steps) == (2, 4)


def test_staleness_does_not_grow_where_each_round_begins_before_the_last_mean_is_applied():
    # 1. The mean arrives within a local step.
    # 2. The next snapshot is taken at once.
    # 3. The step boundary applies the mean, and all this repeats.
    ranks = Ranks([Point([0.0]), Point([2.0])])
    ranks.begin_round()
    for _ in range(20):
        ranks.step(0)
        ranks.deliver()
        ranks.begin_round()
    ranks.step(0)
    staleness = ranks.tallies[0].staleness
    assert (staleness.merges, staleness.mean_steps, staleness.max_steps) == (20, 2.0, 2)


def test_a_merge_finds_the_lock_taken_and_applies_at_the_next_boundary_instead():
    # 1. A correction has arrived.
    # 2. The communicator holds the lock.
    # 3. The step boundary comes and does not wait.
    ranks = Ranks([Point([0.0]), Point([2.0])])
    ranks.round()
    replica = ranks.replicas[0]
    with replica.store.lock:
        ranks.step(0)
        assert vector(ranks.models[0]).item() == 0.0
    ranks.step(0)
    assert vector(ranks.models[0]).item() == 1.0
    assert ranks.tallies[0].staleness.max_steps == 2


@pytest.mark.parametrize("fragments", [1, 4])
def test_no_round_allocates_after_the_first_cycle(fragments):
    torch.manual_seed(0)
    # Torch casts a lower-precision parameter in a temporary of that tensor's size; with one dtype
    # there is none.
    models = [
        nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.Conv2d(16, 32, 3)) for _ in range(2)
    ]
    ranks = Ranks(models, fragments=fragments)
    replica = ranks.replicas[0]
    ranks.cycle()
    ranks.boundary()
    mean = torch.zeros(replica.layout.size)
    with torch.profiler.profile(profile_memory=True) as profile:
        for _ in range(2 * fragments):
            fragment = replica.next_fragment()
            sent = replica.snapshot(fragment)
            replica.correct(
                fragment, sent, AllReduceResult(mean[fragment.begin : fragment.end], torch.zeros(1))
            )
            replica.merge()
    largest = max((e.self_cpu_memory_usage for e in profile.events()), default=0)
    assert largest <= 64  # a flag and a norm, no tensor of the model's size (35 kB)


def test_extra_memory_is_the_residual_and_two_buffers_of_a_fragment():
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(100, 100) for _ in range(10)])
    for fragments in (1, 5):
        replica = Replica(model, RankCounters(1), fragments)
        held = (
            replica.store.residual.nbytes
            + replica.store.states[0].views.sent.untyped_storage().nbytes()
        )
        # the communicator holds one more of these
        largest = max(f.size for f in replica.fragments) * 4
        parameters = sum(parameter.nbytes for parameter in model.parameters())
        assert held + largest <= (1 + 2 / fragments) * parameters * 1.01


def test_content_digest_does_not_depend_on_strides_but_on_every_bit():
    torch.manual_seed(0)
    a = nn.Conv2d(3, 4, 3)
    b = nn.Conv2d(3, 4, 3)
    b.load_state_dict(a.state_dict())
    b = b.to(memory_format=torch.channels_last)
    assert FlatLayout(a).content_digest() == FlatLayout(b).content_digest()
    with torch.no_grad():
        b.bias[0] = torch.nextafter(b.bias[0], torch.tensor(10.0))
    assert FlatLayout(a).content_digest() != FlatLayout(b).content_digest()
    ranks = Ranks([a, b])
    ranks.step(0, towards(0.0))


# Memory that tensors share


def test_a_state_dict_shares_memory_only_with_frozen_parameters_and_only_if_they_are_not_copied():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].weight.requires_grad_(False)
    layout, live = FlatLayout(model), model.state_dict()
    for copies_frozen, shared in ((False, ["0.weight"]), (True, [])):
        state = layout.state_dict(model, torch.zeros(layout.size), copies_frozen)
        assert [name for name in state if state[name].data_ptr() == live[name].data_ptr()] == shared


def test_a_mean_is_not_written_into_a_frozen_parameter_that_has_been_tied_to_a_trained_one():
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
    model[0].requires_grad_(False)
    layout = FlatLayout(model)
    model[0].weight.data = model[1].weight.data
    layout.state_dict(model, torch.full((4,), 7.0))
    assert not (model[1].weight == 7).any()


class Pair(nn.Module):
    """Two parameters in memory that the test chooses."""

    def __init__(self, first: Tensor, second: Tensor):
        super().__init__()
        self.first, self.second = nn.Parameter(torch.empty(0)), nn.Parameter(torch.empty(0))
        self.first.data, self.second.data = first, second


def test_parameters_that_are_the_same_memory_are_tied_and_averaged_once():
    memory = torch.arange(6.0).view(2, 3)
    model = Pair(memory, memory)
    layout = FlatLayout(model)
    assert [(place.name, place.begin, place.end) for place in layout.slots] == [("first", 0, 6)]
    state = layout.state_dict(model, torch.full((6,), 7.0))
    assert (
        torch.equal(state["second"], torch.full((2, 3), 7.0)) and state["second"] is state["first"]
    )


def test_parameters_that_lie_side_by_side_in_one_memory_are_two():
    memory = torch.arange(6.0)
    assert FlatLayout(Pair(memory[:2], memory[2:])).size == 6


@pytest.mark.parametrize("second", [slice(1, 4), slice(0, 2)], ids=["shifted", "shorter"])
def test_parameters_that_share_a_part_of_their_memory_are_refused(second):
    memory = torch.arange(6.0)
    with pytest.raises(
        ConfigurationError, match=r"'(first|second)' and '(first|second)' share a part"
    ):
        FlatLayout(Pair(memory[:3], memory[second]))


def test_an_expanded_buffer_is_refused_by_name():
    model = nn.Linear(2, 2)
    model.register_buffer("scale", torch.ones(1).expand(5))
    with pytest.raises(ConfigurationError, match=r"'scale' \(5,\) is expanded"):
        FlatLayout(model)


def test_a_float64_buffer_of_a_float32_model_is_not_averaged():
    model = nn.Linear(2, 2)
    model.register_buffer("seen", torch.tensor(3.0, dtype=torch.float64))
    layout = FlatLayout(model)
    assert (layout.dtype, layout.slot_names) == (torch.float32, ["weight", "bias"])


def test_a_parameter_that_is_renamed_after_attach_is_named_in_the_error():
    model = nn.Linear(2, 2)
    replica = Replica(model, RankCounters(1))
    torch.nn.utils.parametrizations.weight_norm(model)
    with pytest.raises(ConfigurationError, match="'weight' has been renamed or removed"):
        replica.snapshot(replica.next_fragment())


@pytest.mark.parametrize("fragments", [1, 3])
def test_a_parameter_that_changes_its_shape_is_named_in_the_error(fragments):
    model = nn.Linear(2, 2)
    replica = Replica(model, RankCounters(1), fragments)
    model.bias.data = torch.zeros(8)
    with pytest.raises(
        ConfigurationError, match=r"'bias' has changed its shape .* from \(2,\) to \(8,\)"
    ):
        for _ in replica.fragments:
            replica.snapshot(replica.next_fragment())


# Gradients, for algorithms that average them


class Mixed(nn.Module):
    """A parameter of each precision, one that has no gradient, and a buffer."""

    def __init__(self):
        super().__init__()
        self.fine = nn.Parameter(torch.tensor([1.0, 2.0]))
        self.coarse = nn.Parameter(torch.tensor([3.0], dtype=torch.bfloat16))
        self.unused = nn.Parameter(torch.tensor([4.0]))
        self.register_buffer("seen", torch.tensor([5.0]))


def test_gradients_are_sent_whole_with_zeros_for_missing_ones_and_the_buffers_behind():
    model = Mixed()
    model.fine.grad, model.coarse.grad = (
        torch.tensor([0.5, -0.5]),
        torch.tensor([2.0], dtype=torch.bfloat16),
    )
    replica = Replica(model, RankCounters(1))
    sent = read_gradients(replica.store)
    assert sent.is_gradient and sent.weight == 1.0
    assert sent.values.tolist() == [0.5, -0.5, 2.0, 0.0, 5.0]  # fine, coarse, unused, buffer
    write_gradients(
        replica.store, AllReduceResult(torch.tensor([1.0, 2.0, 3.0, 4.0, 6.0]), torch.empty(0))
    )
    assert model.fine.grad.tolist() == [1.0, 2.0]
    assert model.unused.grad.tolist() == [4.0]
    assert (model.coarse.grad.dtype, model.coarse.grad.item()) == (torch.bfloat16, 3.0)
    assert model.seen.tolist() == [6.0]
    assert model.fine.tolist() == [1.0, 2.0], "parameters are the optimizer's"


def test_a_gradient_that_is_not_finite_counts_with_weight_zero_and_is_replaced():
    model = Mixed()
    model.fine.grad = torch.tensor([float("inf"), 0.0])
    replica = Replica(model, RankCounters(1))
    sent = read_gradients(replica.store)
    assert (sent.weight, sent.values.abs().sum().item()) == (0.0, 0.0)
    write_gradients(replica.store, AllReduceResult(torch.ones(5), torch.empty(0)))
    assert model.fine.grad.tolist() == [1.0, 1.0]


def test_a_failed_round_leaves_the_gradients_as_they_are():
    model = Mixed()
    model.fine.grad = torch.tensor([0.5, -0.5])
    replica = Replica(model, RankCounters(1))
    read_gradients(replica.store)
    write_gradients(replica.store, FailedResponse(RuntimeError("lost")))
    assert model.fine.grad.tolist() == [0.5, -0.5] and model.unused.grad is None


def test_an_adopted_average_is_applied_bit_for_bit_and_the_next_snapshot_is_of_the_replica_again():
    model = Point([0.1, 0.2, 0.3])
    replica = Replica(model, RankCounters(1))
    fragment = replica.next_fragment()
    replica.snapshot(fragment)
    mean = torch.tensor([1 / 3, 2 / 3, 1.0])
    replica.final.adopt(fragment, AllReduceResult(mean, torch.empty(0)))
    replica.final.apply()
    assert torch.equal(model.x, mean)
    with torch.no_grad():
        model.x += 1  # a local step
    assert torch.equal(replica.snapshot(fragment).values, model.x)
