"""Whether the run in a folder is in progress, has ended or has crashed."""

import os

import pytest

from lasgd.errors import ConfigurationError
from lasgd.records.folder import progress
from lasgd.records.folder.lock import lock_folder
from lasgd.records.folder.progress import newest_run, read_status
from lasgd.records.folder.run_info import write_run
from run_states import record, write_state


def make_old(folder) -> None:
    for path in folder.iterdir():
        os.utime(path, (1e9, 1e9))


def test_a_run_has_ended_when_it_has_written_its_record(tmp_path):
    write_state(tmp_path)
    assert read_status(tmp_path) == "running"
    write_run(tmp_path, record(status="failed"))
    assert read_status(tmp_path) == "failed"


def test_a_silent_run_has_vanished_only_if_it_is_local_and_holds_no_lock(tmp_path, monkeypatch):
    write_state(tmp_path)
    make_old(tmp_path)
    assert read_status(tmp_path) == "vanished"
    with lock_folder(tmp_path, is_shared=True):
        assert read_status(tmp_path) == "running"
    monkeypatch.setattr(progress, "host_id", lambda: "another host")
    assert read_status(tmp_path) == "running"


def test_the_newest_run_is_the_one_that_has_written_last(tmp_path):
    with pytest.raises(ConfigurationError, match="there is no run in"):
        newest_run(tmp_path)
    for name in "abc":
        (tmp_path / name).mkdir()
    write_state(tmp_path / "a")
    write_state(tmp_path / "b")
    make_old(tmp_path / "b")
    assert newest_run(tmp_path) == tmp_path / "a"
