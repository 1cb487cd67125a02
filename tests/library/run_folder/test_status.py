"""What a look at a run folder finds."""

from __future__ import annotations

import errno
import json
import os
import socket
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.lock import lock_folder
from lasgd.library.run_folder.progress import PROGRESS_FILE, ProgressWriter
from lasgd.library.run_folder.status import HEARTBEAT_TIMEOUT_S, newest_run, read_status
from lasgd.library.system import files


def write_line(out, attempt_s: float = 1000.0) -> None:
    ProgressWriter(out).write({"elapsed_s": 1.0, "samples": 10, "attempt_s": attempt_s})


def age(path, seconds: float) -> None:
    then = time.time() - seconds
    os.utime(path, (then, then))


def test_a_run_that_writes_is_running_and_one_that_has_ended_says_how(tmp_path):
    write_line(tmp_path)
    assert (
        read_status(tmp_path).status == "running"
        and read_status(tmp_path).silent_s < HEARTBEAT_TIMEOUT_S
    )
    (tmp_path / "run.json").write_text(json.dumps({"status": "failed"}))
    assert read_status(tmp_path).status == "failed"


def test_the_record_of_an_earlier_attempt_is_ignored_after_a_resume(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps({"status": "interrupted"}))
    age(tmp_path / "run.json", 60)
    write_line(tmp_path, attempt_s=1.0)
    assert read_status(tmp_path).status == "running"


def test_the_settings_of_a_resumed_run_are_newer_than_its_record(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps({"status": "interrupted"}))
    age(tmp_path / "run.json", 60)
    (tmp_path / "settings.json").write_text("{}")
    assert read_status(tmp_path).status == "running"


def test_a_silent_run_has_vanished_unless_its_folder_is_locked(tmp_path, monkeypatch):
    write_line(tmp_path)
    age(tmp_path / PROGRESS_FILE, 100)
    with lock_folder(tmp_path):
        seen = read_status(tmp_path)
        assert seen.status == "running" and seen.silent_s > 99
    assert read_status(tmp_path).status == "vanished"

    def refuse(*_, **__):
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr(files, "try_lock", refuse)
    assert read_status(tmp_path).status == "running", (
        "a network disk may not tell that another machine is at work there"
    )


def test_a_silent_run_of_another_host_counts_as_running(tmp_path, monkeypatch):
    write_line(tmp_path)
    age(tmp_path / PROGRESS_FILE, 100)
    assert read_status(tmp_path).status == "vanished"
    monkeypatch.setattr(socket, "gethostname", lambda: "another")
    assert read_status(tmp_path).status == "running"


@pytest.mark.parametrize("offset_s", [-5 * 3600, 5 * 3600])
def test_the_silence_of_a_run_is_measured_right_if_the_clock_is_hours_off(
    tmp_path, monkeypatch, offset_s
):
    elapsed_s = 0.0
    clock = SimpleNamespace(time=lambda: time.time() + offset_s, perf_counter=lambda: elapsed_s)
    monkeypatch.setattr("lasgd.library.run_folder.status.time", clock)
    monkeypatch.setattr("lasgd.library.run_folder.progress.time", clock)
    with lock_folder(tmp_path):
        write_line(tmp_path)
        age(tmp_path / PROGRESS_FILE, 1)
        seen = read_status(tmp_path)
        write_line(tmp_path, attempt_s=2.0)
        seen = read_status(tmp_path, seen)
        assert (seen.status, seen.silent_s) == ("running", 0.0)
        elapsed_s += 100
        assert read_status(tmp_path, seen).silent_s == 100
        (tmp_path / "run.json").write_text(json.dumps({"status": "failed"}))
        assert read_status(tmp_path, seen).status == "failed"


def test_a_run_has_finished_although_the_clock_was_set_back_meanwhile(tmp_path):
    (tmp_path / "settings.json").write_text("{}")
    age(tmp_path / "settings.json", -3600)
    (tmp_path / "run.json").write_text(json.dumps({"status": "finished"}))
    seen = read_status(tmp_path)
    earlier = replace(seen, read_s=seen.read_s - HEARTBEAT_TIMEOUT_S - 1)
    assert read_status(tmp_path, earlier).status == "finished"


def test_what_is_no_run_folder_is_an_error(tmp_path):
    with pytest.raises(ConfigurationError, match="is not a run folder"):
        read_status(tmp_path)
    with pytest.raises(ConfigurationError, match="does not exist"):
        read_status(tmp_path / "gone")
    with pytest.raises(ConfigurationError, match="there is no run in"):
        newest_run(tmp_path)


def test_the_newest_run_is_the_one_that_has_changed_last(tmp_path):
    for name, seconds in (("one", 50), ("two", 10), ("three", 30)):
        (tmp_path / name).mkdir()
        write_line(tmp_path / name)
        age(tmp_path / name / PROGRESS_FILE, seconds)
    (tmp_path / "two" / "run.json").touch()
    age(tmp_path / "two" / "run.json", 100)
    assert newest_run(tmp_path) == tmp_path / "two"
