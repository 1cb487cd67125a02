"""What cannot work is refused before the first local step, with words that help."""

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, small_model, train_step, wait_all
from lasgd.averaging.interface.status import SHARED_STATISTICS
from lasgd.errors import ConfigurationError, PeerError
from scripted_driver import vector
from scripted_network import ScriptedNetwork


def attach_all(models, **options):
    """attach on one thread per model; `options` may be callables of the rank.

    Results or exceptions.
    """
    network = ScriptedNetwork(len(models), deliver_at_once=True)

    def rank(r):
        chosen = {name: value(r) if callable(value) else value for name, value in options.items()}
        chosen = {"samples": 100, "batch_size": 4, "start_timeout_s": LIMIT_S, **chosen}
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.1)
        return lasgd.attach(
            models[r], optimizer, group=network.group(r), **attach_arguments(**chosen)
        )

    return wait_all([lambda r=r: rank(r) for r in range(len(models))])


@pytest.mark.parametrize(
    "option, value, words",
    [
        ("samples", 0, "samples should be an integer of at least 1, got 0"),
        ("samples", 1.5, "samples .* got 1.5"),
        ("samples", True, "samples .* got True"),
        ("batch_size", -1, "batch_size .* got -1"),
        ("fragments", 0, "fragments should be 'auto' or an integer from 1 to 4,096, got 0"),
        ("fragments", "many", "got 'many'"),
        ("fragments", 2.0, "got 2.0"),
        ("fragments", True, "got True"),
        ("steps_per_round", 0, "steps_per_round should be a number from 1e-09 to 1,000,000, got 0"),
        ("steps_per_round", float("nan"), "got nan"),
        ("steps_per_round", 1e300, "got 1e\\+300"),
        ("timeout_s", float("inf"), "timeout_s .* got inf"),
        ("timeout_s", 1e15, "timeout_s should be a number from 0.001 to 2,592,000"),
        ("start_timeout_s", 1e-6, "start_timeout_s .* got 1e-06"),
        ("checkpoints", 0.5, "checkpoints .* got 0.5"),
        ("algorithm", "lasdg", "Did you mean 'lasgd'"),
        ("algorithm", None, "algorithm None is not known"),
        ("wire", "int7", "Did you mean 'int8'"),
        ("wire", None, "wire format None is not known"),
        ("averages_on", "gpu", "averages_on should be 'auto', 'device' or 'host', got 'gpu'"),
        ("must_match", {("a", 1): 2}, "names of settings as keys"),
    ],
)
def test_nonsense_options_are_refused(option, value, words):
    model = small_model()
    with pytest.raises(ConfigurationError, match=words):
        alone(model, torch.optim.SGD(model.parameters(), lr=0.1), **{option: value})


def with_extra(name, tensor):
    model = nn.Linear(3, 2, bias=False)
    if isinstance(tensor, nn.Parameter):
        model.register_parameter(name, tensor)
    else:
        model.register_buffer(name, tensor)
    return model


@pytest.mark.parametrize(
    "ours, theirs, words",
    [
        (
            nn.Parameter(torch.ones(3), False),
            nn.Parameter(torch.ones(4), False),
            r"'x' float32 \(3,\) .*\(4,\) on rank 1",
        ),
        (
            torch.ones(4, dtype=torch.int64),
            torch.ones(8, dtype=torch.int32),
            r"'x' int64 \(4,\) on rank 0, 'x' int32 \(8,\)",
        ),
        (
            torch.ones(2, dtype=torch.int64),
            None,
            r"'x' int64 \(2,\) on rank 0, nothing more on rank 1",
        ),
        (
            torch.tensor(0.3),
            torch.tensor(torch.inf),
            "'x' is averaged on one of the ranks 0 and 1, but not on",
        ),
        (
            nn.Parameter(torch.ones(3), False),
            nn.Parameter(torch.ones(3)),
            "'x' is averaged on one .* it is frozen or",
        ),
    ],
    ids=["frozen", "reinterpreted", "missing", "infinite on one rank", "frozen on one rank"],
)
def test_what_is_only_broadcast_must_be_alike_too(ours, theirs, words):
    models = [
        with_extra("x", ours),
        nn.Linear(3, 2, bias=False) if theirs is None else with_extra("x", theirs),
    ]
    for error in attach_all(models):
        assert isinstance(error, ConfigurationError)
        with pytest.raises(ConfigurationError, match=words):
            raise error


class Untouched:
    """A group that nobody may use."""

    def __getattr__(self, name):
        raise AssertionError(f"the group was asked for {name}")


def test_an_optimizer_that_cannot_work_is_refused_before_any_other_rank_hears_of_it():
    model = small_model()
    with pytest.raises(ConfigurationError, match="LBFGS"):
        lasgd.attach(
            model, torch.optim.LBFGS(model.parameters()), samples=9, batch_size=1, group=Untouched()
        )


@pytest.mark.parametrize(
    "other, words",
    [
        (lambda: nn.Linear(3, 3), r"rank 0 has 9 elements, rank 2 has 12.* First difference"),
        (
            lambda: nn.Linear(1, 6),
            r"'weight' float32 \(2, 3\) on rank 0, 'weight' float32 \(6, 1\) on rank 2",
        ),
        (
            lambda: nn.Linear(3, 2).double(),
            r"weight' float32 \(2, 3\) on rank 0, 'weight' float64 \(2, 3\)",
        ),
        (lambda: nn.Sequential(nn.Linear(3, 3)), r"'0.weight' float32 \(3, 3\) on rank 2"),
    ],
    ids=["count", "shape", "dtype", "name"],
)
def test_models_that_differ_are_refused_on_all_ranks_with_rank_and_parameter(other, words):
    models = [nn.Linear(3, 2, bias=False), nn.Linear(3, 2, bias=False), other()]
    if "9 elements" in words:
        models[:2] = [nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False)]
    before = [vector(m) for m in models]
    for error in attach_all(models):
        assert isinstance(error, ConfigurationError)
        with pytest.raises(ConfigurationError, match=words):
            raise error
    assert all(torch.equal(vector(m), old) for m, old in zip(models, before, strict=True))


def test_a_model_with_one_tensor_less_is_told_so():
    errors = attach_all([nn.Linear(3, 2), nn.Linear(3, 2, bias=False)])
    assert "nothing more on rank 1" in str(errors[0])


@pytest.mark.parametrize("option", ["samples", "steps_per_round", "fragments"])
def test_settings_that_differ_are_refused_on_all_ranks(option):
    errors = attach_all(
        [nn.Linear(1, 1) for _ in range(3)], **{option: lambda r: 7 if r == 1 else 5}
    )
    for error in errors:
        assert isinstance(error, ConfigurationError)
        assert f"ranks disagree on {option}: rank 0 has 5, rank 1 has 7" in str(error)


def test_the_names_of_the_shared_statistics_are_among_the_settings_that_must_match(monkeypatch):
    compared = []

    def compare(group, settings, *arguments, **options):
        compared.extend(settings.values())
        raise ConfigurationError("compared")

    monkeypatch.setattr("lasgd.elastic.startup.wait_initial_sync", compare)
    attach_all([nn.Linear(1, 1)])
    assert ", ".join(SHARED_STATISTICS) in compared


def test_settings_of_the_caller_can_be_made_to_match():
    errors = attach_all(
        [nn.Linear(1, 1) for _ in range(2)], must_match=lambda r: {"augment": "flip" if r else None}
    )
    assert all(
        "ranks disagree on augment: rank 0 has None, rank 1 has 'flip'" in str(error)
        for error in errors
    )


def test_batch_sizes_may_differ():
    raise_any(attach_all([nn.Linear(1, 1) for _ in range(2)], batch_size=lambda r: 4 + r))


def test_rank_0s_parameters_and_buffers_reach_all_bit_for_bit_frozen_ones_too():
    def model(value):
        module = nn.Sequential(
            nn.Linear(3, 2), nn.BatchNorm1d(2), nn.Linear(2, 1).bfloat16(), nn.Conv2d(2, 2, 2)
        )
        module[3].to(memory_format=torch.channels_last) if value else None
        module[0].weight.requires_grad_(False)
        with torch.no_grad():
            for tensor in module.state_dict().values():
                tensor.copy_(
                    torch.randn(tensor.shape) + value
                ) if tensor.is_floating_point() else tensor.fill_(value)
        return module

    torch.manual_seed(0)
    models = [model(v) for v in (0, 1, 2)]
    expected = {name: t.clone() for name, t in models[0].state_dict().items()}
    raise_any(attach_all(models))
    for m in models:
        assert all(torch.equal(t, expected[name]) for name, t in m.state_dict().items())


def test_a_rank_that_never_comes_is_a_peer_error():
    network = ScriptedNetwork(2, deliver_at_once=True)
    model = nn.Linear(1, 1)
    with pytest.raises(PeerError, match=r"Silent: \[1\]"):
        lasgd.attach(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            samples=2,
            batch_size=1,
            group=network.group(0),
            config=lasgd.AveragingConfig(start_timeout_s=0.2),
        )
    assert "PeerError" in network.reasons[0]  # and whoever comes late is told


def test_a_wire_format_is_refused_where_what_it_rounds_off_would_be_lost():
    model = small_model()
    with pytest.raises(ConfigurationError, match=r"sgp has no error feedback .* is for lasgd"):
        alone(model, torch.optim.SGD(model.parameters(), lr=0.1), wire="int8", algorithm="sgp")


def test_what_is_no_module_is_refused():
    optimizer = torch.optim.SGD(small_model().parameters(), lr=0.1)
    with pytest.raises(
        ConfigurationError,
        match=r"model should be a torch\.nn\.Module or a list or dict of them, got str",
    ):
        lasgd.attach("model", optimizer, samples=100, batch_size=4)  # type: ignore[arg-type]


def test_a_budget_below_one_batch_on_every_rank_is_refused_on_all():
    for error in attach_all([nn.Linear(1, 1) for _ in range(3)], samples=11):
        assert isinstance(error, ConfigurationError)
        assert (
            "samples: 11 is less than one batch on every rank: 3 ranks times a batch of 4 need at "
            "least 12" in str(error)
        )


class FullyShardedDataParallel(nn.Module):
    """Is known by its name."""

    def __init__(self, module):
        super().__init__()
        self.module = module


@pytest.mark.parametrize(
    "wrapped, words",
    [
        (
            nn.DataParallel,
            r"model is wrapped by DataParallel, .* Use model\.module instead of model",
        ),
        (
            lambda m: nn.Sequential(nn.DataParallel(m)),
            r"model\.0 is wrapped .* Use model\.0\.module instead",
        ),
        (FullyShardedDataParallel, "no rank holds all of it"),
    ],
)
def test_a_model_within_another_way_of_training_in_parallel_is_refused_with_what_to_pass(
    wrapped, words
):
    model = small_model()
    with pytest.raises(ConfigurationError, match=words):
        alone(wrapped(model), torch.optim.SGD(model.parameters(), lr=0.1))


class Wrapper(torch.optim.Optimizer):
    """An optimizer by its class alone, as Accelerate wraps the one that steps."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self, closure=None):
        self.optimizer.step(closure)

    def zero_grad(self, set_to_none=True):
        self.optimizer.zero_grad(set_to_none)


def test_the_optimizer_within_a_frameworks_wrapper_is_found():
    model = small_model()
    wrapper = Wrapper(Wrapper(torch.optim.SGD(model.parameters(), lr=0.1)))
    averaging = alone(model, wrapper)
    train_step(model, wrapper, 0)
    assert averaging.runtime.counters.local_steps == 1
    averaging.close()


class SAM(torch.optim.Optimizer):
    """Has two steps for each batch, and is an optimizer that could be attached itself."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base_optimizer = torch.optim.SGD(self.param_groups, lr=0.1)

    def first_step(self):
        """Would move the weights to where the loss is higher."""

    def second_step(self):
        self.base_optimizer.step()


def test_the_two_steps_of_sam_for_a_batch_are_one_local_step():
    model = small_model()
    sam = SAM(model.parameters())
    averaging = alone(model, sam)
    sam.first_step()
    sam.second_step()
    assert averaging.runtime.counters.local_steps == 1
    averaging.close()


class Lookahead(Wrapper):
    """Is known by its name."""


@pytest.mark.parametrize(
    "optimizer_of, words",
    [
        (lambda model: model, "expected a torch.optim.Optimizer or a list of them, got Sequential"),
        (lambda model: [], "expected a torch.optim.Optimizer or several of them, got none"),
        (lambda model: [torch.optim.SGD(model.parameters()), "sgd"], "got str"),
        (
            lambda model: Lookahead(torch.optim.SGD(model.parameters())),
            "Give lasgd.attach the optimizer within it",
        ),
    ],
)
def test_what_is_no_optimizer_or_undoes_averages_is_refused(optimizer_of, words):
    model = small_model()
    with pytest.raises(ConfigurationError, match=words):
        alone(model, optimizer_of(model))
