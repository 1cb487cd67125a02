"""Draws the events of a seed, and checks three invariants with the real `SharedFolder`.

lost    A content that no program or user has deleted has ceased to exist. On a machine whose
        command has ended in order, only ordinary files count, and not the objects of the store.
back    A start, or the folder that a command leaves, is behind a checkpoint that a machine had.
mixed   A checkpoint is incomplete or has files of two saves, or the machines have different files.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import random
import shutil
import tempfile
import threading
import time
import types
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from lasgd.errors import PeerError
from lasgd.launcher.processes.progress_file import MachineProgress, Progress
from lasgd.launcher.sync import shared_folder
from lasgd.launcher.sync.listings import STORE_NAME
from lasgd.launcher.sync.replication import Replication
from lasgd.launcher.sync.shared_folder import SharedFolder
from sync_histories import network, program
from sync_histories.disks import Disk, Killed, intercept_operations
from sync_histories.program import CHECKPOINT_BYTES, STYLES, Checkpoint, Program

MACHINES = 3
STARTS = 3
IDLE_TICKS = 2
"""After this many ticks without a message or a file operation, nothing more will happen."""
INVITATION = types.SimpleNamespace(secret=None, address="")


@dataclass(eq=False)
class Machine:
    name: str
    disk: Disk
    folder: SharedFolder | None = None
    was_killed: bool = False
    secured: Checkpoint = field(default_factory=Checkpoint)
    """The newest checkpoint that the machine must have completely."""
    samples: set[bytes] = field(default_factory=set)
    """The contents of that checkpoint's samples, which a user may have written over."""

    def secure(self, checkpoint: Checkpoint, first: Machine) -> None:
        self.secured = checkpoint
        folder = first.disk.root / "samples"
        self.samples = {(folder / name).read_bytes() for name in checkpoint.samples}


class Outcome(NamedTuple):
    events: list[str]
    violation: str


def run_history(seed: int) -> Outcome:
    """Any exception is a violation, because these disks are never full."""
    in_memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(dir=in_memory) as folder:
        history = History(seed, Path(folder))
        try:
            history.run()
        except Exception as error:
            return Outcome(history.events, str(error) or repr(error))
    return Outcome(history.events, "")


class _WouldWait(Exception):
    """Leaves `wait_sealed`, so that one thread can act for all machines."""


def _refuse_to_sleep(_: float) -> None:
    raise _WouldWait


class History:
    """Its methods raise AssertionError, whose text begins with the name of the invariant."""

    def __init__(self, seed: int, folder: Path):
        self.events: list[str] = []
        self._choices = random.Random(seed)
        self._style = self._choices.choice(STYLES)
        self._machines = [Machine(name, Disk(folder / name)) for name in "abc"[:MACHINES]]
        self._network = network.Network()
        self._serials = itertools.count(1)
        self._required: set[bytes] = set()  # the contents that the program has written
        self._pinned: set[str] = set()  # the paths that users have written
        self._position = 0
        self._is_safe = False  # whether the next start must succeed, because a user relies on it

    def run(self) -> None:
        with self._patched():
            try:
                for _ in range(STARTS):
                    self._run_start(self._choose_machines())
                    self._check_contents()
                self._run_start(self._choices.sample(self._machines, MACHINES), is_last=True)
                self._check_contents()
            finally:
                for machine in self._machines:
                    if machine.folder:
                        machine.folder._inventory.lock.close()

    @contextlib.contextmanager
    def _patched(self) -> Iterator[None]:
        replacements = {
            "Messenger": functools.partial(network.Messenger, self._network),
            "Transfer": network.Transfer,
            "report": lambda line: self.events.append(f"line: {line}"),
            "time": types.SimpleNamespace(perf_counter=time.perf_counter, sleep=_refuse_to_sleep),
            "_find_outputs": lambda _: set(),
        }
        with (
            mock.patch.multiple(shared_folder, **replacements),
            mock.patch.object(Replication, "_run", lambda _: None),
            mock.patch.object(Replication, "_warn", lambda _, error: _raise(error)),
            intercept_operations(),
        ):
            yield

    def _happens(self, probability: float) -> bool:
        return self._choices.random() < probability

    # Users

    def _choose_machines(self) -> list[Machine]:
        members = self._choices.sample(self._machines, self._choices.randint(1, MACHINES))
        for machine in self._machines:
            # A machine that takes over the first one's role closes its folder, and opens it again.
            if machine.folder and (machine not in members or self._happens(0.4)):
                self._risk(machine, probability=0.2, operations=40)
                self._close(machine)
            if not machine.folder and self._happens(0.4):
                self._edit(machine, members)
        return members

    def _edit(self, machine: Machine, members: list[Machine]) -> None:
        root = machine.disk.root
        folders = program.find_folders(root)
        kind = self._choices.choice(["note", "copy", "prune", "clear", "wipe"])
        if self._is_stale(machine, members) and self._happens(0.5):
            kind = "clear stale"
        name = f"user-{next(self._serials)}"
        if kind == "note":
            machine.disk.write(root / name, name.encode(), is_durable=True)
            self._pinned.add(name)
        elif kind == "copy" and folders:
            for path in folders[-1].iterdir():
                machine.disk.write(root / name / path.name, path.read_bytes(), is_durable=True)
                self._pinned.add(f"{name}/{path.name}")
        elif kind == "prune" and len(folders) > 1 and not machine.was_killed:
            shutil.rmtree(folders[0])
            self._accept_losses(keeps_secured=False)
        elif kind == "clear stale":
            self._is_safe = True
            for folder in folders:
                shutil.rmtree(folder)
            machine.secure(Checkpoint(), machine)
            self._accept_losses(keeps_secured=False)
        elif kind in ("clear", "wipe"):
            for path in root.glob("*" if kind == "wipe" else "[!.]*"):
                (shutil.rmtree if path.is_dir() else Path.unlink)(path)
            machine.secure(Checkpoint(), machine)
            self._accept_losses(keeps_secured=True)
        else:
            return
        self.events.append(f"{kind}: {machine.name}")
        if kind in ("note", "wipe"):
            self._rewrite_samples(machine, name)

    def _rewrite_samples(self, machine: Machine, content: str) -> None:
        """Writes over files of the job, also over some that only other machines have."""
        for sample in sorted({name for each in self._machines for name in each.secured.samples}):
            path = machine.disk.root / "samples" / sample
            if path.exists():
                self._required.discard(path.read_bytes())
            machine.disk.write(path, content.encode(), is_durable=True)
            self._required.add(content.encode())

    def _is_stale(self, machine: Machine, members: list[Machine]) -> bool:
        """Deleting the checkpoints of a current copy would be a request to go back."""
        if machine.was_killed or machine not in members:
            return False
        # The users of the later machines may still clear theirs.
        earlier = self._machines[: self._machines.index(machine)]
        steps = [each.secured.step for each in earlier if each in members]
        return max(steps, default=0) > program.load(machine.disk.root).step > 0

    # Commands

    def _risk(self, machine: Machine, probability: float, operations: int) -> None:
        if self._happens(probability):
            machine.disk.remaining = self._choices.randrange(operations)

    def _close(self, machine: Machine) -> None:
        assert machine.folder
        self.events.append(f"close: {machine.name}")
        with contextlib.suppress(Killed), machine.disk.acting():
            machine.folder.close()
        if not self._bury(machine):
            machine.folder = None
            machine.was_killed = False
            step = program.load(machine.disk.root).step
            assert step >= machine.secured.step, f"back: {machine.name} is left at step {step}"
            if self._happens(0.2):
                self._lose_power(machine)

    def _bury(self, machine: Machine) -> bool:
        """Returns whether the machine has died. In any case, it is out of danger afterwards."""
        is_dead = machine.disk.is_dead
        machine.disk.remaining = math.inf
        if is_dead:
            self.events.append(f"kill: {machine.name}")
            if machine.folder:
                machine.folder._inventory.lock.close()
            machine.folder = None
            machine.was_killed = True
            if self._happens(0.5):
                self._lose_power(machine)
        return is_dead

    def _lose_power(self, machine: Machine) -> None:
        self.events.append(f"power loss: {machine.name}")
        lost = machine.disk.lose_power(self._choices)
        # It is the program's own fault if it has not synced a file that no version had yet.
        unsaved = {content for path, content in lost.items() if _is_ordinary(path)}
        self._required -= unsaved - self._find_secured()

    def _run_start(self, members: list[Machine], is_last: bool = False) -> None:
        self.events.append(f"start: {' '.join(each.name for each in members)}, {self._style}")
        is_restart = any(each.folder for each in members)
        for machine in members:
            if not machine.folder:
                with machine.disk.acting():
                    machine.folder = SharedFolder(machine.disk.root, INVITATION, "")
            self._risk(machine, 0.0 if is_last or self._is_safe else 0.1, operations=50)
        self._is_safe = False
        if self._agree(members, is_restart):
            step = self._check_start(members)
            for machine in members:
                self._risk(machine, 0.0 if is_last else 0.3, operations=300)
            with contextlib.suppress(Killed):
                self._train(members, step, is_last)
        for machine in members:
            self._bury(machine)
            if is_last:
                self._close(machine)

    def _agree(self, members: list[Machine], is_restart: bool) -> bool:
        contacts = {each.name: each.folder.contact for each in members}
        channel = str(next(self._serials))
        errors: list[BaseException] = []
        self._network.departed.clear()

        def agree(machine: Machine) -> None:
            try:
                with machine.disk.acting():
                    machine.folder.wait_published(channel, contacts, [], is_restart, bool, 60.0)
            except BaseException as error:
                errors.append(error)
            self._network.depart(machine.folder.contact.name)

        threads = [threading.Thread(target=agree, args=[each]) for each in members]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for error in errors:
            if not isinstance(error, Killed | PeerError):
                raise error
        return not errors

    def _train(self, members: list[Machine], step: int, finishes: bool) -> None:
        choices = self._choices
        training = Program(
            [each.disk for each in members], self._style, self._required, self._happens(0.5)
        )
        self._position = 0
        for machine in members:
            with machine.disk.acting():
                machine.folder.watch(self._read_progress)
        self._position = 1
        self._tick(members)
        checkpoint = None
        for _ in range(choices.randint(0, 3)):
            self._position += choices.randint(1, 9)
            training.log(self._position)
            if self._happens(0.3):
                training.write_sample(f"sample-{next(self._serials)}")
                self._tick(members)
            if self._happens(0.5):
                training.remove_empty_folders()
            self.events.append(f"save: {step + self._position}")
            for checkpoint in training.save(step + self._position, next(self._serials)):  # noqa: B007
                self._tick(choices.sample(members, self._happens(0.3)))
                if not finishes and self._happens(0.02):
                    return self.events.append("failure in a save:")
            self._tick(members)
            self._position += 1
            self._tick(members)
            if self._happens(0.6):
                self._copy(members, checkpoint)
            for _ in range(choices.randrange(4)):
                self._tick(members)
        if finishes or self._happens(0.4):
            self._stop(members, checkpoint, finishes)

    def _stop(self, members: list[Machine], checkpoint: Checkpoint | None, finishes: bool) -> None:
        self.events.append("finish:" if finishes else "stop:")
        for machine in members:
            with contextlib.suppress(_WouldWait):
                machine.folder.wait_sealed(0 if finishes else self._position, 60.0, False)
        self._copy(members, checkpoint)
        assert all(each.folder._replication.plan.is_done for each in members), "the end hangs"
        if finishes:
            for machine in members:
                with machine.disk.acting():
                    machine.folder.publish_result()
            self._check_start(members)

    def _copy(self, members: list[Machine], checkpoint: Checkpoint | None) -> None:
        idle_ticks = 0
        while idle_ticks < IDLE_TICKS:
            operations = [each.disk.operations for each in members], self._network.messages
            self._tick(members, scans=False)
            is_idle = operations == (
                [each.disk.operations for each in members],
                self._network.messages,
            )
            idle_ticks = (idle_ticks + 1) * is_idle
        if checkpoint:
            for machine in members:
                machine.secure(checkpoint, members[0])

    def _read_progress(self) -> MachineProgress:
        at = self._position
        return MachineProgress([Progress(at, at, at, parameters=CHECKPOINT_BYTES, pid=2**22)])

    def _tick(self, machines: list[Machine], scans: bool = True) -> None:
        for machine in machines:
            replication = machine.folder._replication
            replication._scan_s = 0.0 if scans else math.inf
            with machine.disk.acting():
                replication.tick()
                machine.folder._transfer.fetch()

    # Invariants

    def _check_start(self, members: list[Machine]) -> int:
        checkpoint = program.load(members[0].disk.root)
        expected = _visible(members[0].disk.read_all())
        for machine in members:
            assert checkpoint.step >= machine.secured.step, (
                f"back: the start is at step {checkpoint.step}, but {machine.name} "
                f"had step {machine.secured.step}"
            )
            assert _visible(machine.disk.read_all()) == expected, "mixed: the machines differ"
            machine.secure(checkpoint, members[0])
        return checkpoint.step

    def _read_files(self, with_objects: bool) -> list[tuple[str, bytes]]:
        return [
            (path, content)
            for machine in self._machines
            for path, content in machine.disk.read_all().items()
            if _is_ordinary(path) or (with_objects and (machine.folder or machine.was_killed))
        ]

    def _find_secured(self) -> set[bytes]:
        contents = set()
        for machine in self._machines:
            contents.update(machine.secured.contents.values(), machine.samples)
        return contents

    def _accept_losses(self, keeps_secured: bool) -> None:
        """Forgets what a user has deleted the last ordinary copy of."""
        files = self._read_files(with_objects=False)
        secured = self._find_secured() if keeps_secured else set()
        self._required &= {content for _, content in files} | secured
        self._pinned = {name for name in self._pinned if _has_path(files, name)}

    def _check_contents(self) -> None:
        files = self._read_files(with_objects=True)
        lost = self._required - {content for _, content in files}
        assert not lost, f"lost: {sorted(each.strip() for each in lost)}"
        assert all(_has_path(files, name) for name in self._pinned), "lost: a file of a user"


def _visible(files: dict[str, bytes]) -> dict[str, bytes]:
    return {path: content for path, content in files.items() if not path.startswith(STORE_NAME)}


def _is_ordinary(path: str) -> bool:
    return not path.startswith(STORE_NAME) or path.startswith(f"{STORE_NAME}/set-aside/")


def _has_path(files: list[tuple[str, bytes]], name: str) -> bool:
    return any(f"/{path}".endswith(f"/{name}") for path, _ in files)


def _raise(error: Exception) -> None:
    raise error
