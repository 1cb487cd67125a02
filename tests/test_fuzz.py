"""Replays the inputs of the fuzz targets, which needs no atheris, and runs the fuzzer briefly."""

import json
import random
import subprocess
import sys
from importlib.util import find_spec

import pytest

from decoders import TARGETS
from decoders.target import mutate
from shared.reporting import FOLDER

MUTATIONS = 100


@pytest.mark.parametrize("name", TARGETS)
def test_a_decoder_accepts_valid_inputs_and_rejects_others_cleanly(name):
    target, generator = TARGETS[name], random.Random(0)
    with target.running() as run:
        seeds = target.seeds()
        assert all(map(run, seeds)), "a seed in tests/support/decoders is outdated"
        for data in [
            *target.found(),
            *(mutate(generator.choice(seeds), generator) for _ in range(MUTATIONS)),
        ]:
            run(data)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(
    find_spec("atheris") is None, reason="atheris is installed only on Linux with x86-64"
)
@pytest.mark.timeout(600)
def test_a_short_run_of_the_fuzzer_finds_nothing(tmp_path):
    command = [
        sys.executable,
        FOLDER / "resilience" / "fuzz.py",
        "--quick",
        "--out",
        tmp_path / "fuzz.json",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=580)
    assert done.returncode == 0, done.stdout + done.stderr
    figures = json.loads((tmp_path / "fuzz.json").read_text())["figures"]
    assert figures.keys() == TARGETS.keys() and all(
        each["covered edges"] for each in figures.values()
    )
