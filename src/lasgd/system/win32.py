"""The calls of the Windows API that this package needs.

This module can be imported only on Windows. The calls come from pywin32, whose errors are converted
to OSError.
"""

from __future__ import annotations

import contextlib
import msvcrt
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import ntsecuritycon
import pywintypes
import win32api
import win32con
import win32event
import win32file
import win32job
import win32security
import winerror

assert sys.platform == "win32"  # type checkers on other systems skip the rest

_ADMINISTRATIVE_SIDS = (
    "S-1-5-18",  # the system
    "S-1-5-32-544",  # administrators, who can take over any file anyway
    "S-1-3-4",  # the rights of the owner, which Python gives to private folders
)


@contextlib.contextmanager
def _os_errors() -> Iterator[None]:
    try:
        yield
    except pywintypes.error as error:
        raise OSError(None, error.strerror, None, error.winerror) from error


class Job:
    """A process and all its descendants. Windows kills them when this process exits."""

    def __init__(self, pid: int):
        """Puts the process `pid`, which must have no children yet, in a new job. Raises OSError."""
        with _os_errors():
            self._handle = win32job.CreateJobObject(None, "")
            kind = win32job.JobObjectExtendedLimitInformation
            limits = win32job.QueryInformationJobObject(self._handle, kind)
            flags = win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
            limits["BasicLimitInformation"]["LimitFlags"] = flags
            win32job.SetInformationJobObject(self._handle, kind, limits)
            access = win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE
            win32job.AssignProcessToJobObject(
                self._handle, win32api.OpenProcess(access, False, pid)
            )

    def terminate(self, exit_code: int) -> None:
        """Ends all processes of the job."""
        with _os_errors():
            win32job.TerminateJobObject(self._handle, exit_code)


def terminate_process(pid: int, exit_code: int) -> None:
    """Ends a process at once. Raises OSError."""
    with _os_errors():
        process = win32api.OpenProcess(win32con.PROCESS_TERMINATE, False, pid)
        win32api.TerminateProcess(process, exit_code)


class Semaphores:
    """Named semaphores, which other processes of this user can `release`."""

    def __init__(self, names: Iterable[str]):
        with _os_errors():
            self._handles = [win32event.CreateSemaphore(None, 0, 2**30, name) for name in names]

    def wait_any(self) -> int:
        """Blocks until a semaphore is released, and returns its index."""
        result = win32event.WaitForMultipleObjects(self._handles, False, win32event.INFINITE)
        return result - win32event.WAIT_OBJECT_0


def release(name: str) -> bool:
    """Releases one of another process's `Semaphores`. Returns False if `name` does not exist."""
    semaphore_modify_state = 2
    try:
        win32event.ReleaseSemaphore(
            win32event.OpenSemaphore(semaphore_modify_state, False, name), 1
        )
    except pywintypes.error:
        return False
    return True


def try_lock(descriptor: int, is_shared: bool) -> bool:
    """Locks the first byte of a file. Returns False if another descriptor holds the lock."""
    flags = win32con.LOCKFILE_FAIL_IMMEDIATELY
    if not is_shared:
        flags |= win32con.LOCKFILE_EXCLUSIVE_LOCK
    with _os_errors():
        try:
            handle = msvcrt.get_osfhandle(descriptor)
            win32file.LockFileEx(handle, flags, 1, 0, pywintypes.OVERLAPPED())
        except pywintypes.error as error:
            if error.winerror == winerror.ERROR_LOCK_VIOLATION:
                return False
            raise
    return True


def unlock(descriptor: int) -> None:
    """Releases the lock of `try_lock`."""
    with _os_errors():
        win32file.UnlockFileEx(msvcrt.get_osfhandle(descriptor), 1, 0, pywintypes.OVERLAPPED())


def create_private_file(path: Path) -> int:
    """Creates a new file that only this user can access, and returns a descriptor for writing."""
    with _os_errors():
        handle = win32file.CreateFile(
            str(path), win32con.GENERIC_WRITE, 0, _user_only(), win32con.CREATE_NEW, 0, None
        )
    return msvcrt.open_osfhandle(handle.Detach(), os.O_WRONLY | os.O_NOINHERIT)


def open_shared(path: Path, may_write: bool) -> int:
    """Returns a descriptor that does not keep others from renaming or deleting the file."""
    access = win32con.GENERIC_READ | (win32con.GENERIC_WRITE if may_write else 0)
    sharing = win32con.FILE_SHARE_READ | win32con.FILE_SHARE_WRITE | win32con.FILE_SHARE_DELETE
    with _os_errors():
        handle = win32file.CreateFile(
            str(path), access, sharing, None, win32con.OPEN_EXISTING, 0, None
        )
    return msvcrt.open_osfhandle(handle.Detach(), os.O_NOINHERIT)


def create_private_folder(path: Path) -> None:
    """Creates a new folder that only this user can access, like everything in it."""
    with _os_errors():
        win32file.CreateDirectory(str(path), _user_only())


def others_have_access(path: Path, ignores_reading: bool) -> bool:
    """Returns whether an ordinary user other than this one owns `path`, or has rights to it."""
    with _os_errors():
        parts = win32security.OWNER_SECURITY_INFORMATION | win32security.DACL_SECURITY_INFORMATION
        security = win32security.GetFileSecurity(str(path), parts)
        trusted = {_user_sid(), *_ADMINISTRATIVE_SIDS}
    rules = security.GetSecurityDescriptorDacl()
    if rules is None:  # a file system without permissions
        return True
    holders = [security.GetSecurityDescriptorOwner()]
    harmless_rights = 0
    if ignores_reading:
        harmless_rights = ntsecuritycon.FILE_GENERIC_READ | ntsecuritycon.FILE_GENERIC_EXECUTE
    for index in range(rules.GetAceCount()):
        (kind, flags), rights, *_, sid = rules.GetAce(index)
        applies = not flags & win32security.INHERIT_ONLY_ACE
        if kind == win32security.ACCESS_ALLOWED_ACE_TYPE and applies and rights & ~harmless_rights:
            holders.append(sid)
    return any(win32security.ConvertSidToStringSid(sid) not in trusted for sid in holders)


def _user_only() -> Any:
    """Returns security attributes that give all rights to this user, and inherit none."""
    attributes = win32security.SECURITY_ATTRIBUTES()
    attributes.bInheritHandle = False
    attributes.SECURITY_DESCRIPTOR = (
        win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
            f"D:P(A;OICI;FA;;;{_user_sid()})", win32security.SDDL_REVISION_1
        )
    )
    return attributes


def _user_sid() -> str:
    token = win32security.OpenProcessToken(win32api.GetCurrentProcess(), win32con.TOKEN_QUERY)
    sid, _ = win32security.GetTokenInformation(token, win32security.TokenUser)
    return win32security.ConvertSidToStringSid(sid)
