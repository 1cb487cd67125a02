"""The fuzz target for the contents of a checkpoint that another rank has sent."""

from __future__ import annotations

import contextlib
import io
import tempfile
import warnings
import zipfile
from collections import Counter, OrderedDict
from pathlib import Path
from typing import Any

import torch

from decoders.network import Process
from decoders.target import Target
from lasgd.library.checkpoint.pickle_limits import check_pickle
from lasgd.library.checkpoint.storage import FORMAT_VERSION, load_shard
from lasgd.library.common.errors import ConfigurationError

PICKLE_RECORD = "archive/data.pkl"
FILE_BYTES = 4096


def saved_records(value: Any) -> dict[str, bytes]:
    """Returns the records of the archive in which `torch.save` stores a shard with `value`."""
    file = io.BytesIO()
    torch.save({"version": FORMAT_VERSION, "": value}, file)
    with zipfile.ZipFile(file) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


@contextlib.contextmanager
def checkpoint_contents() -> Process:
    """The input is the pickle of a file with one storage. PyTorch loads it if it is accepted."""
    saved = saved_records(torch.zeros(4))
    records = {name: saved[name] for name in ("archive/data/0", "archive/version")}

    def process(data: bytes) -> None:
        try:  # most inputs end here, without the cost of a file
            check_pickle(data, FILE_BYTES, lambda name: len(records[f"archive/{name}"]))
        except ValueError:
            raise ConfigurationError("the pickle is refused") from None
        with zipfile.ZipFile(path, "w") as archive:
            for name, content in (records | {PICKLE_RECORD: data}).items():
                archive.writestr(name, content)
        try:
            load_shard(path)
        except ConfigurationError as error:
            # `load_shard` would report an allocation beyond the fuzzer's limit as a damaged file.
            assert not isinstance(error.__cause__, MemoryError)
            assert "can't allocate memory" not in str(error.__cause__)
            raise

    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        path = Path(folder, "shard.pt")
        yield process


def checkpoint_content_seeds() -> list[bytes]:
    shared = (1, 2.5)
    values = [
        torch.zeros(2, 2),
        bytearray(b"a"),
        [shared, {shared}],
        Counter("a"),
        OrderedDict(a=torch.Size([1])),
    ]
    return [saved_records(value)[PICKLE_RECORD] for value in values]


TARGETS = [Target("checkpoint_contents", checkpoint_contents, checkpoint_content_seeds)]
