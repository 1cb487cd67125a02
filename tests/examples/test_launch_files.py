"""The recipes for schedulers give each machine a valid `lasgd run`, and lead them to one address.

Their shell code runs with stand-ins for the scheduler's commands and for `lasgd`.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from example_diffs import EXAMPLES
from lasgd.commands.app import app
from lasgd.commands.run import delimit_command
from lasgd.commands.run_options import RunOptions
from lasgd.launcher.ddp.placeholders import find_totals
from lasgd.launcher.ddp.stopping import MAX_WAIT_S
from lasgd.launcher.ddp.worker_group import STOP_RULES
from lasgd.network.messaging.secret import Secret

pytestmark = pytest.mark.posix

LAUNCH = EXAMPLES / "launch"
DEFAULT_PORT = RunOptions().hosting.port
STAND_INS = {
    "lasgd": 'printf "%s\\n" "$LASGD_INVITATION" "$LASGD_SECRET" "$@" > "machine$SLURM_NODEID"',
    "python": "echo 0123456789abcdef$$",
    "scontrol": 'if [ "$1" = show ]; then printf "a\\nb\\n"; else echo "$@" > request; fi',
    "srun": """
        while [ "${1#--}" != "$1" ]; do shift; done
        SLURM_NODEID=0 "$@" && SLURM_NODEID=1 "$@"
        if [ -n "$REACHES_TIME_LIMIT" ]; then kill -USR1 $PPID; fi
        exit "${SRUN_EXIT_CODE:-0}"
    """,
}
SLURM_JOB = {
    "SLURM_JOB_ID": "123456",
    "SLURM_JOB_NODELIST": "a,b",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_CPUS_PER_TASK": "16",
}


def read_yaml(name: str) -> list[dict]:
    yaml = pytest.importorskip("yaml")
    return list(yaml.safe_load_all((LAUNCH / name).read_text()))


def parse(arguments: list[str]) -> RunOptions:
    """Returns the options of `lasgd run`, after checking that --sync names the program's folder."""
    assert arguments[0] == "run"
    tokens = ["run", *delimit_command(arguments[1:])]
    _, bound, _ = app.parse_args(tokens, exit_on_error=False, print_error=False)
    options = bound.kwargs["options"]
    assert bound.args[:5] == ("--", "python", "train.py", "--output_dir", options.sync)
    minimum, maximum = options.hosting.read_range()
    if maximum > minimum or options.join:
        [total] = find_totals(bound.args)
        assert all(total % machines == 0 for machines in range(minimum, maximum + 1))
    return options


def run_shell(script: str, folder: Path, **variables: str) -> int:
    """Runs `script` with the stand-ins, and with `folder` as its home and working directory."""
    for name, text in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)
    environment = {"PATH": f"{folder}:{os.defpath}", "HOME": str(folder), **variables}
    command = ["bash", "-c", script]
    return subprocess.run(command, cwd=folder, env=environment, timeout=30, check=False).returncode


def read_machine(path: Path) -> tuple[str, str, RunOptions]:
    """Returns the invitation, the secret and the options that the stand-in for `lasgd` has got."""
    invitation, secret, *arguments = path.read_text().splitlines()
    return invitation, secret, parse(arguments)


@pytest.mark.parametrize(("first", "expected"), [("", ""), ("a", f"a:{DEFAULT_PORT}")])
def test_a_skypilot_machine_joins_if_it_is_given_the_first_one(tmp_path, first, expected):
    [task] = read_yaml("skypilot.yaml")
    assert "num_nodes" not in task, "one preemption would delete all disks"
    assert "LASGD_SECRET" in task["secrets"]
    activate = tmp_path / "train-env" / "bin" / "activate"
    activate.parent.mkdir(parents=True)
    activate.touch()

    assert run_shell(task["run"], tmp_path, FIRST=first) == 0
    invitation, _, options = read_machine(tmp_path / "machine")
    assert invitation == expected
    assert options.hosting.port == DEFAULT_PORT


def test_slurms_nodes_get_one_address_and_secret_and_their_own_folders(tmp_path):
    assert run_shell((LAUNCH / "slurm.sh").read_text(), tmp_path, **SLURM_JOB) == 0
    first_invitation, first_secret, first = read_machine(tmp_path / "machine0")
    invitation, secret, other = read_machine(tmp_path / "machine1")

    assert (first_invitation, invitation) == ("", f"a:{first.hosting.port}")
    assert Secret(secret) == Secret(first_secret)
    assert first.hosting.read_range() == (2, 2)
    assert first.sync != other.sync
    assert first.allow_differences
    assert not (tmp_path / "request").exists()


def test_a_slurm_job_is_requeued_at_its_time_limit_but_not_after_a_failure(tmp_path):
    script = (LAUNCH / "slurm.sh").read_text()
    assert run_shell(script, tmp_path, **SLURM_JOB, SRUN_EXIT_CODE="7") == 7
    assert not (tmp_path / "request").exists()

    assert "#SBATCH --signal=B:USR1@" in script
    run_shell(script, tmp_path, **SLURM_JOB, REACHES_TIME_LIMIT="1")
    assert (tmp_path / "request").read_text() == "requeue 123456\n"


def test_kubernetes_pods_join_through_the_service_and_sync_their_volumes():
    service, *jobs = read_yaml("kubernetes.yaml")
    dockerfile = (LAUNCH / "Dockerfile").read_text()
    [workdir] = re.findall("^WORKDIR (.*)", dockerfile, re.MULTILINE)
    [entry_point] = re.findall("^ENTRYPOINT (.*)", dockerfile, re.MULTILINE)
    program, *prefix = json.loads(entry_point)
    assert program == "lasgd"

    templates = [job["spec"]["template"] for job in jobs]
    commands = []
    for template in templates:
        [container] = template["spec"]["containers"]
        options = parse([*prefix, *container["args"]])
        commands.append(options)
        mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
        assert f"{workdir}/{options.sync}" in mounts
        assert template["spec"]["terminationGracePeriodSeconds"] > MAX_WAIT_S + STOP_RULES.grace_s

    first, other = commands
    labels = [template.get("metadata", {}).get("labels") for template in templates]
    assert labels == [service["spec"]["selector"], None]
    assert service["spec"]["ports"] == [{"port": first.hosting.port}]
    assert other.join == f"{service['metadata']['name']}:{first.hosting.port}"
    assert first.hosting.read_range() == (1, 1 + jobs[1]["spec"]["parallelism"])


@pytest.mark.parametrize(
    ("base_image", "others"), [({}, []), ({"LD_LIBRARY_PATH": "/cuda"}, ["/cuda"])]
)
def test_the_image_finds_the_driver_that_gke_mounts(tmp_path, base_image, others):
    dockerfile = (LAUNCH / "Dockerfile").read_text()
    [value] = re.findall("^ENV LD_LIBRARY_PATH=(.*)", dockerfile, re.MULTILINE)
    # Docker expands variables as a shell does.
    assert run_shell(f'printf %s "{value}" > path', tmp_path, **base_image) == 0
    # An empty entry would stand for the working directory.
    assert (tmp_path / "path").read_text().split(":") == ["/usr/local/nvidia/lib64", *others]
