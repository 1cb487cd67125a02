"""When the files of one machine count as complete, and which version the machines get."""

import pytest

from lasgd.launcher.processes.progress_file import MachineProgress, Progress
from lasgd.launcher.sync.commits import Changes, Commit, Version
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Entry
from lasgd.launcher.sync.snapshots import QUIET_S, FolderWatcher, Span
from lasgd.launcher.sync.version_choice import Report, VersionChooser

CHECKPOINT = b"x" * 2000


class Machine:
    """One rank with 1,000 parameters, whose folder is scanned after each step."""

    def __init__(self, root):
        self.root = root
        self.position = self.settled = self.saved = 0
        self.now_s = 0.0
        self.inventory = Inventory(root, (), pytest.fail)
        self.watcher = FolderWatcher(self.inventory, self.read, lambda: self.now_s)

    def read(self):
        progress = Progress(self.position, self.settled, steps=self.position, parameters=1000)
        return MachineProgress([progress._replace(pid=2**22, saved=self.saved)])

    def step(self, is_busy=False):
        self.position += 1
        self.settled = self.settled if is_busy else self.position
        self.watcher.poll()

    def write(self, name, content, mode="wb"):
        with open(self.root / name, mode) as file:
            file.write(content)
        self.watcher.poll()

    @property
    def copied(self):
        written = self.watcher.snapshots[self.watcher.span.first].written
        return {
            path: self.inventory.store.read(each.content) for path, (each, _) in written.items()
        }


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path)
    machine.step()
    return machine


def test_a_save_is_complete_only_after_the_next_step_however_long_it_pauses(machine):
    machine.write("model", CHECKPOINT)
    machine.now_s += 10 * QUIET_S
    machine.watcher.poll()
    assert machine.copied == {}
    machine.write("optimizer", CHECKPOINT)
    machine.step()
    assert machine.copied.keys() == {"model", "optimizer"} and machine.watcher.saved == 1


def test_a_save_in_the_background_is_complete_only_when_its_thread_rests(machine):
    for _ in range(10):
        machine.write("model", CHECKPOINT, "ab")
        machine.step(is_busy=True)
    assert machine.copied == {} and machine.watcher.span == Span(0, 1)
    machine.step()
    assert machine.copied == {"model": 10 * CHECKPOINT}


def test_a_large_folder_is_scanned_often_after_a_change_and_rarely_at_rest(machine, monkeypatch):
    scan = machine.inventory.scan

    def slow_scan():
        machine.now_s += 1.0
        return scan()

    monkeypatch.setattr(machine.inventory, "scan", slow_scan)
    machine.now_s += 100
    machine.step()
    assert machine.watcher.next_poll_s == 10
    machine.write("model", CHECKPOINT)
    machine.step()
    assert machine.watcher.next_poll_s == 1


def test_a_thread_that_never_rests_only_delays_the_copy(machine):
    machine.write("model", CHECKPOINT)
    for _ in range(int(QUIET_S) + 5):
        machine.now_s += 1
        machine.write("log", b"line", "ab")
        machine.step(is_busy=True)
    assert machine.copied["model"] == CHECKPOINT


@pytest.mark.parametrize(
    ("mode", "size"), [("ab", 5000), ("wb", 10), ("wb", 5000)], ids=["log", "status", "database"]
)
def test_a_file_that_changes_in_every_scan_does_not_block_a_checkpoint(machine, mode, size):
    for number in range(12):
        with open(machine.root / "restless", mode) as file:
            file.write(b"%d" % number * (size + number))
        if number == 8:
            (machine.root / "model").write_bytes(CHECKPOINT)
        machine.step()
    assert machine.copied["model"] == CHECKPOINT and machine.watcher.saved == 10


def test_a_checkpoint_that_is_overwritten_in_every_step_is_never_taken_for_a_log(machine):
    for number in range(10):
        (machine.root / "last").write_bytes(b"%d" % number * (2000 + number))
        machine.saved = machine.position
        machine.step()
    assert machine.copied == {}


def test_a_restless_file_is_not_copied_while_it_is_shorter_than_it_has_been(machine):
    for number in range(10):
        (machine.root / "last").write_bytes(b"%d" % number * (5000 if number < 8 else 2000))
        if number == 8:
            (machine.root / "model").write_bytes(CHECKPOINT)
        machine.step()
    assert machine.copied.keys() == {"model"}


def test_the_journal_of_a_database_that_comes_and_goes_does_not_block_a_checkpoint(machine):
    machine.write("model", CHECKPOINT)
    machine.write("journal", b"x")
    (machine.root / "journal").unlink()
    machine.step()
    assert machine.copied.keys() == {"model"}


def test_a_save_that_a_crash_has_cut_off_does_not_become_complete_by_waiting(machine):
    machine.write("model", CHECKPOINT)
    machine.step(is_busy=True)
    machine.now_s += 10 * QUIET_S
    machine.watcher.poll()
    assert machine.copied == {}


def test_steps_count_only_up_to_the_latest_checkpoint(machine):
    machine.write("model", CHECKPOINT)
    for number in range(10):
        machine.step()
        machine.write(f"note-{number}", b"small")
    assert machine.watcher.snapshots[machine.watcher.span.first].steps == 1


def test_a_copy_survives_when_the_program_overwrites_the_file_in_place(machine):
    machine.write("last", CHECKPOINT)
    machine.step()
    machine.write("last", b"half")
    assert machine.copied == {"last": CHECKPOINT}


def test_an_unchanged_file_is_not_read_again(machine, monkeypatch):
    machine.write("first", CHECKPOINT)
    machine.step()
    read = []
    add_file = machine.inventory.store.add_file
    monkeypatch.setattr(
        machine.inventory.store,
        "add_file",
        lambda *given: read.append(given[0]) or add_file(*given),
    )
    machine.write("second", CHECKPOINT)
    machine.step()
    assert [path.name for path in read] == ["second"]


def changes(name, steps):
    return Changes({name: (Entry("file", "0" * 64, 1, 0, 0), 0)}, steps=steps)


class Team:
    """The steps of each version are the position at which it has become complete."""

    def __init__(self, machines):
        self.chooser = VersionChooser(machines, Commit(), lambda _: None)

    def report(self, index, first, last, name=None, **fields):
        self.chooser.add(index, Report(Span(first, last), name and changes(name, first), **fields))
        self.chooser.find_newest()
        return self.chooser.choose()


def test_no_version_has_the_files_of_a_leading_rank_without_those_of_a_slower_one():
    team = Team(2)
    team.report(0, 0, 99)
    assert team.report(1, 101, 105, "random")[0].target == Version()
    assert team.report(0, 0, 100)[0].target == Version()
    assert team.report(0, 103, 103, "model")[0].target.steps == 103
    assert team.chooser.newest.manifest.listing.keys() == {"model", "random"}


def test_a_target_stays_until_all_machines_with_room_have_it_and_its_files_are_kept():
    team = Team(3)
    team.report(1, 0, 500)
    team.report(2, 0, 500, is_full=True)
    target = team.report(0, 101, 200, "a")[0].target
    team.report(0, 201, 300, "b", held=target)
    plans = team.report(0, 301, 400, "c", held=target)
    assert (plans[0].target, plans[0].copies, plans[0].needed) == (target, 1, [101, 301])
    assert [plan.sources for plan in plans] == [[2, 1], [0], [1]]
    assert team.report(1, 0, 500, held=target)[0].target.steps == 301
