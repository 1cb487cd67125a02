"""Where a program relies on a folder that all machines share."""

import types
from collections import Counter

import pytest

from lasgd.launcher.ddp import program_hooks
from lasgd.launcher.ddp.folder_access import REMEDY, FolderAccess


@pytest.fixture
def job(tmp_path):
    """Two machines after their step 5. For the second one, every file is from an earlier start."""
    job = types.SimpleNamespace(counters=Counter(), refusals=[], new=tmp_path / "new")
    job.new.touch()

    def add(key, amount):
        job.counters[key] += amount
        return job.counters[key]

    job.writer = FolderAccess(tmp_path, 0, add, job.refusals.append)
    job.other = FolderAccess(tmp_path, 2**62, add, job.refusals.append)
    job.writer.note_step(5)
    job.other.note_step(5)
    return job


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("lack", ["missing", "old"])
def test_a_file_that_only_one_machine_loads_anew_stops_the_job(job, order, lack):
    note_lack = job.other.note_lookup if lack == "missing" else job.other.note_load
    for note in [job.writer.note_load, note_lack][::order]:
        note(False, job.new)
    assert len(job.refusals) == 1 and "save_on_each_node=True" in job.refusals[0]


def test_one_rank_may_load_a_file_that_no_other_looks_for_in_that_step(job):
    job.other.note_lookup(False, job.new)
    job.writer.note_step(6)
    job.writer.note_load(None, job.new)
    assert job.refusals == []


def test_all_ranks_may_look_for_a_free_name_before_one_saves_and_loads_it(job):
    job.other.note_lookup(False, job.new)
    job.writer.note_lookup(False, job.new)
    job.writer.note_load(None, job.new)
    assert job.refusals == []


def test_looking_for_a_file_in_every_step_waits_for_the_network_only_once(job, tmp_path):
    for position in range(5, 50):
        job.other.note_step(position)
        job.other.note_lookup(False, tmp_path / "stop")
        job.other.note_lookup(False, tmp_path.parent / "elsewhere")
    assert job.counters.total() == 1


@pytest.mark.parametrize("is_inside", [True, False])
@pytest.mark.parametrize("has_filename", [True, False])
def test_a_missing_file_of_the_folder_gets_the_remedy(tmp_path, is_inside, has_filename):
    path = str(tmp_path / ("out" if is_inside else "data") / "best.ckpt")
    error = FileNotFoundError(2, "No such file", path) if has_filename else FileNotFoundError(path)
    launch = types.SimpleNamespace(sync=str(tmp_path / "out"))
    printed = []
    program_hooks._on_exception(launch, lambda *each: printed.append(each[1]), None, error, None)
    assert (REMEDY in str(printed[0])) == is_inside
