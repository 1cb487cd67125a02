"""The programs whose run folders are kept in tests/records/folder/stored.

Those folders stand for what users have on their disks, so they are never edited or written again.
When a format changes, add the folders of the new one:

    python tests/support/stored_runs.py tests/records/folder/stored/NAME
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import nn

import lasgd

MODEL = "stored_runs:tiny_model"
CLASSES = ("left", "right", "top")
TRAIN = ["train", "--data", "pictures", "--model", MODEL, "--ranks", "2", "--workers", "0"]
TRAIN += ["--batch-size", "4", "--samples", "480", "--evaluations", "2", "--mirror=false"]
TRAIN += ["--label-smoothing", "0.2"]
PREDICT = ["predict", "runs/finished", *(f"pictures/{name}/0.pgm" for name in CLASSES)]
PREDICT += ["--model", MODEL, "--json"]
ATTACH_STEPS = 16
ATTACH_STOP_STEP = 6


def tiny_model(num_classes: int) -> nn.Module:
    """Returns a linear classifier for the pictures of `write_pictures`."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, num_classes))


def write_pictures(root: Path) -> None:
    """Writes ten pictures per class, whose bytes depend on no library's version."""
    for name in CLASSES:
        (root / name).mkdir(parents=True)
        for number in range(10):
            pixels = []
            for index in range(64):
                row, column = divmod(index, 8)
                is_bright = {"left": column < 3, "right": column > 4, "top": row < 3}[name]
                pixels.append(180 * is_bright + index * (number + 3) % 61)
            (root / name / f"{number}.pgm").write_bytes(b"P5 8 8 255\n" + bytes(pixels))


def train_attached(run: Path, stop_step: int | None = None) -> dict:
    """Trains on one rank with `attach`. Returns the states from which it has started."""
    torch.manual_seed(0)
    dataset = torch.linspace(-1, 1, ATTACH_STEPS * 4 * 3).view(-1, 3)
    loader = torch.utils.data.DataLoader(dataset, 4, sampler=lasgd.ElasticSampler(dataset))
    model = nn.Linear(3, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [4, 8], 0.5)
    notes = {"steps": 0}
    with lasgd.attach(model, optimizer, samples=len(dataset), batch_size=4, run=run) as averaging:
        averaging.register_state(scheduler=scheduler, notes=notes)
        start = {
            "weight": model.weight.tolist(),
            "exp_avg": optimizer.state.get(model.weight, {}).get("exp_avg", torch.ones(0)).tolist(),
            "lr": scheduler.get_last_lr()[0],
            "steps": notes["steps"],
            "samples": averaging.stats().samples,
        }
        for batch in averaging.batches(loader):
            (model(batch) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            notes["steps"] += 1
            if notes["steps"] == stop_step:
                averaging.stop()
            if stop_step is not None:
                time.sleep(0.2)  # so that a round stops the run before its budget ends
    return start


def train_ddp() -> None:
    """Trains as one rank of a DDP program."""
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(40):
        model(torch.ones(4, 3)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.03)
    torch.distributed.destroy_process_group()


def store(target: Path) -> None:
    """Runs the programs with the lasgd that this process imports, and copies their folders."""
    search_path = [str(Path(__file__).parent), str(Path(lasgd.__file__).parents[1])]
    os.environ.update(PYTHONPATH=os.pathsep.join(search_path), LASGD_TRACKERS="")
    command = [sys.executable, "-m", "lasgd"]
    write_pictures(Path("pictures"))

    subprocess.run([*command, *TRAIN, "--out", "runs/finished"], check=True)
    evaluate = [*command, "evaluate", "runs/finished", "--model", MODEL, "--workers", "0", "--json"]
    Path("runs/evaluated.json").write_bytes(subprocess.check_output(evaluate))
    Path("runs/predicted.json").write_bytes(subprocess.check_output([*command, *PREDICT]))

    slowed = [*command, *TRAIN, "--condition", "step=25ms", "--out", "runs/stopped"]
    with subprocess.Popen(slowed) as process:
        while process.poll() is None and not any(Path("runs/stopped").glob("checkpoints/0*")):
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)

    train_attached(Path("runs/attach"), ATTACH_STOP_STEP)
    start = train_attached(shutil.copytree(Path("runs/attach"), Path("resumed")))
    Path("runs/attach-resumed.json").write_text(json.dumps(start) + "\n")

    ddp = [*command, "run", "--ranks", "2", __file__, "ddp"]
    subprocess.run(ddp, check=True, env=os.environ | {"LASGD_RUN": "runs/ddp"})

    # Logs may contain the paths of this machine, and no command reads them.
    shutil.copytree("runs", target, ignore=shutil.ignore_patterns("logs"))


if __name__ == "__main__":
    if sys.argv[1] == "ddp":
        train_ddp()
    else:
        destination = Path(sys.argv[1]).absolute()
        with tempfile.TemporaryDirectory() as scratch:
            os.chdir(scratch)
            store(destination)
