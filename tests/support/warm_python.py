"""Python processes that are quick to start: forked from a server that has imported torch and lasgd
once.

Importing them takes a new interpreter about 4 s of processor time. `Python("-m", "lasgd", "train",
...)` stands for a new interpreter with these arguments, and the interpreters that it starts in turn
are forked from it. This needs Linux. Elsewhere, a test that uses it is skipped.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import importlib
import inspect
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from multiprocessing import context, forkserver, process, resource_tracker, util
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

STACKS_SIGNAL = getattr(signal, "SIGURG", 0)
"""Makes a forked process print its stacks. Other processes ignore this signal by default."""


def _create_server() -> Any:
    class Server(context.ForkServerContext):
        Process = _Forked

    created = Server()
    created.set_forkserver_preload(["warm_modules"])
    return created


class _Forked(process.BaseProcess):
    _start_method = "forkserver"

    @staticmethod
    def _Popen(child: Any) -> Any:
        path = [str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]
        # where the server looks for warm_modules.py
        with patch.dict(os.environ, PYTHONPATH=os.pathsep.join(path)):
            forkserver.ensure_running()
        return context.ForkServerProcess._Popen(child)


class _NoServer:
    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pytest inspects the globals of test modules
            raise AttributeError(name)
        import pytest

        pytest.skip("needs Linux, where processes are forked from one that has imported torch")


server = _create_server() if sys.platform == "linux" else _NoServer()
"""Starts functions of the tests in processes that have torch already."""


class Python:
    """`python ARGUMENTS`; its output goes into two files, or into one.

    With `leads`, all that it starts can be found by its session. Linux gives each session its own
    share of the cores, so ranks that are to be equally fast need the same one.
    """

    def __init__(
        self,
        *arguments: str,
        cwd: Path,
        environment: Mapping[str, str],
        out: Path,
        err: Path | None = None,
        leads: bool = True,
        enter: Callable[[], None] | None = None,
        parent: Any = server,
    ) -> None:
        """`enter` is called first, in the new process, as to put it elsewhere.

        The context `parent` forks it.
        """
        for file in (out, err or out):
            file.touch()  # there from the beginning, for whoever looks into it
        place = (
            dict(environment),
            str(cwd),
            str(out),
            str(err or out),
            list(sys.path),
            leads,
            enter,
        )
        self._process: Any = parent.Process(target=_begin, args=(arguments, *place))
        self._process.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def wait(self, timeout_s: float) -> int | None:
        """Its exit code, minus the signal's number where a signal ended it; None where it still
        runs.
        """
        self._process.join(max(0.0, timeout_s))
        return self._process.exitcode

    def signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def session(self) -> list[int]:
        """It and all that it has started, as far as they still run; Linux only."""
        return [pid for pid, status in _processes() if status.session == self.pid]

    def children(self) -> list[int]:
        """What it has started itself and still runs, the oldest first; Linux only."""
        started = [
            (status.started, pid) for pid, status in _processes() if status.parent == self.pid
        ]
        return [pid for _, pid in sorted(started)]

    def print_stacks(self) -> None:
        """Makes it, and all that it has started, write the stacks of their threads to stderr."""
        for pid in sorted({self.pid, *self.session()}):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, STACKS_SIGNAL)
            time.sleep(0.3)  # keeps the output of the processes apart

    def close(self) -> None:
        """SIGKILL for it and for all that it has started."""
        for pid in (self.pid, *self.session()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.join(10)


class _Status(NamedTuple):
    parent: int
    session: int
    started: int


def _processes() -> Iterator[tuple[int, _Status]]:
    """All that run on this machine."""
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, *numbers = (folder / "stat").read_text().rpartition(")")[2].split()
            if state != "Z":
                yield int(folder.name), _Status(int(numbers[0]), int(numbers[2]), int(numbers[18]))


def _begin(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    cwd: str,
    out: str,
    err: str,
    path: list[str],
    leads: bool,
    enter: Callable[[], None] | None,
) -> None:
    if leads:
        os.setsid()
    if enter is not None:
        enter()
    streams = [os.open(os.devnull, os.O_RDONLY)]
    streams += [os.open(name, os.O_WRONLY | os.O_APPEND) for name in (out, err)]
    sys.path[:] = path
    _become(arguments, environment, cwd, streams)


_execute_child = subprocess.Popen._execute_child  # type: ignore[attr-defined]


class _Forking(subprocess.Popen):
    """Starts Python by a fork of this process, and anything else as ever."""

    def _execute_child(self, *given: Any) -> None:
        asked = inspect.signature(_execute_child).bind(self, *given).arguments
        program, *arguments = asked["args"] if isinstance(asked["args"], list | tuple) else [None]
        namespace = None
        if arguments[:2] == ["netns", "exec"]:
            _, _, namespace, program, *arguments = arguments
        while arguments and arguments[0] == "-u":
            del arguments[0]
        if (
            program != sys.executable
            or not arguments
            or "LASGD_LAUNCH" in (asked["env"] or os.environ)  # it must precede imports
            or (arguments[0][0] == "-" and arguments[0] not in ("-c", "-m", "-P"))
        ):
            _execute_child(self, *given)
            return
        self.pid = os.fork()
        if self.pid:
            self._child_created = True
            pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            self._close_pipe_fds(*map(asked.get, pipes))
            return
        try:
            if asked["start_new_session"]:
                os.setsid()
            if asked["process_group"] >= 0:
                os.setpgid(0, asked["process_group"])
            if namespace is not None:
                enter_network(namespace)
            streams = [asked[name] for name in ("p2cread", "c2pwrite", "errwrite")]
            _become(
                arguments,
                asked["env"] or os.environ.copy(),
                asked["cwd"],
                streams,
                asked["pass_fds"],
            )
        finally:
            os._exit(255)


def enter_network(namespace: str) -> None:
    """Puts this process into a network namespace, as `ip netns exec` does it."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0x40000000):  # CLONE_NEWNET
            raise OSError(ctypes.get_errno(), f"network namespace {namespace}")


def _become(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    cwd: str | None,
    streams: Sequence[int],
    keep: Sequence[int] = (),
) -> None:
    """Makes this process what `python ARGUMENTS` would be. Does not return."""
    for number, stream in enumerate([os.dup(stream) if stream >= 0 else -1 for stream in streams]):
        if stream >= 0:
            os.dup2(stream, number)
    # The files are replaced, and not closed. If another thread of the parent was asking a name
    # server, libc closes its socket once more when a thread of this process ends: by the number,
    # which might be that of a new file by then.
    nowhere = os.open(os.devnull, os.O_RDWR)
    for number in map(int, os.listdir("/dev/fd")):
        if number > 2 and number not in (nowhere, *keep):
            with contextlib.suppress(OSError):
                os.fstat(number)  # fails for the folder that was listed: it is closed by now
                os.dup2(nowhere, number, inheritable=False)
    tracker = resource_tracker._resource_tracker  # type: ignore[attr-defined]
    # it was the server's; processes that need one start their own
    tracker._fd = tracker._pid = None
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd or ".")
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    faulthandler.register(STACKS_SIGNAL, file=2)
    multiprocessing.process._parent_process = None  # type: ignore[attr-defined]
    atexit._clear()
    atexit.register(util._exit_function)  # type: ignore[attr-defined]  # ends the processes that it has started
    multiprocessing.set_start_method(None, force=True)  # type: ignore[arg-type]  # not the server's, but the default
    # that is what this is for
    warnings.filterwarnings("ignore", ".*found in sys.modules", RuntimeWarning)
    # The method is replaced, not the class, so that subclasses of Popen that are already imported
    # fork too.
    subprocess.Popen._execute_child = _Forking._execute_child  # type: ignore[attr-defined]
    import torch

    if "torch.distributed.run" in arguments:
        from torch.distributed.elastic.rendezvous import dynamic_rendezvous

        # Its own goes through all modules that were imported, which takes seconds in a run.
        dynamic_rendezvous.get_method_name = lambda depth=2: sys._getframe(depth).f_code.co_name
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS") or len(os.sched_getaffinity(0))))
    if "SIMULATED_DEVICE" in environment:  # what its sitecustomize does
        importlib.import_module("simulated_device").install_from_environment()
    code = _run(arguments)
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError, ValueError, AttributeError):  # it may be closed, or None
        sys.stdout.flush()
    os._exit(code)


def _run(arguments: Sequence[str]) -> int:
    is_path_safe = arguments[0] == "-P"
    arguments = arguments[is_path_safe:]
    try:
        if arguments[0] == "-c":
            sys.argv = ["-c", *arguments[2:]]
            sys.path.insert(0, os.getcwd())
            exec(arguments[1], {"__name__": "__main__"})
        elif arguments[0] == "-m":
            sys.argv = list(arguments[1:])
            if not is_path_safe:
                sys.path.insert(0, os.getcwd())
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = list(arguments)
            sys.path.insert(0, str(Path(arguments[0]).parent))
            runpy.run_path(arguments[0], run_name="__main__")
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        sys.excepthook(*sys.exc_info())
        return 1
    return 0
