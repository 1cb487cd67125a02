"""With this folder on PYTHONPATH, lasgd takes the paths for macOS, and meets its restrictions.

The kernel, Python and PyTorch are still Linux's, so this cannot show that lasgd works on a Mac.
"""

import importlib
import multiprocessing
import os
import resource
import sys
from unittest import mock

from lasgd.system import host

with mock.patch.object(sys, "platform", "darwin"):
    importlib.reload(host)
host.loopback_interface = lambda: "lo"  # the interface keeps Linux's name

del os.sched_getaffinity
multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


_PASSING_ON = ("pathlib",)  # for their callers


def _forbid_proc(event, arguments):
    """Ends the process if lasgd itself uses /proc. psutil would use something else on a Mac."""
    if event in ("open", "os.listdir") and str(arguments[0]).startswith("/proc"):
        frame = sys._getframe(1)
        while frame.f_globals["__name__"].startswith(_PASSING_ON):
            frame = frame.f_back
        if frame.f_globals["__name__"].startswith("lasgd"):
            print(f"{frame.f_globals['__name__']} has used {arguments[0]}", flush=True)
            os._exit(99)


sys.addaudithook(_forbid_proc)
