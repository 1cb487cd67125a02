"""The tables of the documentation that are computed from the source itself."""

from collections import defaultdict
from collections.abc import Mapping

from lasgd.averaging.optimizer.override import describe_update
from lasgd.averaging.update_rule.families import CLASSES, FAMILIES
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.system import replacements
from shared.markdown import table
from shared.reporting import Result

GROUPS = [
    ("sgd", {"momentum": 0.9, "weight_decay": 0.0005}),
    ("sgd", {"momentum": 0.99}),
    ("sgd", {"momentum": 0.0}),
    ("rmsprop", {"momentum": 0.0}),
    ("adamw", {"betas": (0.9, 0.999), "weight_decay": 0.1}),
    ("adam", {"betas": (0.5, 0.999)}),
    ("lamb", {"betas": (0.9, 0.999)}),
    ("lion", {"betas": (0.9, 0.99)}),
    ("muon", {"momentum": 0.95}),
]
COLUMNS = {
    "2 ranks": Conditions(ranks=2, members=2),
    "8 ranks": Conditions(ranks=8, members=8),
    "8 ranks, sparse rounds": Conditions(ranks=8, members=8, is_sparse=True),
}


def update_rule(_: Mapping[str, Result]) -> str:
    """Tabulates what a run prints for some typical parameter groups."""
    rows = [["family", "your values", *COLUMNS]]
    for name, group in GROUPS:
        values = ", ".join(f"{key} {value}" for key, value in group.items())
        cells = [describe_update(FAMILIES[name], group, each) for each in COLUMNS.values()]
        rows.append([f"`{name}`", values, *cells])
    return table(rows)


def families(_: Mapping[str, Result]) -> str:
    """Tabulates the classes of each family, by package."""
    rows = [["family", "classes"]]
    for family in FAMILIES.values():
        by_package = defaultdict(list)
        for name in (name for name, each in CLASSES.items() if each is family):
            package, _dot, kind = name.partition(".")
            by_package[package].append(f"`{kind}`")
        lists = [f"{package}: {', '.join(kinds)}" for package, kinds in by_package.items()]
        rows.append([f"`{family.name}`", "; ".join(lists)])
    return table(rows)


def replaced_names(_: Mapping[str, Result]) -> str:
    """Tabulates what lasgd replaces in other libraries."""
    rows = [["when", "names", "why"]]
    for declared in vars(replacements).values():
        if isinstance(declared, replacements.Replacement):
            owners = [
                f"{owner}: {', '.join(f'`{name}`' for name in names)}"
                for owner, names in declared.names.items()
            ]
            rows.append([declared.when, "; ".join(owners), declared.reason])
    return table(rows)
