"""Real processes that stand for ranks, but only say where they are and how they end."""

import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from lasgd.lab.recipe.launch import launch
from lasgd.lab.recipe.settings import TrainSettings
from training_runs import Command, running

FAKE = ("-m", "lasgd.launcher.processes.rank_main", "fake_rank")
FAKE_RANK = """
import json, os, signal, socket, sys, time
from pathlib import Path
from lasgd.errors import ConfigurationError, DataError, PeerError
from lasgd.system.launcher_protocol import announce_process
from portable_processes import kill_as_the_task_manager_does

rank, lines = os.environ["RANK"], []

def connect(who):
    line = socket.create_connection(("127.0.0.1", int(os.environ["FAKE_PORT"])))
    hello = {"who": who, "pid": os.getpid(), "argv": sys.argv[1:], "environment": dict(os.environ)}
    line.sendall((json.dumps(hello) + "\\n").encode())
    lines.append(line)  # open until this process is gone
    return line

def wait():
    while True:
        time.sleep(0.05)

behaviours = json.loads(os.environ["FAKE_BEHAVIOUR"])
behaviour = behaviours.get(rank, behaviours["other"])
line = connect(rank)
logs = Path(os.environ["TORCHELASTIC_ERROR_FILE"]).parent
(logs / f"here-{rank}").touch()
while not all((logs / f"here-{other}").exists() for other in range(int(os.environ["WORLD_SIZE"]))):
    time.sleep(0.01)  # nobody fails before all are there

def interrupted(signum, frame):
    line.sendall(b"interrupted\\n")
    sys.exit(130)

if behaviour == "raise":
    raise ValueError("boom")
if behaviour == "raise ours":
    raise DataError("a folder is missing.")
if behaviour == "refuse":
    raise ConfigurationError("the checkpoint cannot be read")
if behaviour == "blame":
    raise PeerError("somebody is silent")
if behaviour == "raise after the blame":
    while not (logs / "rank-0.error.json").exists():
        time.sleep(0.01)
    raise ValueError("boom")
if behaviour == "killed":
    if os.environ.get("LASGD_LIGHTHOUSE"):
        announce_process()  # as `attach` does, or on Windows this would count as a failure
    kill_as_the_task_manager_does(os.getpid())
if behaviour == "code":
    print("some last words")
    sys.exit(3)
if behaviour == "killed with worker":
    reader, writer = os.pipe()
    if os.fork() == 0:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        line.close()
        connect("worker")
        os.write(writer, b"x")
        wait()
    os.read(reader, 1)
    os.kill(os.getpid(), signal.SIGKILL)
if behaviour == "wait":
    signal.signal(signal.SIGINT, interrupted)
    line.sendall(b"ready\\n")
    wait()
if behaviour == "not yet training":
    line.sendall(b"ready\\n")
    wait()
if behaviour == "deaf":
    signal.signal(signal.SIGINT, lambda *_: line.sendall(b"interrupted\\n"))
    signal.signal(signal.SIGTERM, lambda *_: line.sendall(b"terminated\\n"))
    line.sendall(b"ready\\n")
    wait()
"""


class Line:
    """One fake process, heard over a socket that closes when the process is gone."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(30)
        self._file = connection.makefile("r")
        self._connection = connection
        hello = json.loads(self._file.readline())
        self.who: str = hello["who"]
        self.pid: int = hello["pid"]
        self.argv: list[str] = hello["argv"]
        self.environment: dict[str, str] = hello["environment"]

    def next(self) -> str:
        try:
            return self._file.readline().strip()
        except ConnectionResetError:
            return ""

    def rest(self) -> list[str]:
        """What it said until it was gone; raises TimeoutError if it stays."""
        said = []
        while word := self.next():
            said.append(word)
        return said

    def close(self) -> None:
        self._file.close()
        self._connection.close()


class Fakes:
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (folder / "fake_rank.py").write_text(FAKE_RANK)
        self.out, self._folder = folder / "out", folder
        self._server = socket.create_server(("127.0.0.1", 0))
        self._server.settimeout(30)
        self._lines: list[Line] = []
        path = os.pathsep.join([str(folder), *filter(None, sys.path)])
        monkeypatch.setenv("PYTHONPATH", path)
        monkeypatch.setenv("FAKE_PORT", str(self._server.getsockname()[1]))
        self._monkeypatch = monkeypatch

    def behave(self, **behaviours: str) -> None:
        named = {name.removeprefix("rank_"): value for name, value in behaviours.items()}
        self._monkeypatch.setenv("FAKE_BEHAVIOUR", json.dumps(named))

    def lines(self, n: int) -> dict[str, Line]:
        """The lines of `n` processes."""
        new = [Line(self._server.accept()[0]) for _ in range(n)]
        self._lines += new
        return {line.who: line for line in new}

    def launch(self, world_size: int, **settings: Any) -> int:
        return launch(
            TrainSettings(ranks=world_size, **settings),
            self.out,
            command=FAKE,
        )

    def parent(self, world_size: int, grace_s: float = 5.0, elastic: bool = False):
        """The launcher in a process of its own, in its own session, so that signals to it reach
        nobody else.
        """
        (self._folder / "parent.py").write_text(
            "import sys\n"
            "from pathlib import Path\n"
            "from lasgd.launcher.processes import supervisor\n"
            "from lasgd.errors import LasgdError\n"
            "from lasgd.lab.recipe.launch import launch\n"
            "from lasgd.lab.recipe.settings import TrainSettings\n"
            f"supervisor.GRACE_S = {grace_s}\n"
            f"settings = TrainSettings(ranks={world_size}, elastic={elastic})\n"
            f"try: code = launch(settings, Path({str(self.out)!r}), command={FAKE!r})\n"
            "except LasgdError as error: print(error, file=sys.stderr); code = 1\n"
            "sys.exit(code)\n"
        )
        return running(Command(command=("parent.py",), cwd=self._folder))

    def close(self) -> None:
        for line in self._lines:
            line.close()
        self._server.close()
