"""Files of a run: whole or not at all, and read back with clear errors."""

import contextlib
import errno
import json
import math
import os
import socket
import stat

import pytest

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.records.folder.run_info import (
    EvalResult,
    HealthEvent,
    RankSummary,
    RunRecord,
    StalenessSummary,
    append_metrics,
    environment,
    read_lines,
    read_run,
    write_json_atomically,
    write_run,
)
from lasgd.system.files import atomic_write


def record(**changes) -> RunRecord:
    rank = RankSummary(
        rank=0,
        local_steps=10,
        samples=320,
        rounds=9,
        compute_s=1.5,
        waited_s=0.01,
        staleness_steps=StalenessSummary(mean=1.5, max=3),
        bytes_sent=4096,
    )
    values = {
        "status": "finished",
        "algorithm": "lasgd",
        "condition": "fast",
        "settings": {"lr": 0.1},
        "environment": {"python": "3.11"},
        "world_size": 1,
        "samples": 320,
        "wall_s": 2.0,
        "final": EvalResult(top1=0.9, top5=1.0, loss=0.3),
        "replicas_identical": True,
        "ranks": [rank],
        "health": [HealthEvent(rank=0, round=3)],
        "skipped_images": ["train/cat/1.jpg"],
        "fragments": 5,
    }
    return RunRecord(**(values | changes))


@contextlib.contextmanager
def full_disk(limit_bytes: int):
    """No file may grow beyond the limit: the write that would fails, as on a full disk."""
    resource = pytest.importorskip("resource", reason="Windows cannot limit the size of files")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_a_run_record_is_read_back_as_it_was_written(tmp_path):
    write_run(tmp_path, record())
    assert read_run(tmp_path) == record()
    assert [path.name for path in tmp_path.iterdir()] == ["run.json"]


def test_run_json_has_the_fields_that_others_rely_on(tmp_path):
    write_run(tmp_path, record())
    run = json.loads((tmp_path / "run.json").read_text())
    promised = "status algorithm condition settings environment world_size samples wall_s final "
    promised += "replicas_identical link_emulation padding_overrun ranks"
    assert set(promised.split()) <= set(run)
    assert set(run["final"]) == {"top1", "top5", "loss"}
    rank = "rank local_steps samples rounds compute_s waited_s staleness_steps bytes_sent"
    assert set(run["ranks"][0]) == set(rank.split())
    assert set(run["ranks"][0]["staleness_steps"]) == {"mean", "max", "histogram"}


def test_a_loss_that_is_not_a_number_becomes_null(tmp_path):
    write_run(tmp_path, record(final=EvalResult(top1=0.1, top5=0.5, loss=math.nan)))
    assert json.loads((tmp_path / "run.json").read_text())["final"]["loss"] is None
    write_json_atomically(tmp_path / "any.json", {"a": [math.inf, 1.0]})
    assert json.loads((tmp_path / "any.json").read_text()) == {"a": [None, 1.0]}


def test_a_full_disk_is_named_and_keeps_the_earlier_file(tmp_path):
    path = tmp_path / "run.json"
    write_json_atomically(path, {"samples": 1})
    with (
        full_disk(1000),
        pytest.raises(
            LasgdError, match=r"run\.json could not be written: .*earlier file is untouched"
        ),
    ):
        write_json_atomically(path, {"settings": "x" * 5000})
    assert json.loads(path.read_text()) == {"samples": 1}
    assert [p.name for p in tmp_path.iterdir()] == ["run.json"]


def test_a_crash_between_writing_and_renaming_keeps_the_earlier_file(tmp_path, monkeypatch):
    path = tmp_path / "a.json"
    write_json_atomically(path, 1)

    def crash(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", crash)
    with pytest.raises(LasgdError, match="No space left on device"):
        write_json_atomically(path, 2)
    assert path.read_text() == "1\n"


@pytest.mark.posix
@pytest.mark.parametrize(("number", "is_written"), [(errno.EINVAL, True), (errno.EIO, False)])
def test_a_folder_that_cannot_be_synchronised_is_used_all_the_same(
    tmp_path, monkeypatch, number, is_written
):
    sync = os.fsync

    def refuse_folders(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(number, os.strerror(number))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", refuse_folders)
    with (
        contextlib.nullcontext()
        if is_written
        else pytest.raises(LasgdError, match="Input/output error")
    ):
        write_json_atomically(tmp_path / "a.json", 1)


def test_any_error_while_replacing_leaves_no_temporary_file(tmp_path):
    with (
        pytest.raises(ValueError, match="stop"),
        atomic_write(tmp_path / "model.safetensors") as temporary,
    ):
        temporary.write_bytes(b"half")
        raise ValueError("stop")
    assert list(tmp_path.iterdir()) == []


def test_a_missing_folder_is_named(tmp_path):
    with pytest.raises(
        LasgdError,
        match=r"missing.a\.json could not be written: No such file or directory; no file",
    ):
        write_json_atomically(tmp_path / "missing" / "a.json", {})


def test_metrics_are_appended_line_by_line(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, wall_s=1.0, samples=100, top1=0.5, loss=1.5)
    append_metrics(path, wall_s=2.0, samples=200, top1=0.6, loss=math.nan)
    assert read_lines(path) == [
        {"wall_s": 1.0, "samples": 100, "top1": 0.5, "loss": 1.5},
        {"wall_s": 2.0, "samples": 200, "top1": 0.6, "loss": None},
    ]
    assert read_lines(tmp_path / "none.jsonl") == []


def test_a_full_disk_keeps_the_earlier_lines_and_names_the_file(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, wall_s=1.0, samples=100, top1=0.5, loss=1.5)
    before = path.read_bytes()
    with (
        full_disk(len(before) + 10),
        pytest.raises(LasgdError, match=r"metrics\.jsonl could not be written"),
    ):
        append_metrics(path, wall_s=2.0, samples=200, top1=0.6, loss=1.0)
    assert len(read_lines(path)) == 1


def test_reading_an_invalid_run_folder_raises(tmp_path):
    with pytest.raises(ConfigurationError, match="cannot be read"):
        read_run(tmp_path)
    (tmp_path / "run.json").write_text('{\n"status": }')
    with pytest.raises(ConfigurationError, match=r"run\.json is not valid JSON: .* line 2"):
        read_run(tmp_path)
    (tmp_path / "run.json").write_text('{"status": "finished"}')
    with pytest.raises(
        ConfigurationError,
        match=r"run\.json is not the run\.json of this version .* Field required",
    ):
        read_run(tmp_path)


def test_the_environment_names_versions_but_neither_host_nor_paths():
    found = environment()
    assert set(found) == {"lasgd", "torch", "python", "platform", "cpu_count", "cpu"}
    text = json.dumps(found)
    assert socket.gethostname() not in text
    assert os.path.expanduser("~") + "/" not in text
