"""DDP programs whose ways of saving have once cost --sync a file, or given half a checkpoint.

The first argument names one. Each prints START with what it has found.
"""

import os
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

OUT = Path("out")
SLOW_COPY = 'exec >"$0"; printf half; [ "$1" = ends ] || sleep 600; printf rest'

dist.init_process_group("gloo")
rank = dist.get_rank()
network = torch.nn.Linear(8, 8)
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(network.parameters())
first = max((int(each.name[5:]) for each in OUT.glob("ckpt-*")), default=0)
print(f"START {first} {sorted(each.name for each in OUT.glob(f'ckpt-{first}/*'))};")


def train(last=10**6):
    for step in range(first + 1, last + 1):
        time.sleep(0.03)
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        print(f"STEP {step};")
        yield step


def save(path):
    path.parent.mkdir(exist_ok=True)
    torch.save(network.state_dict(), path)


def checkpoints():
    for step in train():
        if step % 25 == 0 and rank == 0:
            save(OUT / f"ckpt-{step}" / "model")


def empty_folder():
    samples = OUT / "samples"
    samples.mkdir()
    for step in train(last=90):
        if step % 25 == 0 and rank == 0:
            save(samples / str(step))
    if not any(samples.iterdir()):
        samples.rmdir()


def first_save_cut():
    for step in train():
        if step == 25 and rank == 0:
            save(OUT / "ckpt-25" / "model")
            print("PAUSED")
            time.sleep(600)


def growing_log():
    if rank == 0:
        (OUT / "log").write_bytes(os.urandom(10**7))
    for step in train():
        if rank == 0:
            with open(OUT / "log", "a") as log:
                print(step, file=log)
            if step % 25 == 0:
                save(OUT / "last")


def last_files():
    for step in train(last=60):
        if step == 25:
            save(OUT / f"best-{rank}")


def subprocess_saves():
    for step in train():
        if step in (10, 70) and rank == 0:
            mode = "ends" if step == 10 else "hangs"
            subprocess.Popen(["sh", "-c", SLOW_COPY, OUT / f"ckpt-{step}", mode])


def thread_polls():
    jobs = []

    def poll():
        while True:
            time.sleep(0.05)
            for step in [jobs.pop()] if jobs else ():
                save(OUT / f"ckpt-{step}" / "model")
                time.sleep(0.3 if step == 10 else 600)
                save(OUT / f"ckpt-{step}" / "optimizer")

    threading.Thread(target=poll, daemon=True).start()
    for step in train():
        if step in (10, 70) and rank == 0:
            jobs.append(step)


def renamed_folder():
    for step in train():
        if step % 25 == 0:
            save(OUT / "tmp" / f"shard-{rank}")
            dist.barrier()
            if rank == 0:
                (OUT / "tmp").rename(OUT / f"ckpt-{step}")


def database():
    connection = sqlite3.connect(OUT / "metrics.db", isolation_level=None)
    print("DATABASE", *connection.execute("pragma integrity_check").fetchone())
    connection.execute("create table if not exists metrics (step, note)")
    connection.execute("insert into metrics values (0, zeroblob(1100000))")
    for step in train():
        connection.execute("insert into metrics values (?, 'loss')", (step,))
        if step % 50 == 0:
            save(OUT / f"ckpt-{step}" / "model")


def trainer():
    """The validation loss is lowest at the first checkpoint."""
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Line(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(4))

        def forward(self, x, labels):
            return {"loss": (x @ self.weight - labels).square().mean()}

    def data(label):
        return 64 * [{"x": torch.ones(4), "labels": torch.tensor(label)}]

    resumed = get_last_checkpoint(str(OUT))
    arguments = TrainingArguments(
        str(OUT),
        max_steps=60,
        learning_rate=0.03,
        lr_scheduler_type="constant",
        save_steps=15,
        eval_steps=15,
        eval_strategy="steps",
        load_best_model_at_end="best" in sys.argv,
        save_on_each_node="each" in sys.argv,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        ddp_backend="gloo",
    )
    training = Trainer(Line(), arguments, train_dataset=data(10.0), eval_dataset=data(1.8))
    training.train(resume_from_checkpoint=resumed)
    print(f"FINAL {training.evaluate()['eval_loss']:.2f};")


globals()[sys.argv[1]]()
