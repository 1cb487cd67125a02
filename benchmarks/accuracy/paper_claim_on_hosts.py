r"""Runs the comparison of paper_claim.py with ResNet-50 on real hosts, and writes the same report.

Start it on every host, with the same LASGD_SECRET (docs/how-to/multi-host.md) and one GPU each:

    torchrun --nnodes 8 --node-rank INDEX --master-addr FIRST_HOST \
        benchmarks/accuracy/paper_claim_on_hosts.py --data /data/imagenet --gbit 10 --folder paper

It has never run on ImageNet or on a GPU, only on Tiny ImageNet with two CPU processes.

Every method trains with `lasgd train --preset imagenet`, once on the hosts as they are and once
with a last rank that is slowed down to half its speed. Other options, such as --workers, are passed
on to it. Each learning rate is first doubled or halved on runs of --tuning-epochs, until both
neighbors are less accurate. With the defaults, that adds up to about 17 times the 90 epochs.

Rank 0 stores each run when it ends, so the same command continues an interrupted comparison.
The interrupted run starts again, because a resumed one would have no comparable duration.
All methods communicate over Gloo, without NCCL or encryption.
"""

import argparse
import datetime
import itertools
import json
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.lab.compare.plan import slugify
from lasgd.lab.compare.runner import wait_command
from lasgd.lab.recipe.settings import BASE_BATCH_SIZE, BASE_LR, IMAGENET
from lasgd.records.folder.run_info import read_json, read_run
from lasgd.system.tcp import reserve_port
from shared.coordinate_search import search_lr
from shared.paper_report import PaperResults, write_report
from shared.paper_setups import LENGTHS, METHODS, SLOWDOWN, Cluster, Setup, error_rate
from shared.reporting import Report, run_card

EVALUATION_TIMEOUT = datetime.timedelta(hours=2)
"""How long the other ranks wait while rank 0 evaluates a model."""


class Hosts:
    """Runs `lasgd train` on all of torchrun's ranks. They must all make the same calls."""

    def __init__(self, folder: Path, options: Sequence[str]):
        self._store, self.rank, self.ranks = next(
            dist.rendezvous("env://", timeout=EVALUATION_TIMEOUT)
        )
        self._messages = itertools.count()
        self._folder = folder
        self._options = options

    def wait_broadcast(self, compute: Callable[[], Any]) -> Any:
        """Returns on every rank what `compute` returns on rank 0, once all have called this."""
        key = f"paper_claim/{next(self._messages)}"
        self._store.set(f"{key}/{self.rank}", "")
        if self.rank == 0:
            self._store.wait([f"{key}/{rank}" for rank in range(self.ranks)])
            self._store.set(key, json.dumps(compute()))
        return json.loads(self._store.get(key))

    def wait_trained(self, setup: Setup, lr: float) -> dict[str, float]:
        """Returns the accuracy, which is 0 after divergence, and the duration of one run.

        Exits after any other failure, whereupon torchrun stops all ranks.
        """
        out = self._folder / slugify(f"{setup} lr {lr:g}")
        log = Path(f"{out}.rank-{self.rank}.log")
        error_file = log.with_suffix(".json")
        shutil.rmtree(out, ignore_errors=True)  # of an interrupted run
        error_file.unlink(missing_ok=True)
        # Each run hosts a store of its own, so that it cannot read the keys of an earlier one.
        os.environ.pop("TORCHELASTIC_USE_AGENT_STORE", None)
        os.environ["TORCHELASTIC_ERROR_FILE"] = str(error_file)
        with reserve_port() as port:
            os.environ["MASTER_PORT"] = str(self.wait_broadcast(lambda: port))
            code = wait_command(self._command(setup, lr, out), log)

        has_diverged = (
            error_file.exists() and read_json(error_file)["lasgd"]["kind"] == "DivergenceError"
        )
        if code and not has_diverged:
            last_lines = "\n".join(log.read_text(encoding="utf-8").splitlines()[-3:])
            sys.exit(f"rank {self.rank}: a run has failed. {log} ends with:\n{last_lines}")
        return self.wait_broadcast(partial(_read_result, out, lr))

    def _command(self, setup: Setup, lr: float, out: Path) -> list[str]:
        settings = {
            "preset": "imagenet",
            "algorithm": setup.method,
            "condition": f"straggler=last:{SLOWDOWN}x" if setup.cluster.has_straggler else "fast",
            "epochs": setup.epochs,
            "seed": setup.seed,
            "lr": lr,
            "evaluations": 0,
            "checkpoints": 0,
            "out": out,
        }
        options = [f"--{name}={value}" for name, value in settings.items()]
        return [sys.executable, "-P", "-m", "lasgd", "train", *options, *self._options]


def _read_result(out: Path, lr: float) -> dict[str, float]:
    record = read_run(out)
    top1 = 0.0 if record.final is None else 100 * record.final.top1
    return {"top1": top1, "seconds": record.wall_s, "lr": lr}


class Experiment:
    """Tunes and runs the methods, and keeps their results in results.json on rank 0."""

    def __init__(self, hosts: Hosts, arguments: argparse.Namespace, options: Sequence[str]):
        self._hosts = hosts
        self._arguments = arguments
        self._path = arguments.folder / "results.json"
        settings = {"options": list(options), "tuning_epochs": arguments.tuning_epochs}
        self._report = Report("paper_claim_on_hosts", run_card(settings, arguments.seeds))
        self.runs = hosts.wait_broadcast(self._read_runs)

    def _read_runs(self) -> dict[str, Any]:
        if not self._path.exists():
            return {}
        stored = read_json(self._path)
        if stored["card"]["settings"] != self._report.card["settings"]:
            sys.exit(f"the runs in {self._path} have other options. Name another --folder.")
        return stored["figures"]["runs"]

    def measure(self, setup: Setup) -> None:
        """Adds the run of `setup` with its best learning rate, unless it is stored."""
        self._run(str(setup), setup, self._best_lr(setup.method))

    def _best_lr(self, method: str) -> float:
        arguments = self._arguments
        ranks = self._hosts.ranks
        lr = BASE_LR * ranks * arguments.batch_size / BASE_BATCH_SIZE
        if method == "parameter_server":  # which adds the updates of its workers
            lr /= ranks
        if not arguments.tuning_epochs:
            return lr
        trial = Setup(method, Cluster(ranks, arguments.gbit), arguments.tuning_epochs)
        return search_lr(lambda lr: error_rate(self._run(f"{trial} | lr {lr:g}", trial, lr)), lr)

    def _run(self, name: str, setup: Setup, lr: float) -> dict[str, float]:
        if name not in self.runs:
            run = self._hosts.wait_trained(setup, lr)
            self.runs[name] = run
            if self._hosts.rank == 0:
                print(f"{name}: {run['top1']:.1f} % after {run['seconds']:,.0f} s", flush=True)
                self._report.figures["runs"] = self.runs
                self._report.store(self._path)
        return self.runs[name]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--data", required=True, help="a folder with train/ and val/")
    parser.add_argument("--folder", type=Path, required=True, help="for the runs and the report")
    parser.add_argument("--gbit", type=float, required=True, help="per rank; only a label")
    parser.add_argument("--epochs", type=float, default=IMAGENET["epochs"])
    parser.add_argument("--tuning-epochs", type=float, default=10, help="0 skips the tuning")
    parser.add_argument("--batch-size", type=int, default=IMAGENET["batch_size"], help="per rank")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--no-straggler", action="store_true", help="skip the runs with one")
    return parser


def main() -> int:
    parser = make_parser()
    arguments, options = parser.parse_known_args()
    if int(os.environ.get("WORLD_SIZE", "1")) < 2:
        parser.error("start it with torchrun and at least two ranks, as --help shows")
    options.append(f"--batch-size={arguments.batch_size}")
    arguments.folder.mkdir(parents=True, exist_ok=True)
    hosts = Hosts(arguments.folder, [*options, f"--data={arguments.data}"])
    experiment = Experiment(hosts, arguments, [*options, f"--data={Path(arguments.data).name}"])

    clusters = [Cluster(hosts.ranks, arguments.gbit)]
    if not arguments.no_straggler:
        clusters.append(Cluster(hosts.ranks, arguments.gbit, has_straggler=True))
    for seed, cluster in itertools.product(arguments.seeds, clusters):
        for length in LENGTHS:
            experiment.measure(Setup("sync_sgd", cluster, length * arguments.epochs, seed))
        for method in arguments.methods:
            experiment.measure(Setup(method, cluster, arguments.epochs, seed))
    if hosts.rank == 0:
        results = PaperResults(experiment.runs, arguments.epochs, arguments.seeds)
        print(f"report: {write_report(results, clusters, arguments.folder)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
