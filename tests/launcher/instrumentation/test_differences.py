"""Which differences between two programs keep a helper out, and which are only reported."""

from __future__ import annotations

import math

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace

from lasgd.launcher.instrumentation.differences import Verdict, compare
from lasgd.launcher.instrumentation.fingerprint import take_fingerprint
from lasgd.launcher.instrumentation.protocol import Fingerprint, Hello
from lasgd.library.communication.network.messenger import Contact

MAIN = Fingerprint(
    command=["python", "train.py", "--data", "/data/pets", "--smoothing", "0.1"],
    sources={"the script": 1, "the module only_on_linux": 2},
    versions={"torch": "2.13.0", "timm": "1.0"},
    options={"lr": 0.1, "nesterov": False},
    batch=[[1.0], [2.0]],
    weights=[1.0, 2.0],
    gradient=[3.0, 4.0],
    is_on_cpu=True,
)
OTHER_GRADIENT = {"gradient": [3.0, 4.5]}
ON_GPU = OTHER_GRADIENT | {"is_on_cpu": False}
OTHER_ARGUMENT = {"command": [*MAIN.command[:-1], "0.5"]}


def judge(changes: dict, allows_differences: bool = False, has_helped: bool = False) -> Verdict:
    fingerprint = replace(MAIN, **changes)
    return compare(
        MAIN, Hello(Contact("0" * 16), "b", "b", fingerprint, allows_differences, has_helped)
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"gradient": [3.01, 4.0]},
        {"command": ["C:\\Python\\python.exe", *MAIN.command[1:]]},
        {"sources": {"the script": 1}},
        ON_GPU,  # dropout differs between devices
        OTHER_GRADIENT | {"weights": [2.0, 1.0]},  # the main program has resumed
        OTHER_GRADIENT | {"batch": [[1.5], [2.0]]},  # the data is compared later
    ],
)
def test_the_same_program_is_admitted_without_a_word(changes):
    assert judge(changes) == ("", [])


@pytest.mark.parametrize(
    ("changes", "notice"),
    [
        ({"versions": {"timm": "0.9"}}, "it has timm 0.9 instead of 1.0"),
        ({"options": {"lr": 9.0}}, "lr=9.0, not 0.1, so it steps with the main program's"),
        ({"sources": {"the script": 3}}, "the script has other contents"),
        (OTHER_ARGUMENT, "has `--smoothing 0.5` instead of `--smoothing 0.1`"),
        (ON_GPU | {"command": [*MAIN.command[:3], "D:\\pets", *MAIN.command[4:]]}, "D:\\pets"),
    ],
)
def test_a_difference_that_changes_nothing_is_a_notice(changes, notice):
    refusal, [text] = judge(changes)
    assert not refusal and notice in text


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"options": {"nesterov": True}}, "nesterov=True, not False"),
        (ON_GPU | {"sources": {"the script": 3}}, "the script has other contents"),
        (ON_GPU | OTHER_ARGUMENT, "--smoothing 0.5"),
        (ON_GPU | {"command": MAIN.command[:-2]}, "lacks `--smoothing 0.1`"),
        (OTHER_GRADIENT, "another gradient from the same weights"),
        ({"gradient": [math.nan, 4.0]}, "another gradient"),
    ],
)
def test_a_difference_that_may_change_the_result_keeps_the_helper_out(changes, refusal):
    assert refusal in judge(changes).refusal


def test_a_returning_helper_may_have_other_arguments_and_only_an_option_allows_other_code():
    edited = ON_GPU | {"sources": {"the script": 3}}
    assert not judge(OTHER_GRADIENT | OTHER_ARGUMENT | {"weights": [0, 0]}, has_helped=True).refusal
    assert judge(ON_GPU | OTHER_ARGUMENT, has_helped=True).refusal  # it has not resumed
    assert judge(edited, has_helped=True).refusal
    assert not judge(edited, allows_differences=True).refusal


@pytest.mark.parametrize(
    ("text", "is_equal"),
    [
        ("# a note\r\nroot = 'D:/images'  # moved\r\n\r\nloss = x / 2\r\n", True),
        ("root = '/data'\nloss = x / 4\n", False),
        ("root = 'data'\nloss = x / 2\n", False),
    ],
)
def test_comments_line_endings_and_paths_do_not_count_as_edits(tmp_path, text, is_equal):
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    file = tmp_path / "settings.py"
    checksums = []
    for content in ("root = '/data'\nloss = x / 2\n", text):
        file.write_bytes(content.encode())
        checksums.append(
            take_fingerprint([f"--config={file}"], optimizer, [], []).sources[file.name]
        )
    assert (checksums[0] == checksums[1]) == is_equal


def test_configuration_files_are_compared_although_their_names_differ(tmp_path):
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    fingerprints = []
    for name in ("a.yaml", "b.yaml"):
        (tmp_path / name).write_text(f"loss: {name}")
        fingerprints.append(take_fingerprint(["--config", str(tmp_path / name)], optimizer, [], []))
    hello = Hello(Contact("0" * 16), "b", "b", fingerprints[1], False, False)
    assert "file 1 of the command has other contents" in compare(fingerprints[0], hello).refusal


def test_unusual_options_of_an_optimizer_neither_fail_nor_keep_it_from_being_sent():
    defaults = {
        "lr": object(),
        "betas": (None, 0.9),
        "decay": np.float64(0.5),
        "steps": np.int64(2),
    }
    optimizer = torch.optim.Optimizer(torch.nn.Linear(1, 1).parameters(), defaults)
    options = msgspec.to_builtins(take_fingerprint([], optimizer, [], []))["options"]
    assert options == {"betas": [0, 0.9], "decay": 0.5, "steps": 2}
