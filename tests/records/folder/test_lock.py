"""One run at a time in a run folder."""

import errno
import subprocess
import sys

import pytest

from lasgd.errors import ConfigurationError
from lasgd.records.folder.lock import lock_folder, prepare_run_folder
from lasgd.system import files


def test_a_locked_folder_is_refused_until_it_is_released(tmp_path):
    in_use = pytest.raises(ConfigurationError, match="another lasgd process is using")
    with lock_folder(tmp_path), in_use, lock_folder(tmp_path):
        pass
    with lock_folder(tmp_path):
        pass
    assert not list(tmp_path.iterdir())


@pytest.mark.posix
def test_a_lock_ends_with_its_process_and_is_not_inherited(tmp_path):
    program = (
        "import subprocess, sys\n"
        "from pathlib import Path\n"
        "from lasgd.records.folder.lock import lock_folder\n"
        "claim = lock_folder(Path(sys.argv[1]))\n"
        "claim.__enter__()\n"
        "child = subprocess.Popen(['sleep', '30'], stdout=subprocess.DEVNULL)\n"
        "print(child.pid, flush=True)\n"
        "sys.stdin.read()\n"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    child = int(process.stdout.readline())
    try:
        with pytest.raises(ConfigurationError), lock_folder(tmp_path):
            pass
        process.kill()
        process.wait(30)
        with lock_folder(tmp_path):
            pass
    finally:
        subprocess.run(["kill", str(child)], check=False)
        process.communicate()


def test_two_runs_that_start_together_do_not_both_take_an_empty_folder(tmp_path):
    in_use = pytest.raises(ConfigurationError, match="is using")
    with (
        prepare_run_folder(tmp_path / "run"),
        in_use,
        prepare_run_folder(tmp_path / "run"),
    ):
        pass
    with prepare_run_folder(tmp_path / "run"):
        pass


def test_locking_does_nothing_on_a_file_system_without_locks(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOTSUP, "not supported")

    monkeypatch.setattr(files, "try_lock", refuse)
    with lock_folder(tmp_path), lock_folder(tmp_path):
        pass


@pytest.mark.parametrize("name", ["settings.json", "thesis.tex"])
def test_a_folder_with_the_files_of_another_program_is_refused(tmp_path, name):
    (tmp_path / "logs").mkdir()
    (tmp_path / name).touch()
    with pytest.raises(ConfigurationError, match="is not empty"), prepare_run_folder(tmp_path):
        pass


def test_a_run_folder_is_free_again_unless_it_has_a_model(tmp_path):
    for name in ("settings.json", "model.safetensors"):
        with prepare_run_folder(tmp_path):
            (tmp_path / name).touch()
    with pytest.raises(ConfigurationError, match="is not empty"), prepare_run_folder(tmp_path):
        pass
