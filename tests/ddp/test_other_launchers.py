"""The launchers that the guide names give a program lasgd's class, and it averages."""

import sys
from pathlib import Path

import pytest

from ports import free_port
from program_runs import Cluster

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow]

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
VARIABLES = {"LASGD_DDP": "averaging", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": str(BENCHMARKS)}
TRAIN = """
import torch

def train(model):
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
"""
ACCELERATE = """
from accelerate import Accelerator
train(Accelerator(cpu=True).prepare(torch.nn.Linear(8, 8)))
"""
RAY = """
import os, ray, lasgd
from ray.train import RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, prepare_model

def work():
    model = prepare_model(torch.nn.Linear(8, 8), parallel_strategy=None)
    train(lasgd.DistributedDataParallel(model))

ray.init(address="local", num_cpus=4, include_dashboard=False, object_store_memory=80 * 2**20)
scaling, run = ScalingConfig(num_workers=2), RunConfig(storage_path=os.getcwd())
TorchTrainer(work, scaling_config=scaling, run_config=run).fit()
"""
SLURM = """
import submitit
submitit.helpers.TorchDistributedEnvironment().export(False, overwrite=True)
torch.distributed.init_process_group("gloo")
train(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8)))
"""


def assert_averaged(folder: Path, code: str, *commands: str) -> None:
    (folder / "train.py").write_text(TRAIN + code)
    with Cluster(folder, VARIABLES | {"MASTER_PORT": str(free_port())}) as cluster:
        machines = []
        for index, command in enumerate(commands):
            words = [sys.executable if word == "python" else word for word in command.split()]
            machines.append(cluster.start(str(index), ["env", *words]))
        for machine in machines:
            machine.wait_succeeded()
    assert "averaging in the background" in machines[0].output, machines[0].output


def test_lightning_starts_its_own_ranks(tmp_path):
    script = BENCHMARKS / "ddp" / "programs" / "lightning_lm.py"
    options = "--lr 0.01 --seed 0 --batch-size 2 --steps 20"
    assert_averaged(tmp_path, "", f"LOCAL_WORLD_SIZE=2 python -m lasgd.ddp {script} {options}")


def test_accelerate_launch(tmp_path):
    options = f"--multi_gpu --num_processes 2 --main_process_port {free_port()}"
    command = f"python -m accelerate.commands.launch {options} -m lasgd.ddp ../train.py"
    assert_averaged(tmp_path, ACCELERATE, command)


def test_ray_train(tmp_path):
    local_and_silent = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 RAY_USAGE_STATS_ENABLED=0"
    assert_averaged(tmp_path, RAY, f"{local_and_silent} python ../train.py")


def test_the_variables_of_slurm(tmp_path):
    job = "SUBMITIT_EXECUTOR=slurm SLURM_JOB_ID=1 SLURM_NTASKS=2 SLURM_JOB_NUM_NODES=1"
    job += " SLURM_JOB_NODELIST=localhost"
    tasks = [f"{job} SLURM_PROCID={rank} SLURM_LOCALID={rank}" for rank in range(2)]
    assert_averaged(tmp_path, SLURM, *(f"{task} python -m lasgd.ddp ../train.py" for task in tasks))
