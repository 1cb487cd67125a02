"""An optimizer has the family of its class, of its base class, or the one that its user names."""

import pytest
import torch

import lasgd
from helpers import small_model, wait_all
from lasgd.averaging.update_rule import families
from lasgd.averaging.update_rule.families import CLASSES, VARIABLE, find_family
from lasgd.errors import ConfigurationError
from scripted_network import ScriptedNetwork


class Unknown(torch.optim.Optimizer):
    """Has the keys of Adam."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1, "betas": (0.9, 0.999), "relative_step": True})


def weights():
    return [torch.nn.Parameter(torch.ones(2, 2))]


def from_package(package, name):
    return type(name, (Unknown,), {"__module__": f"{package}.optim"})(weights())


@pytest.mark.parametrize("name", [name for name in CLASSES if name.startswith("torch.")])
def test_the_table_names_classes_that_torch_has(name):
    kind = getattr(torch.optim, name.removeprefix("torch."))
    assert find_family(kind(weights())) is CLASSES[name]


def test_a_class_of_another_package_does_not_get_the_family_of_its_namesake():
    assert find_family(from_package("other", "AdamW")) is None


def test_a_subclass_has_the_family_of_its_base():
    class Overriding(torch.optim.AdamW):
        def step(self, closure=None):
            return super().step(closure)

    assert find_family(Overriding(weights())) is families.ADAMW


def test_a_known_class_with_other_groups_has_no_family_and_is_not_refused():
    optimizer = torch.optim.AdamW(weights())
    del optimizer.param_groups[0]["betas"]
    assert find_family(optimizer) is None


@pytest.mark.parametrize(("adam_w_mode", "name"), [(True, "adamw"), (False, "adam")])
def test_a_fused_adam_decouples_its_decay_as_it_was_told(adam_w_mode, name):
    optimizer = from_package("apex", "FusedAdam")
    optimizer.adam_w_mode = adam_w_mode
    assert find_family(optimizer).name == name


def test_an_adafactor_that_ignores_its_learning_rate_is_left_unchanged():
    assert find_family(from_package("transformers", "Adafactor")) is families.UNCHANGED


@pytest.mark.parametrize(
    ("variable", "attribute", "unknown", "adamw"),
    [
        ("lion", None, "lion", "adamw"),
        ("lion", "adam", "adam", "adamw"),
        ("Unknown=Lion, AdamW=unchanged", "adam", "lion", "unchanged"),
    ],
)
def test_the_most_specific_name_counts(monkeypatch, variable, attribute, unknown, adamw):
    monkeypatch.setenv(VARIABLE, variable)
    optimizer = Unknown(weights())
    if attribute:
        optimizer.lasgd_family = attribute
    assert find_family(optimizer).name == unknown
    assert find_family(torch.optim.AdamW(weights())).name == adamw


def attach_with(*names):
    """Returns what `attach` has raised on each rank, whose SGD has one of these families."""
    network = ScriptedNetwork(len(names), deliver_at_once=True)

    def attach(rank):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters())
        optimizer.lasgd_family = names[rank]
        lasgd.attach(model, optimizer, samples=100, batch_size=1, group=network.group(rank))

    return wait_all([lambda rank=rank: attach(rank) for rank in range(len(names))])


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (("adamm", "adamm"), "Did you mean 'adam'?"),
        (("lion", "lion"), "group 0 has no 'betas'. Name another family, or 'unchanged'"),
        (("sgd", "sgdw"), f"disagree on the optimizer families ({VARIABLE}, lasgd_family)"),
    ],
)
def test_a_bad_family_stops_all_ranks_at_the_start(names, message):
    for error in attach_with(*names):
        assert isinstance(error, ConfigurationError | lasgd.PeerError)
        assert message in str(error)
