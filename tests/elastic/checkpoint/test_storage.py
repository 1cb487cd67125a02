"""Checkpoint files hold tensors and JSON, are written atomically, and are verified when read."""

import json
import math
import os
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from helpers import write_state
from lasgd.elastic.checkpoint.file_format import (
    decode_state,
    encode_state,
    read_checkpoint,
    read_newest,
)
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.records.folder.model_file import save_tensors


def names(folder: Path) -> list[str]:
    return sorted(path.name.lstrip("0") for path in folder.iterdir())


def test_plain_values_are_read_back_with_their_types(tmp_path):
    state = {0: [1, 2.5, None], "a": (True, "text", math.inf), (1, 2): Counter([5, 5]), "b": {}}
    read = read_checkpoint(write_state(tmp_path, 1, state | {"c": np.float32(2)})).states["model"]
    assert read == state | {"c": 2.0}
    assert type(read[1, 2]) is Counter and type(read["a"][0]) is bool


@pytest.mark.parametrize(
    "tensor",
    [
        torch.tensor(3),
        torch.empty(0, 2),
        torch.tensor([True, False]),
        torch.arange(6.0).view(2, 3).t(),
        torch.arange(4, dtype=torch.bfloat16),
        torch.tensor([1 + 2j], dtype=torch.complex128),
        torch.eye(3).to_sparse(1),
    ],
)
def test_a_tensor_is_read_back_exactly_also_if_it_is_tied(tmp_path, tensor):
    state = {"weight": tensor, "tied": tensor}
    read = read_checkpoint(write_state(tmp_path, 1, state)).states["model"]
    torch.testing.assert_close(read, state, rtol=0, atol=0)


def test_other_programs_can_read_the_weights(tmp_path):
    path = write_state(tmp_path, 1, {"0.weight": torch.ones(2)})
    assert load_file(path)["model/0.weight"].tolist() == [1, 1]


@pytest.mark.parametrize("value", [object(), {1}, np.ones(2), b"bytes"])
def test_a_value_that_would_need_pickle_is_refused_by_its_name(value):
    with pytest.raises(ConfigurationError, match="cannot hold stats/best/0, which has the type"):
        encode_state({"best": [value]}, "stats", lambda name, tensor: None)


def test_a_file_cannot_use_one_tensor_many_times():
    with pytest.raises(KeyError):
        decode_state([{"tensor": "a"}, {"tensor": "a"}], {"a": torch.ones(1)})


def test_the_indices_of_a_sparse_tensor_are_checked():
    tensors = {"indices": torch.tensor([[7]]), "values": torch.ones(1)}
    with pytest.raises(RuntimeError):
        decode_state({"sparse": [{"tensor": "indices"}, {"tensor": "values"}, [2]]}, tensors)


def test_the_previous_checkpoint_those_with_more_samples_and_other_files_are_kept(tmp_path):
    (tmp_path / "backup.safetensors").touch()
    (tmp_path / ".received-1.tmp").touch()
    for samples in (1000, 8, 9, 10):
        write_state(tmp_path, samples, {})
    kept = ["10", "1000", "9", "backup"]
    assert names(tmp_path) == [f"{name}.safetensors" for name in kept]


def test_a_failed_write_leaves_the_earlier_checkpoints_and_no_trace(tmp_path, monkeypatch):
    def fail(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    for samples in (1, 2):
        write_state(tmp_path, samples, {})
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(LasgdError, match="No space left"):
        write_state(tmp_path, 3, {})
    assert names(tmp_path) == ["1.safetensors", "2.safetensors"]


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: b"",
        lambda content: content[:-1],
        lambda content: content[:-1] + b"\x01",
        lambda content: content.replace(b'samples\\": 2', b'samples\\": 3'),
    ],
)
def test_a_damaged_checkpoint_is_named_and_the_previous_one_is_read(tmp_path, damage):
    earlier = write_state(tmp_path, 1, {"weight": torch.ones(4)})
    path = write_state(tmp_path, 2, {"weight": torch.ones(4)})
    path.write_bytes(damage(path.read_bytes()))
    checkpoint, [problem] = read_newest(tmp_path)
    assert checkpoint.path == earlier and problem.startswith(f"{path} cannot be read: ")


def test_a_checkpoint_of_another_version_is_named_as_that(tmp_path):
    save_tensors(tmp_path / "01.safetensors", {}, {"lasgd": "6", "contents": json.dumps({})})
    checkpoint, [problem] = read_newest(tmp_path)
    assert checkpoint is None
    assert "not a checkpoint of this version" in problem


def test_an_older_checkpoint_does_not_take_the_place_of_one_in_a_newer_format(tmp_path):
    write_state(tmp_path, 1, {"weight": torch.ones(4)})
    save_tensors(tmp_path / "02.safetensors", {}, {"lasgd": "1000"})
    checkpoint, [problem] = read_newest(tmp_path)
    assert checkpoint is None and "written by a newer version of lasgd" in problem
