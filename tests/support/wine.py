"""Installs Windows' CPython with Windows' PyTorch into .venv/windows, and runs it under Wine.

    python tests/support/wine.py install
    python tests/support/wine.py python -m pytest -m "not slow"
    python tests/support/wine.py lasgd doctor

The installation needs Wine, GNU ld, and one of micromamba, mamba and conda. It needs no root.
Without one of these, `install` says so and succeeds, and the tests that need Wine are skipped.
"""

import os
import platform
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

REPOSITORY = Path(__file__).resolve().parents[2]
FOLDER = REPOSITORY / ".venv" / "windows"
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
INSTALL_TIMEOUT_S = 1800

_BASE = FOLDER / "python"
_VIRTUAL_ENVIRONMENT = FOLDER / "venv"
_PREFIX = FOLDER / "prefix"
_INSTALLED = FOLDER / "installed"
_WINDOWS_MARKERS = {
    "os_name": "nt",
    "sys_platform": "win32",
    "platform_system": "Windows",
    "platform_machine": "AMD64",
}
# PyTorch needs functions that only Microsoft's C runtime has. Its C++ runtime must be Microsoft's
# too: with Wine's vcruntime140_1, an exception that PyTorch rethrows corrupts the heap.
_MICROSOFT_LIBRARIES = "ucrtbase,vcruntime140,vcruntime140_1,msvcp140,msvcp140_atomic_wait"
# These would offer to install .NET and a browser, change the user's menus, and debug a crash.
# With the mount manager, every `os.stat` would ask another process for the volume's number.
_DISABLED_LIBRARIES = "mscoree,mshtml,winemenubuilder.exe,winedbg.exe,mountmgr.sys"
# Wine 8 aborts in CopyFile2 and in queries of WMI. `shutil` and `platform` also work without them.
_STARTUP = """\
import _winapi; vars(_winapi).pop("CopyFile2", None)
import sys; sys.modules["_wmi"] = None
"""
_WINE_VARIABLES = {
    "WINEPREFIX": str(_PREFIX),
    "WINEDEBUG": os.environ.get("WINEDEBUG", "-all"),
    "WINEDLLOVERRIDES": f"{_MICROSOFT_LIBRARIES}=n,b;{_DISABLED_LIBRARIES}=",
    "PYTHONDONTWRITEBYTECODE": "",  # or every process would compile PyTorch's modules again
    "KMP_AFFINITY": "disabled",  # Wine 8 lacks a NUMA function that Intel's OpenMP calls
    "LC_ALL": "C.UTF-8",  # the encoding of file names; Python's stays Windows' code page 1252
    "WINEPATH": "Z:" + str(_VIRTUAL_ENVIRONMENT / "Scripts").replace("/", "\\"),
}


def unavailable_reason() -> str | None:
    """Returns why `command` cannot be used, or None if it can."""
    if sys.platform == "linux" and _INSTALLED.exists() and shutil.which("wine"):
        return None
    return _missing_tool() or "Windows' Python is not installed; `make test-all` installs it"


def command(program: str) -> list[str]:
    """Returns the words that start `python` or `lasgd` of a virtual environment on Windows.

    Its standard error goes to its standard output.
    """
    variables = [f"{name}={value}" for name, value in _WINE_VARIABLES.items()]
    executable = _VIRTUAL_ENVIRONMENT / "Scripts" / f"{program}.exe"
    return _through_pipe(["env", *variables, *_wine(), str(executable)])


def version() -> str:
    """Returns the version of Wine, such as `wine-8.0`."""
    environment = os.environ | _WINE_VARIABLES
    return subprocess.check_output(["wine", "--version"], env=environment, text=True).split()[0]


def _wine() -> list[str]:
    """Returns the words that start Wine, without address randomization if that is permitted.

    A randomly placed heap sometimes covers an address that Wine 8 needs, and the process then fails
    to start. Child processes inherit the setting.
    """
    prefix = ["setarch", "--addr-no-randomize"]
    if shutil.which("setarch") is None:
        return ["wine"]
    trial = subprocess.run([*prefix, "true"], capture_output=True, timeout=60)
    return ["wine"] if trial.returncode else [*prefix, "wine"]


def _through_pipe(words: list[str]) -> list[str]:
    # Python does not start if Wine gives it a Linux file as its output.
    return ["bash", "-c", 'exec "$@" </dev/null > >(cat) 2>&1', "bash", *words]


def _conda() -> str | None:
    return next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)


def _missing_tool() -> str | None:
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return "Windows' Python is run under Wine only on x86-64 Linux"
    if not shutil.which("wine") or not shutil.which("ld"):
        return "Wine or ld is missing; on Debian and Ubuntu: apt install wine wine64 binutils"
    if _conda() is None:
        return "Windows' Python comes from conda-forge, which needs micromamba, mamba or conda"
    return None


def install() -> None:
    """Installs everything, unless that has been done for the same packages before."""
    if reason := _missing_tool():
        print(f"the tests under Wine will be skipped: {reason}")
        return
    packages = _windows_packages()
    description = "\n".join([PYTHON_VERSION, *packages])
    if _INSTALLED.exists() and _INSTALLED.read_text() == description:
        return
    print("installing Windows' Python and PyTorch into .venv/windows, which takes minutes")
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    conda_options = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    _run(
        [str(_conda()), "create", *conda_options, "--prefix", _BASE, f"python={PYTHON_VERSION}"],
        CONDA_SUBDIR="win-64",
    )
    _run(
        [
            *(sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--upgrade"),
            *("--target", _BASE / "Lib" / "site-packages"),
            *("--platform", "win_amd64", "--only-binary", ":all:", "--no-compile"),
            *packages,
        ]
    )
    _run([*_wine(), "wineboot", "--init"], **_WINE_VARIABLES)
    _add_random_number_library()
    (_BASE / "Lib" / "site-packages" / "wine.pth").write_text(_STARTUP)
    # As for a user, python.exe and lasgd.exe are launchers that start the real interpreter.
    options = ["--system-site-packages", "--without-pip", _VIRTUAL_ENVIRONMENT]
    _run([*_wine(), _BASE / "python.exe", "-m", "venv", *options], **_WINE_VARIABLES)
    options = ["--no-deps", "--no-index", "--no-build-isolation", "--editable", "."]
    _run([*command("python"), "-m", "pip", "install", *options])
    _INSTALLED.write_text(description)


def _windows_packages() -> list[str]:
    """Returns all that the `test` extra needs on Windows, in the versions of this environment.

    pip cannot resolve that itself, because it judges requirements by the system that it runs on.
    """
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    packages = set()
    visited = set()
    pending = [Requirement(text) for text in ("lasgd[test]", "pip", "setuptools")]
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        if (name, *sorted(requirement.extras)) in visited:
            continue
        visited.add((name, *sorted(requirement.extras)))
        if name == "lasgd":
            texts = list(project["dependencies"])
            for extra in requirement.extras:
                texts += project["optional-dependencies"][extra]
        else:
            try:
                # A suffix such as "+cpu" names a build for this system.
                packages.add(f"{name}=={metadata.version(name).partition('+')[0]}")
                texts = metadata.requires(name) or []
            except metadata.PackageNotFoundError:  # only Windows needs it
                packages.add(name)
                texts = []
        pending += _applicable(texts, requirement.extras)
    return sorted(packages)


def _applicable(texts: list[str], extras: set[str]) -> Iterator[Requirement]:
    environments = [_WINDOWS_MARKERS | {"extra": extra} for extra in ("", *extras)]
    for requirement in map(Requirement, texts):
        if requirement.marker is None or any(map(requirement.marker.evaluate, environments)):
            yield requirement


def _add_random_number_library() -> None:
    """Gives Wine 8 the library from which Rust code, as in pydantic, gets random numbers."""
    library = _PREFIX / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if library.exists():
        return
    # The library has no code. It forwards the function to an older one that does the same.
    definition = FOLDER / "bcryptprimitives.def"
    definition.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    _run(["ld", "-m", "i386pep", "--dll", "--entry", "0", "-o", library, definition])


def _run(words: list, **variables: str) -> None:
    done = subprocess.run(
        words,
        cwd=REPOSITORY,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=INSTALL_TIMEOUT_S,
    )
    if done.returncode:
        output = done.stdout.decode(errors="replace")
        sys.exit(f"{output}\n`{' '.join(map(str, words))}` exited with code {done.returncode}")


def main(arguments: list[str]) -> None:
    if arguments == ["install"]:
        install()
    elif arguments[:1] not in (["python"], ["lasgd"]):
        sys.exit(__doc__)
    elif reason := unavailable_reason():
        print(f"skipped: {reason}")
    else:
        os.execvp("bash", [*command(arguments[0]), *arguments[1:]])


if __name__ == "__main__":
    main(sys.argv[1:])
