"""Two hosts as Debian sets them up: the guide's command for them, and what is left when one is
lost.
"""

import shlex
import shutil
import signal
from pathlib import Path

import pytest

from lasgd.records.folder.run_info import read_run
from training_runs import finished, wait_checkpoint, wait_until
from two_hosts import TwoHosts, two_hosts
from warm_python import Python
from wide_model import WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.root]

GUIDE = Path(__file__).parents[2] / "docs" / "how-to" / "multi-host.md"
LONG = "--seconds 600 --condition step=100ms --checkpoint-every-s 1 --evaluations 0 --timeout-s 5"


def start(
    both: TwoHosts, out: Path, options: str = "", folder: str = "--out", **environment: str
) -> list[Python]:
    """Starts the guide's command on both hosts, with one rank on each."""
    # what is resumed keeps its settings
    extra = [*WIDE, "--workers", "0"] if folder == "--out" else WIDE
    [line] = [
        line for line in GUIDE.read_text().splitlines() if line.startswith("torchrun --nnodes 2")
    ]
    line = line.replace("--nproc-per-node 4", "--nproc-per-node 1").replace(
        "--out runs/two-hosts", f"{folder} {out}"
    )
    _, *arguments = shlex.split(line, comments=True)
    index = arguments.index("--node-rank") + 1
    started = []
    for number, host in enumerate(both.hosts):
        arguments[index] = str(number)
        command = ("-m", "torch.distributed.run", *arguments, *extra, *options.split())
        started.append(host.start(*command, LASGD_SECRET="only for these tests", **environment))
    return started


def output(both: TwoHosts) -> str:
    return "\n".join(host.said for host in both.hosts)


@pytest.mark.smoke
def test_the_guides_command_trains_on_two_hosts_whose_own_names_mean_loopback(tmp_path):
    out = tmp_path / "run"
    with two_hosts(tmp_path) as both:
        # On a busy machine, "auto" may measure a long round trip and choose ZeroMQ.
        codes = [
            end.wait(200) for end in start(both, out, "--samples 2000", LASGD_TRANSPORT="gloo")
        ]
        assert codes == [0, 0], output(both)
        assert finished(out).world_size == 2
        for host in both.hosts:
            assert f"Gloo, not encrypted, at {host.address}." in output(both)


def test_hosts_without_a_common_disk_resume_each_from_its_own(tmp_path):
    with two_hosts(tmp_path) as both:
        disks = [host.folder / "run" for host in both.hosts]
        _, second = start(
            both, Path("run"), "--samples 20000 --condition step=20ms --checkpoint-every-s 1"
        )
        for disk in disks:
            wait_until(
                lambda disk=disk: any(disk.glob("checkpoints/0*.safetensors")), "a checkpoint", 120
            )
        second.signal(signal.SIGINT)
        wait_until(
            lambda: not any(host.pids() for host in both.hosts), "all processes are gone", 120
        )
        codes = [end.wait(200) for end in start(both, Path("run"), folder="--resume")]
        assert codes == [0, 0], output(both)
        assert finished(disks[0]).resumed_from_samples
        assert not any((disk / "replicas").exists() for disk in disks), "they are no longer needed"
        shutil.rmtree(disks[0])
        model = (disks[1] / "model.safetensors").read_bytes()
        assert all(end.wait(200) for end in start(both, Path("run"), "--samples 1000"))
        assert "run is not empty" in output(both)
        assert (disks[1] / "model.safetensors").read_bytes() == model


OWN_LOOP = """
import torch, lasgd
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
averaging = lasgd.attach(model, optimizer, samples=400, batch_size=1)
for (x,) in averaging.batches([(torch.randn(4, 4),)]):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("averaged by ranks", *averaging.runtime.run_state.members)
"""


@pytest.mark.smoke
def test_own_loops_on_two_hosts_rendezvous_at_a_lighthouse_regardless_of_master_addr(tmp_path):
    with two_hosts(tmp_path) as both:
        first = both.hosts[0]
        environment = {
            "LASGD_SECRET": "only for these tests",
            "LASGD_LIGHTHOUSE": f"{first.address}:29600",
        }
        first.start(
            "-m", "lasgd", "lighthouse", "--bind", first.address, "--ranks", "2", **environment
        )
        # MASTER_ADDR is what torchrun tells ranks where each host has a torchrun of its own.
        loops = [
            host.start("-c", OWN_LOOP, MASTER_ADDR="localhost", **environment)
            for host in both.hosts
        ]
        assert [loop.wait(120) for loop in loops] == [0, 0], output(both)
        assert output(both).count("averaged by ranks 0 1") == 2, output(both)


@pytest.mark.parametrize("lost", ["torchrun", "link"])
def test_nothing_stays_behind_when_the_first_torchrun_is_killed_or_the_link_is_cut_for_good(
    tmp_path, lost
):
    out = tmp_path / "run"
    with two_hosts(tmp_path) as both:
        first, _ = start(both, out, LONG)
        wait_checkpoint(out)
        if lost == "torchrun":
            first.signal(signal.SIGKILL)
        else:
            both.cut()
        # Some twenty seconds on a quiet machine; the run would last for ten minutes.
        wait_until(
            lambda: not any(host.pids() for host in both.hosts), "all processes are gone", 120
        )
        message = "was killed; all ranks end" if lost == "torchrun" else "silent: rank 1"
        assert message in output(both).lower()  # a sentence may begin with it
    assert read_run(out).status == ("interrupted" if lost == "torchrun" else "failed")
