"""Only `system` depends on the operating system."""

import ast
import re
from pathlib import Path

import pytest

import lasgd

ROOT = Path(lasgd.__file__).parent
EXEMPT = ("system/", "lab/emulation/network_namespaces.py")  # the second one needs Linux

MODULES = {"fcntl", "resource", "pwd", "grp", "termios", "tty", "pty", "select", "msvcrt", "winreg"}
PORTABLE_NAMES = {
    "os": {
        *("O_RDONLY", "O_WRONLY", "O_RDWR", "O_TRUNC", "W_OK", "DirEntry", "PathLike", "_exit"),
        *("access", "close", "cpu_count", "devnull", "dup2", "environ", "fsdecode", "fsencode"),
        *("fstat", "fsync", "getcwd", "getpid", "getppid", "link", "listdir", "open", "path"),
        *("pathsep", "replace", "scandir", "sep", "set_inheritable", "stat", "strerror", "urandom"),
        *("chdir", "fspath", "lstat", "makedirs", "readlink", "utime"),
    },
    "signal": {
        *("SIGINT", "SIGTERM", "SIG_DFL", "SIG_IGN", "Signals", "default_int_handler"),
        *("getsignal", "raise_signal", "signal"),
    },
}
"""What behaves alike everywhere. Add a name after checking its availability in Python's manual."""
SYSTEM_NAMES = {
    "sys.platform",
    "platform.system",
    "socket.AF_UNIX",
    "host.IS_WINDOWS",
    "time.monotonic",  # it has steps of 15.6 ms on Windows; use time.perf_counter
}
POSIX_ARGUMENTS = {"pass_fds", "preexec_fn", "process_group", "start_new_session"}
SYSTEM_PATH = re.compile(r"/(proc|sys|dev|tmp|etc)(/|$)")


def dependencies(source: str) -> list[str]:
    """Returns what the code uses that is missing or different on some system."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names if alias.name in MODULES]
        elif isinstance(node, ast.ImportFrom):
            names = [(str(node.module), alias.name) for alias in node.names]
            found += [f"{module}.{name}" for module, name in names if is_specific(module, name)]
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            if is_specific(node.value.id, node.attr):
                found.append(ast.unparse(node))
        elif isinstance(node, ast.Constant) and SYSTEM_PATH.match(str(node.value)):
            found.append(str(node.value))
        elif isinstance(node, ast.Call) and is_specific_call(node):
            found.append(ast.unparse(node))
    return found


def is_specific(module: str, name: str) -> bool:
    if module in PORTABLE_NAMES:
        return name not in PORTABLE_NAMES[module]
    return module in MODULES or f"{module}.{name}" in SYSTEM_NAMES


def is_specific_call(call: ast.Call) -> bool:
    """Returns whether a call needs POSIX, or uses the default encoding, which differs."""
    function = ast.unparse(call.func)
    keywords = {keyword.arg for keyword in call.keywords}
    if function.startswith("subprocess."):
        return bool(keywords & POSIX_ARGUMENTS)
    if function == "open":
        mode = call.args[1] if len(call.args) > 1 else ast.Constant("r")
        is_text = isinstance(mode, ast.Constant) and "b" not in str(mode.value)
    else:
        is_text = function.endswith((".read_text", ".write_text"))
    return is_text and "encoding" not in keywords


def test_no_other_module_depends_on_the_system():
    found = {}
    for path in ROOT.rglob("*.py"):
        name = path.relative_to(ROOT).as_posix()
        if not name.startswith(EXEMPT):
            found[name] = dependencies(path.read_text(encoding="utf-8"))
    assert {name: uses for name, uses in found.items() if uses} == {}


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl",
        "from os import killpg",
        "os.kill(pid, 0)",
        "signal.SIGHUP",
        "time.monotonic()",
        "sys.platform == 'win32'",
        "Path(f'/proc/{pid}/stat')",
        "subprocess.Popen(argv, start_new_session=True)",
        "open(path, 'w')",
        "path.read_text()",
    ],
)
def test_a_dependency_is_found(source):
    assert dependencies(source)


def test_the_package_imports_nothing_else_of_lasgd_than_its_errors():
    for path in (ROOT / "system").glob("*.py"):
        source = path.read_text(encoding="utf-8")
        assert not re.findall(r"(?:from|import) lasgd(?!\.system|\.errors)", source), path.name
