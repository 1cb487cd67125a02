"""Imports all that the processes of the tests need. The server of warm_python.py does so, once."""

import gc
import importlib

NAMES = [
    "lasgd.commands.app",
    "lasgd.lab.recipe.rank",
    "lasgd.lab.recipe.launch",
    "lasgd.network.messaging.authentication",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "numpy.ma",
    "PIL.Image",
    "PIL.JpegImagePlugin",
    "PIL.PngImagePlugin",
    "rich._emoji_codes",
    "pydantic.type_adapter",
    "sklearn.datasets",
]

# nothing is garbage here, and each search for some goes through all that is there already
gc.disable()
for name in NAMES:
    importlib.import_module(name)
importlib.import_module(
    "lasgd.lab.recipe.data.dataset"
)._load_digits()  # which most of them train with
gc.enable()
gc.freeze()  # else a search in a new process copies all this: for half a second everything waits
