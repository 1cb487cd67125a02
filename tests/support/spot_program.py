"""A resumable program for `lasgd run --sync`, which checks every checkpoint that it loads.

It prints DAMAGED if one is incomplete, or mixes steps. Its ranks train with DDP, or with --light
only take the same steps, which starts much sooner.
"""

import argparse
import functools
import hashlib
import json
import os
import random
import shutil
import signal
import socket
import sys
import threading
import time
import types
from pathlib import Path

from lasgd.errors import PeerError
from lasgd.launcher.ddp.step_boundaries import StepBoundaries
from lasgd.launcher.processes.progress_file import ProgressFile, progress_path
from lasgd.network.backend.rank_environment import Launch
from lasgd.system.launcher_protocol import announce_process

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--style", choices=["folders", "in-place", "thread"], default="folders")
parser.add_argument("--light", action="store_true")
parser.add_argument("--saves-on-signal", action="store_true")
parser.add_argument("--interval", type=int, default=30)
parser.add_argument("--step-s", type=float, default=0.02)
parser.add_argument("--gap-s", type=float, default=0.1, help="between two pieces of a checkpoint")
parser.add_argument("--bytes", type=int, default=300_000, help="of each large file")
parser.add_argument("--fails-at", type=int, default=0)
options = parser.parse_args()
rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
OUT = Path("out")
CONTROL = Path(os.environ["SPOT_CONTROL"])
"""A folder that all machines see. The program finishes once it has a file `finish`."""
BLOCK_BYTES = 2**22


class LightRanks:
    """Stands in for a process group and an optimizer."""

    def __init__(self):
        launch = Launch.from_environment()
        address = CONTROL / f"{launch.run_id}-{launch.attempt}"
        if rank == 0:
            server = socket.create_server(("127.0.0.1", 0))
            address.with_suffix(".new").write_text(str(server.getsockname()[1]))
            address.with_suffix(".new").rename(address)
            self._peers = [server.accept()[0] for _ in range(world_size - 1)]
        else:
            while not address.exists():
                time.sleep(0.02)
            try:
                self._peers = [socket.create_connection(("127.0.0.1", int(address.read_text())))]
            except ConnectionError:
                raise PeerError("rank 0 has ended") from None
        announce_process()
        self._boundaries = StepBoundaries(ProgressFile(progress_path(launch.folder, rank)), 1)
        parameter = types.SimpleNamespace(numel=lambda: 50_000)
        self.param_groups = [{"params": [parameter]}]

    def share(self, value):
        """Returns the value of rank 0."""
        try:
            for peer in self._peers:
                peer.sendall(value.to_bytes(8))
            replies = [peer.recv(8, socket.MSG_WAITALL) for peer in self._peers]
        except ConnectionError:
            replies = [b""]
        if not all(replies):
            raise PeerError("another rank has ended")
        return int.from_bytes(replies[0]) if rank else value

    def step(self):
        time.sleep(options.step_s)
        self.share(0)
        self._boundaries.before_step(self)


class DdpRanks:
    def __init__(self):
        import torch

        self._torch = torch
        torch.distributed.init_process_group("gloo")
        layers = torch.nn.Linear(32, 256), torch.nn.ReLU(), torch.nn.Linear(256, 256)
        self._model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
        self._optimizer = torch.optim.AdamW(self._model.parameters())
        self._data = torch.Generator().manual_seed(rank)

    def share(self, value):
        tensor = self._torch.tensor(value)
        self._torch.distributed.broadcast(tensor, 0)
        return tensor.item()

    def step(self):
        inputs = self._torch.randn(32, 32, generator=self._data)
        loss = (self._model(inputs) - inputs.repeat(1, 8)).square().mean()
        time.sleep(options.step_s)
        self._optimizer.zero_grad()
        loss.backward()
        self._optimizer.step()


def write(path, step, size, gap_s=0.0):
    """Writes a header, content that no other file has, and its digest."""
    generator = random.Random(f"{path.name} {step}")
    header = json.dumps([step, world_size]).encode().ljust(64)
    digest = hashlib.sha256(header)
    with open(path, "wb") as file:
        file.write(header)
        file.flush()
        time.sleep(gap_s)
        block = generator.randbytes(min(size, BLOCK_BYTES))
        for offset in range(0, size, BLOCK_BYTES):
            file.write(block[: size - offset])
            digest.update(block[: size - offset])
        file.write(digest.digest())


def read(path):
    """Returns the step and the world size in a file."""
    remaining = path.stat().st_size - 64 - 32
    with open(path, "rb") as file:
        header = file.read(64)
        digest = hashlib.sha256(header)
        while remaining > 0:
            digest.update(block := file.read(min(remaining, BLOCK_BYTES)))
            remaining -= len(block)
        assert file.read() == digest.digest(), f"{path} is incomplete"
    return tuple(json.loads(header))


def save(step):
    folder = OUT / ("last" if options.style == "in-place" else f"checkpoint-{step:06}")
    folder.mkdir(parents=True, exist_ok=True)
    write(folder / f"random-{rank}", step, 100)
    if rank == 0:
        print("SAVING", step)
        for name in ("model", "optimizer"):
            time.sleep(options.gap_s)
            write(folder / name, step, options.bytes, options.gap_s)
        for old in sorted(OUT.glob("checkpoint-*"))[:-2]:
            shutil.rmtree(old)
        print("SAVED", step)


def load():
    folders = sorted([*OUT.glob("checkpoint-*"), *OUT.glob("last")])
    if not folders:
        return 0
    step, ranks = read(folders[-1] / "model")
    for name in ("optimizer", *(f"random-{each}" for each in range(ranks))):
        assert read(folders[-1] / name) == (step, ranks), f"{name} has another step"
    return step


def train(step):
    signals = []
    if options.saves_on_signal:
        signal.signal(signal.SIGTERM, lambda *_: signals.append(True))
    saver = None
    with open(OUT / f"log-{rank}.txt", "w", buffering=1) as log:
        while not signals:
            ranks.step()
            step += 1
            log.write(f"step {step}\n")
            (OUT / "status.json").write_text(json.dumps({"step": step}))
            if step % 10 == 0:
                print(f"STEP {step} at {time.perf_counter():.3f}")
            if step == options.fails_at:
                sys.exit(7)
            if step % options.interval and not signals:
                continue
            if saver:
                saver.join()
            saver = threading.Thread(target=functools.partial(save, step))
            if options.style == "thread":
                saver.start()
            else:
                saver, _ = None, saver.run()
            if not signals and ranks.share(int((CONTROL / "finish").exists())):
                print("FINISHED", step)
                break
    if saver:
        saver.join()


print(f"LAUNCHED at {time.perf_counter():.3f}")
ranks = LightRanks() if options.light else DdpRanks()
try:
    first_step = load()
    assert ranks.share(first_step) == first_step, "rank 0 has loaded another step"
except (AssertionError, OSError, ValueError) as error:
    sys.exit(f"DAMAGED: {error}")
print(f"LOADED {first_step} on {world_size} in process {os.getpid()}")
OUT.mkdir(exist_ok=True)
train(first_step)
