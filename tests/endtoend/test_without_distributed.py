"""lasgd on a build of PyTorch without torch.distributed, such as ROCm's for Windows."""

import os
from pathlib import Path

import pytest

from training_runs import Command, finished, running

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SIMULATION = Path(__file__).parents[1] / "no_distributed"
NEW_INTERPRETER = (
    "-c",
    "import os, sys; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])",
)

ALONE = """
import os, pytest, torch, lasgd

assert not torch.distributed.is_available() and not hasattr(torch._C, "_distributed_c10d")
data = torch.utils.data.TensorDataset(torch.randn(64, 4))

def train(samples, **options):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(data, 4, sampler=lasgd.ElasticSampler(data))
    averaging = lasgd.attach(model, optimizer, samples=samples, batch_size=4, **options)
    steps = 0
    for [x] in averaging.batches(loader):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
    averaging.close()
    return steps

assert train(64, run="run") == 16
assert train(192, run="run") == 32  # it resumes

# The baseline learns in the next step that the budget is spent.
assert train(64, algorithm="sync_sgd", config=lasgd.AveragingConfig(ddp=True)) == 17
os.environ.update(RANK="0", WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="1")
with pytest.raises(lasgd.ConfigurationError, match="--elastic` instead of torchrun"):
    train(64)

from lasgd.commands.app import main

assert main(["doctor"]) in (0, 1)
"""


def without_distributed(*arguments: str, cwd: Path, **environment: str) -> Command:
    path = os.pathsep.join([str(SIMULATION), *filter(None, [os.environ.get("PYTHONPATH")])])
    return Command(*arguments, cwd=cwd, command=NEW_INTERPRETER, PYTHONPATH=path, **environment)


def test_a_rank_trains_and_resumes_alone_and_is_told_what_needs_torch_distributed(tmp_path):
    with running(without_distributed("-c", ALONE, cwd=tmp_path)) as script:
        assert script.wait() == 0, script.err
    assert "versions:" in script.out


def test_lasgd_train_runs_several_ranks(tmp_path):
    options = ["-m", "lasgd", "train", "--ranks", "2", "--samples", "2048", "--out", "run"]
    with running(without_distributed(*options, cwd=tmp_path)) as command:
        assert command.wait(200) == 0, command.err
    finished(tmp_path / "run")
