"""Imports run one way, the library stands alone, and importing it starts nothing."""

import ast
import functools
import re
import subprocess
import sys
from collections import Counter
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import lasgd
from lasgd.algorithms import registry

ROOT = Path(lasgd.__file__).parent

LIBRARY = ("network", "records", "averaging", "ddp", "elastic", "algorithms", "api")
LAYERS = ("errors", "version", "system", *LIBRARY, "launcher", "selftest", "lab", "commands")
"""The top level of the package. Each layer may import from itself and from those before it."""

MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts): path
    for path in sorted(ROOT.rglob("*.py"))
    if path.name not in ("__init__.py", "__main__.py")
}


@functools.cache
def imports_of_lasgd(path: Path) -> set[str]:
    """What a module imports of lasgd, without the leading `lasgd.`; those within functions and for
    types too.
    """
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            for alias in node.names:
                full = f"{node.module}.{alias.name}"
                found.add(full if full.removeprefix("lasgd.") in MODULES else node.module)
    # The package itself only offers the public API.
    return {name.removeprefix("lasgd.") for name in found if name.startswith("lasgd.")}


def layer_of(module: str) -> str:
    return module.partition(".")[0]


@pytest.mark.parametrize("name", MODULES)
def test_a_module_imports_only_from_lower_layers(name):
    allowed = LAYERS[: LAYERS.index(layer_of(name)) + 1]
    imported = imports_of_lasgd(MODULES[name])
    assert {module for module in imported if layer_of(module) not in allowed} == set()


def reachable_from(layer: str) -> set[str]:
    """Returns the layers that a layer imports, directly or through others."""
    found = {name for name in MODULES if layer_of(name) == layer}
    while new := {each for name in found for each in imports_of_lasgd(MODULES[name])} - found:
        found |= new
    return set(map(layer_of, found))


@pytest.mark.parametrize("layer", ["averaging", "ddp"])
def test_the_averaging_and_the_drop_in_need_neither_elastic_loops_nor_research_tools(layer):
    assert reachable_from(layer).isdisjoint({"elastic", "algorithms", "api", "lab"})


def test_elastic_loops_need_neither_the_drop_in_nor_the_baselines():
    assert reachable_from("elastic").isdisjoint({"ddp", "algorithms"})


def test_no_module_branches_on_the_kind_of_rendezvous_or_transport():
    pattern = re.compile(r"isinstance\(.*(Rendezvous|Transport)\b")
    assert [
        name for name, path in MODULES.items() if pattern.search(path.read_text(encoding="utf-8"))
    ] == []


def test_the_recipe_trains_through_the_public_api_alone():
    """Of the library, it may use only helpers that know nothing of a run, and the file formats."""
    for name, path in MODULES.items():
        if name.startswith("lab.recipe."):
            imported = {module for module in imports_of_lasgd(path) if layer_of(module) in LIBRARY}
            assert all(module.startswith("records.folder.") for module in imported), name
            assert not re.search(r"averaging\.(runtime|_)", path.read_text(encoding="utf-8")), name


SHARED_CLASSES = {
    "averaging.interface.status": "RankCounters",
    "averaging.agreement.run_state": "RunState",
    "averaging.averager": "Averager",
    "averaging.model.replica": "Replica",
    "averaging.model.fragment_store": "FragmentStore",
    "averaging.model.fragment_state": "FragmentState",
    "averaging.model.external_writes": "ExternalWrites",
    "averaging.model.recovery": "Recovery",
}
"""The classes whose objects both the training thread and the communicator use."""


def assigned_attributes(node: ast.AST) -> list[ast.Attribute]:
    attributes = (each for each in ast.walk(node) if isinstance(each, ast.Attribute))
    return [each for each in attributes if isinstance(each.ctx, ast.Store)]


@functools.cache
def fields_of(module: str, name: str | None = None) -> set[str]:
    """Returns the attributes of one class of a module, or of all its classes."""
    nodes = ast.walk(ast.parse(MODULES[module].read_text(encoding="utf-8")))
    fields = set()
    for node in nodes:
        if isinstance(node, ast.ClassDef) and name in (None, node.name):
            fields |= {each.target.id for each in node.body if isinstance(each, ast.AnnAssign)}
            own = (each for each in assigned_attributes(node) if ast.unparse(each.value) == "self")
            fields |= {each.attr for each in own}
    return fields


def test_the_state_that_threads_share_is_changed_only_through_its_methods():
    """It goes by the name of the attribute, so the name of the variable does not matter."""
    fields = set().union(*(fields_of(*each) for each in SHARED_CLASSES.items()))
    found = [
        f"{name}: {ast.unparse(each)}"
        for name, path in MODULES.items()
        if re.match(r"averaging|ddp|algorithms|elastic(?!.lighthouse)", name)
        for each in assigned_attributes(ast.parse(path.read_text(encoding="utf-8")))
        if each.attr in fields and each.attr not in fields_of(name)
    ]
    assert found == []


def test_no_two_modules_need_each_other():
    """Not even by an import that is hidden in a function. Raises CycleError, naming them."""
    TopologicalSorter({name: imports_of_lasgd(path) for name, path in MODULES.items()}).prepare()


def test_no_two_folders_need_each_other():
    """The modules directly in a folder may import from its subfolders, but not the reverse."""
    imported = {path.parent: set() for path in MODULES.values()}
    for path in MODULES.values():
        folders = {MODULES[name].parent for name in imports_of_lasgd(path)} - {ROOT}
        assert not folders & set(path.parent.parents), f"{path} imports from a folder above it"
        imported[path.parent] |= folders - {path.parent}
    TopologicalSorter(imported).prepare()


def test_no_path_repeats_a_word():
    for name in MODULES:
        words = [re.sub("(?<=ss)es$|(?<!s)s$", "", word) for word in re.split("[._]", name)]
        assert len(set(words)) == len(words), name


def test_no_two_modules_share_a_name():
    names = Counter(path.stem for path in MODULES.values())
    assert {name for name, count in names.items() if count > 1} == set()


def test_the_folders_of_the_tests_mirror_those_of_the_source():
    tests = Path(__file__).parent
    folders = {path.parent.relative_to(tests) for path in tests.glob("*/**/test_*.py")}
    others = {str(folder) for folder in folders if not (ROOT / folder).is_dir()}
    assert others == {"benchmarks", "docs", "endtoend", "examples", "gpu"}


def test_every_layer_exists():
    assert set(map(layer_of, MODULES)) == set(LAYERS)


def test_every_layer_is_a_package_because_the_wheel_omits_other_folders():
    folders = {
        ROOT / folder for path in MODULES.values() for folder in path.relative_to(ROOT).parents
    }
    assert folders == {path.parent for path in ROOT.rglob("__init__.py")}


@pytest.mark.parametrize("package", ["network", "averaging", "elastic", "lab/simulator"])
def test_drivers_know_no_algorithm_by_name(package):
    # attach's default value is an option like any other; no code may depend on it.
    names = set(registry.names())
    for path in (ROOT / package).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Compare):
                constants = {c.value for c in ast.walk(node) if isinstance(c, ast.Constant)}
                assert not constants & names, f"{path}:{node.lineno}"


def test_importing_lasgd_starts_no_thread_and_imports_nothing_it_may_not_need():
    code = """
import sys, threading, lasgd
assert threading.active_count() == 1, threading.enumerate()
heavy = {'torch', 'rich', 'kornia', 'sklearn', 'cyclopts', 'PIL', 'pydantic'} & set(sys.modules)
assert not heavy, heavy
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_the_cluster_description_needs_no_torch():
    for name, path in MODULES.items():
        assert not name.startswith("lab.emulation.cluster.") or not re.search(
            r"(import|from) torch", path.read_text(encoding="utf-8")
        ), name


def test_public_names_exist():
    assert all(hasattr(lasgd, name) for name in lasgd.__all__)


def test_nothing_that_ranks_decide_reads_the_wall_clock():
    """The clocks of machines may be hours apart, and may jump."""
    deciding = re.compile(r"algorithms|averaging|network|elastic|launcher")
    reading = re.compile(r"(?<!`)time\.time(_ns)?\b|datetime\.now|st_mtime")
    readers = [
        name
        for name, path in MODULES.items()
        if deciding.match(name) and reading.search(path.read_text(encoding="utf-8"))
    ]
    # These tell the age of a local file or whether it has changed, or order
    # the failures of one machine's processes.
    assert readers == [
        "launcher.network.listener",
        "launcher.processes.rank_main",
        "launcher.processes.supervisor",
        "launcher.sync.listings",
    ]
