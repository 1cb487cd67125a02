"""A lint rule: the package and its examples never unpickle data, because that can execute code from
a peer or file.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
BANNED_NAME = re.compile(
    r"\w*(gather|scatter|broadcast|send|recv)_(object|object_list|pyobj)|(cloud|_)?pickle|dill"
)
SAFE_VALUES = {"weights_only": "True", "allow_pickle": "False"}


def violations(source: str) -> list[str]:
    """Returns the expressions in `source` that can unpickle arbitrary objects."""
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if is_unsafe(node)]


def is_unsafe(node: ast.AST) -> bool:
    match node:
        case ast.keyword(arg=name, value=value) if name in SAFE_VALUES:
            return ast.unparse(value) != SAFE_VALUES[name]
        case ast.Attribute(attr=name) | ast.alias(name=name) | ast.ImportFrom(module=str(name)):
            return bool(BANNED_NAME.fullmatch(name))
    return False


def test_neither_the_package_nor_an_example_unpickles():
    paths = [*(ROOT / "src").rglob("*.py"), *(ROOT / "examples").rglob("*.py")]
    assert [
        (path.name, found) for path in paths for found in violations(path.read_text("utf-8"))
    ] == []


@pytest.mark.parametrize(
    "source",
    [
        "dist.all_gather_object(output, ranks)",
        "from torch.distributed import broadcast_object_list",
        "socket.recv_pyobj()",
        "import pickle as p",
        "from pickle import loads",
        "torch.load(path, weights_only=False)",
        "np.load(path, allow_pickle=True)",
    ],
)
def test_the_rule_detects(source):
    assert violations(source)
