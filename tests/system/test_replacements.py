"""Whatever lasgd replaces in another library is declared, and can be restored."""

import ast
from pathlib import Path

import pytest

import lasgd
from lasgd.errors import InternalError
from lasgd.system.replacements import Replacement

ROOT = Path(lasgd.__file__).parent


class Base:
    inherited = 1


@pytest.fixture
def library():
    return type("Library", (Base,), {"own": staticmethod(abs)})


@pytest.fixture
def replacement():
    return Replacement("in a test", "", {"Library": "own inherited renamed"})


def test_undoing_leaves_a_class_exactly_as_it_was(library, replacement):
    before = dict(vars(library))
    replacement.wrap(library, "inherited", lambda value: value + 1)
    replacement.wrap(library, "inherited", lambda value: value + 1)
    replacement.assign(library, "own", None)
    assert replacement.is_active and (library.inherited, library.own) == (3, None)
    replacement.undo()
    assert not replacement.is_active and dict(vars(library)) == before


def test_an_object_is_restored_by_the_returned_function_alone(library, replacement):
    instance = library()
    restore = replacement.assign(instance, "inherited", 2)
    assert not replacement.is_active and instance.inherited == 2
    restore()
    assert vars(instance) == {}


def test_undoing_keeps_what_another_library_has_put_on_top(library, replacement):
    replacement.assign(library, "own", "ours")
    library.own = "theirs"
    replacement.undo()
    assert library.own == "theirs"


def test_a_missing_attribute_is_not_created_and_an_undeclared_one_is_refused(library, replacement):
    assert not replacement.wrap(library, "renamed", lambda own: own)
    with pytest.raises(InternalError, match="has not been declared"):
        replacement.assign(library, "other", 1)
    assert not hasattr(library, "renamed") and not hasattr(library, "other")


def find_foreign_assignments(source):
    """Returns the assignments to attributes of what a module has imported from other libraries."""
    nodes = list(ast.walk(ast.parse(source)))
    foreign = set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                if not (getattr(node, "module", None) or alias.name).startswith("lasgd"):
                    foreign.add(alias.asname or alias.name.partition(".")[0])
    owners = []
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            owners.append(ast.unparse(node))
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") == "setattr":
            owners.append(ast.unparse(node.args[0]))
    return [
        each for each in owners if each.partition(".")[0] in {*foreign, "module", "kind", "owner"}
    ]


def test_the_search_finds_both_kinds_of_assignment():
    source = "import torch\nfrom os import path\ntorch.nn.Module.train = 1\nsetattr(path, 'a', 1)"
    assert sorted(find_foreign_assignments(source)) == ["path", "torch.nn.Module.train"]


def test_nothing_else_assigns_to_another_library():
    found = {
        each
        for path in ROOT.rglob("*.py")
        if path.name != "replacements.py"
        for each in find_foreign_assignments(path.read_text(encoding="utf-8"))
    }
    # These are data that the interpreter keeps for a program, and a setting of our own finalizer.
    data = {"sys.argv", "sys.last_value", "sys.stdout", "sys.stderr"}
    assert found - data == {"weakref.finalize(owner, finalize).atexit"}
