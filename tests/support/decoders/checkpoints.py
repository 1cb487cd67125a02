"""The fuzz target for the contents of a checkpoint that another rank has sent."""

import contextlib
import tempfile
from collections import Counter
from pathlib import Path

import torch
from safetensors import safe_open

from decoders.network import Process
from decoders.target import Target
from helpers import write_state
from lasgd.elastic.checkpoint import file_format
from lasgd.records.folder.model_file import save_tensors

STATE = {"dense": torch.ones(2), 0: (1.5, Counter("a")), "sparse": [torch.eye(2).to_sparse()]}


def saved_parts() -> tuple[str, dict[str, torch.Tensor]]:
    """Returns the JSON and the tensors of a checkpoint."""
    with (
        tempfile.TemporaryDirectory() as folder,
        safe_open(write_state(Path(folder), 1, STATE), framework="pt") as file,
    ):
        tensors = {name: file.get_tensor(name).clone() for name in file.offset_keys()}
        return file.metadata()["contents"], tensors


@contextlib.contextmanager
def checkpoint_contents() -> Process:
    """The input is the JSON of a file whose tensors and checksum are valid."""
    _, tensors = saved_parts()

    def process(data: bytes) -> None:
        text = data.decode(errors="replace")
        checksum = str(file_format._checksum(text, tensors))
        path = Path(folder, "received")
        metadata = {"lasgd": file_format.FORMAT_VERSION, "contents": text, "crc32": checksum}
        save_tensors(path, tensors, metadata)
        file_format.read_checkpoint(path)

    with tempfile.TemporaryDirectory() as folder:
        yield process


TARGETS = [Target("checkpoint_contents", checkpoint_contents, lambda: [saved_parts()[0].encode()])]
