"""Installs the simulated device in each Python process that has this folder on its PYTHONPATH."""

import importlib
import os
import sys
from importlib.machinery import PathFinder

from wrapt import register_post_import_hook


def _install(torch):
    # If the program imports the package before PyTorch, the package is incomplete at this point,
    # and the program has to call `install_from_environment` itself.
    package = importlib.import_module("simulated_device")
    if hasattr(package, "install_from_environment"):
        package.install_from_environment()


def _run_shadowed_module():
    """Imports the next sitecustomize on the path, which this one hides."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    if PathFinder.find_spec("sitecustomize") is not None:
        del sys.modules["sitecustomize"]
        importlib.import_module("sitecustomize")


finders = list(sys.meta_path)
register_post_import_hook(_install, "torch")
# Of the finders that wait for PyTorch, the last one calls back first. The device has to be there
# before `lasgd run` instruments PyTorch.
if len(sys.meta_path) > len(finders):
    sys.meta_path.insert(finders.index(PathFinder), sys.meta_path.pop(0))
_run_shadowed_module()
