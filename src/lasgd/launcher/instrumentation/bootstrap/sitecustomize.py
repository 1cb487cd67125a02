"""Instruments every Python process of a command that `lasgd run` has started.

That may be another Python than the launcher's, so this file runs on any Python 3 and without lasgd.
"""

import importlib
import json
import os
import sys
import time

if __name__ == "sitecustomize":

    def _reject_torch(event, arguments):
        """Ends the process when it imports PyTorch.

        Other Python processes of the command need no lasgd.
        """
        if event != "import" or arguments[0] != "torch":
            return
        text = (
            "the program runs in "
            + sys.executable
            + ", which cannot import lasgd. Install lasgd into that "
            "environment, which needs Python 3.11 or later"
        )
        # This is the format of `rank_process.record_error`, which cannot be imported here.
        details = {"kind": "ConfigurationError", "text": text, "time_s": time.time()}
        report = {"message": {"message": text, "extraInfo": {"py_callstack": ""}}, "lasgd": details}
        with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w", encoding="utf-8") as file:
            json.dump(report, file)
        os._exit(1)

    def _run_shadowed_module():
        """Imports the environment's own sitecustomize, which this one hides."""
        folder = os.path.dirname(os.path.abspath(__file__))
        sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
        own = sys.modules.pop("sitecustomize")
        try:
            importlib.import_module("sitecustomize")
        except ModuleNotFoundError as error:
            if error.name != "sitecustomize":
                raise
        finally:
            sys.modules.setdefault("sitecustomize", own)

    try:
        importlib.import_module("lasgd.launcher.instrumentation.startup").install()
    except (ImportError, SyntaxError):
        sys.addaudithook(_reject_torch)
    _run_shadowed_module()
