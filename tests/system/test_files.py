"""Renames, locks and private files behave alike on every system."""

import os
import sys
import threading

import pytest

from lasgd.system import files


def test_a_file_is_replaced_once_its_reader_has_closed_it(tmp_path, monkeypatch):
    (tmp_path / "old").write_text("old")
    (tmp_path / "new").write_text("new")
    with open(tmp_path / "old") as reader:
        monkeypatch.setattr(files.time, "sleep", lambda seconds: reader.close())
        files.replace(tmp_path / "new", tmp_path / "old")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["new"]


def test_a_file_is_removed_once_its_reader_has_closed_it(tmp_path, monkeypatch):
    path = tmp_path / "status.json"
    path.touch()
    with open(path) as reader:
        monkeypatch.setattr(files.time, "sleep", lambda seconds: reader.close())
        files.remove(path)
    assert not path.exists()


@pytest.mark.parametrize("is_folder", [False, True])
@pytest.mark.parametrize("is_first_shared", [False, True])
@pytest.mark.parametrize("is_second_shared", [False, True])
def test_only_shared_locks_are_compatible(tmp_path, is_folder, is_first_shared, is_second_shared):
    path = tmp_path
    if not is_folder:
        path = tmp_path / "file"
        path.touch()
    with files.open_for_locking(path) as first, files.open_for_locking(path) as second:
        assert files.try_lock(first, is_first_shared)
        are_compatible = is_first_shared and is_second_shared
        assert files.try_lock(second, is_second_shared) == are_compatible
        files.unlock(first)
        assert files.try_lock(second, is_second_shared)


def let_everyone_read(path) -> None:
    if sys.platform != "win32":
        path.chmod(0o644)
        return
    import win32security

    parse = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor
    everyone = parse("D:P(A;;FA;;;WD)", win32security.SDDL_REVISION_1)
    win32security.SetFileSecurity(str(path), win32security.DACL_SECURITY_INFORMATION, everyone)


def test_a_private_file_is_refused_once_others_can_read_it(tmp_path):
    path = tmp_path / "Zoë's 机 secret"
    files.write_private(path, "sésame\n")
    assert files.read_private(path, 100) == "sésame\n"
    let_everyone_read(path)
    with pytest.raises(PermissionError, match="others can read it"):
        files.read_private(path, 100)


def test_overwriting_a_public_file_makes_it_private(tmp_path):
    path = tmp_path / "invitation"
    path.touch()
    let_everyone_read(path)
    files.write_private(path, "new")
    assert files.read_private(path, 100) == "new"
    assert os.listdir(tmp_path) == ["invitation"]


def test_writers_that_do_not_overwrite_all_read_the_first_file(tmp_path):
    path = tmp_path / "secret"
    seen = []

    def write_and_read(text: str) -> None:
        files.write_private(path, text, overwrites=False)
        seen.append(files.read_private(path, 100))

    threads = [threading.Thread(target=write_and_read, args=(str(n),)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert seen == [seen[0]] * 8


def test_a_folder_that_others_can_change_is_not_private(tmp_path):
    folder = tmp_path / "cache" / "lasgd"
    files.create_private_folder(folder)
    files.create_private_folder(folder)
    if sys.platform == "win32":
        let_everyone_read(folder)  # there, it gives all rights
    else:
        folder.chmod(0o777)
    with pytest.raises(PermissionError, match="others can write"):
        files.create_private_folder(folder)
