"""The files that start a run on a cluster: what they start is understood, and they fit the schemas
they are for.
"""

from __future__ import annotations

import re
import shlex

import pytest

from example_diffs import EXAMPLES
from lasgd.commands.app import app
from ports import free_port
from training_runs import Command, running

pytestmark = pytest.mark.slow

LAUNCH = EXAMPLES / "launch"


def read_yaml(name: str) -> dict:
    import yaml

    return yaml.safe_load((LAUNCH / name).read_text())


def check_torchrun(arguments: list[str]) -> None:
    from torch.distributed.run import parse_args

    parsed = parse_args(arguments)
    assert (
        parsed.module
        and parsed.training_script == "lasgd"
        and "--out" in parsed.training_script_args
    )
    app.parse_args(parsed.training_script_args, exit_on_error=False, print_error=False)


def test_kubernetes_gets_a_train_job_that_runs_lasgd():
    from kubeflow_trainer_api.models import TrainerV1alpha1TrainJob

    written = read_yaml("kubernetes.yaml")
    job = TrainerV1alpha1TrainJob.from_dict(written)
    assert job is not None and job.spec is not None and job.spec.trainer is not None
    assert _drop_none(job.to_dict()) == written, "the schema knows every entry"
    torchrun, *options = [*(job.spec.trainer.command or ()), *(job.spec.trainer.args or ())]
    assert torchrun == "torchrun"
    check_torchrun(options)


def _drop_none(value):
    if isinstance(value, dict):
        return {key: _drop_none(each) for key, each in value.items() if each is not None}
    return value


def test_skypilot_starts_a_command_that_is_understood():
    written = read_yaml("skypilot.yaml")
    command = re.sub(r'"\$\(.*?\)"', "host", written["run"].replace("\\\n", " "))
    command = re.sub(r'"\$\w+"', "2", command)
    torchrun, *options = shlex.split(command)
    assert torchrun == "torchrun"
    check_torchrun(options)


@pytest.mark.processes
def test_submitit_starts_two_ranks_on_this_machine(tmp_path):
    command = [str(LAUNCH / "slurm.py"), "--local", "--gpus", "2", "--"]
    options = [
        "--model",
        "cnn4",
        "--samples",
        "640",
        "--workers",
        "0",
        "--device",
        "cpu",
        "--out",
        "run",
    ]
    # Otherwise submitit draws a port that the kernel may have given to another test's socket.
    port = str(free_port())
    with running(Command(*options, command=command, cwd=tmp_path, MASTER_PORT=port)) as job:
        assert job.wait() == 0, job.out + job.err
        assert "replicas identical  yes" in job.out
