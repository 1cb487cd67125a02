r"""Trains with another library (a peer), using the data, model, schedule, conditions and run folder
of `lasgd train`.

    python benchmarks/peers/run.py torch_ddp --samples 4000 --ranks 2 --out runs/ddp
    python benchmarks/peers/run.py torchft_diloco --data cifar10.tar.xz --model cnn4 \
        --batch-size 16 --lr 0.05 --samples 60000 --condition slow --sync-every 10 \
        --out runs/diloco
    python benchmarks/peers/run.py hivemind_optimizer --help

Emulated links need network namespaces and therefore root, because a peer's traffic cannot be shaped
in user space.

Peers need a fixed number of steps, because all ranks must join every synchronization. With
`--seconds`, a short run first measures the throughput, which converts the time budget into a sample
budget.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parent
SUPPORT = FOLDER.parents[1] / "tests" / "support"
sys.path[:0] = [str(FOLDER.parent), str(SUPPORT)]

from pydantic import ValidationError  # noqa: E402

from lasgd.commands.unexpected_errors import report_unexpected_errors  # noqa: E402
from lasgd.commands.validation import check_data_and_model  # noqa: E402
from lasgd.common.errors import (  # noqa: E402
    ConfigurationError,
    LasgdError,
)
from lasgd.common.interrupts import raise_on_sigint  # noqa: E402
from lasgd.emulation import network_namespaces  # noqa: E402
from lasgd.recipe.launch import launch  # noqa: E402
from lasgd.recipe.settings import TrainSettings  # noqa: E402
from lasgd.storage.run_folder.lock import prepare_run_folder  # noqa: E402
from lasgd.storage.run_folder.records import read_run  # noqa: E402
from peers import registry  # noqa: E402

RANKS = 4
PROBE_FOLDER = "probe"
PROBE_STEPS = 40
PROBE_SYNCS = 3
SHARED = (
    *(
        "data",
        "image_size",
        "workers",
        "model",
        "norm",
        "ranks",
        "samples",
        "epochs",
        "seconds",
        "batch_size",
        "lr",
    ),
    *(
        "momentum",
        "weight_decay",
        "warmup",
        "seed",
        "condition",
        "evaluations",
        "timeout_s",
        "start_timeout_s",
    ),
)
"""The settings of `lasgd train` that also apply to peers."""


def parser_for(options: type) -> argparse.ArgumentParser:
    """Returns the argument parser for a peer with the given options dataclass."""
    parser = argparse.ArgumentParser(
        prog="benchmarks/peers/run.py",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "peer", choices=tuple(registry.PEERS), metavar="PEER", help=", ".join(registry.PEERS)
    )
    parser.add_argument("--out", type=Path, required=True, help="the run folder, new or empty")
    common_group = parser.add_argument_group("options of `lasgd train`")
    for name in SHARED:
        common_group.add_argument(
            f"--{name.replace('_', '-')}", default=argparse.SUPPRESS, dest=name
        )
    peer_group = parser.add_argument_group("options of the peer")
    for option in fields(options):
        kind = type(option.default)
        keywords = {"action": argparse.BooleanOptionalAction} if kind is bool else {"type": kind}
        peer_group.add_argument(
            f"--{option.name.replace('_', '-')}",
            default=option.default,
            dest=option.name,
            **keywords,
        )
    return parser


def check_condition(settings: TrainSettings, ranks: int) -> None:
    """Raises ConfigurationError if the condition cannot be emulated for a peer."""
    condition = settings.condition
    condition.check(ranks)
    if condition.link is not None and ranks > 1:
        reason = network_namespaces.namespaces_unavailable_reason(condition.links(ranks))
        if reason is not None:
            raise ConfigurationError(
                f"condition '{condition}': a peer's traffic is slowed down by network namespaces "
                f"only, not in user space: {reason}. Leave link= out, or run this where it works "
                "(Linux, as root)."
            )


def run(argv: Sequence[str]) -> int:
    """Validates the arguments, trains and returns the exit code. Raises LasgdError on failure."""
    name = next((word for word in argv if not word.startswith("-")), None)
    peer = registry.load(name) if name in registry.PEERS else None
    arguments = vars(parser_for(peer.Options if peer else registry.Peer).parse_args(argv))
    assert name is not None and peer is not None  # argparse has refused any other name
    values = {key: arguments[key] for key in SHARED if key in arguments}
    options = {option.name: arguments[option.name] for option in fields(peer.Options)}
    try:
        settings = TrainSettings.model_validate(
            {"ranks": RANKS, "checkpoints": 0, "device": "cpu"}
            | values
            | {"algorithm": f"peer:{name}"}
        )
    except ValidationError as error:
        first = error.errors()[0]
        flag = "-".join(str(part) for part in first["loc"]).replace("_", "-")
        raise ConfigurationError(f"--{flag}: {first['msg']}; got {first['input']!r}.") from error
    ranks = settings.ranks or RANKS
    check_condition(settings, ranks)
    check_data_and_model(settings)
    out = arguments["out"]
    with prepare_run_folder(out):
        print(
            f"training {settings.model} on {settings.data} with {settings.algorithm}: {ranks} "
            f"ranks, condition {settings.condition}; results go to {out}",
            flush=True,
        )
        return train(name, settings, out, ranks, options)


def train(
    name: str, settings: TrainSettings, out: Path, ranks: int, options: Mapping[str, Any]
) -> int:
    """Launches the ranks and returns the exit code.

    A time budget is first converted into samples.
    """
    paths = (str(FOLDER.parent), str(SUPPORT), os.environ.get("PYTHONPATH", ""))
    # where the ranks find `peers`
    os.environ["PYTHONPATH"] = os.pathsep.join(path for path in paths if path)
    command = (
        "-m",
        "lasgd.launcher.processes.rank_main",
        "peers.rank",
        name,
        json.dumps(options),
    )
    # an emulated network is removed in any case
    with report_unexpected_errors(out), raise_on_sigint():
        if (budget_s := settings.seconds) is not None:
            throughput = measure_throughput(
                settings, out / PROBE_FOLDER, ranks, command, options.get("sync_every", 1)
            )
            if throughput is None:
                return 1
            settings = with_sample_budget(settings, budget_s, throughput, ranks)
            print(
                f"{throughput:.0f} samples/s, so {settings.samples:,} samples take {budget_s:g} "
                "seconds",
                flush=True,
            )
        return launch(settings, out, command=command)


def measure_throughput(
    settings: TrainSettings, out: Path, ranks: int, command: Sequence[str], sync_every: int
) -> float | None:
    """Returns the total samples per second of a short temporary run, or None if it failed."""
    steps = max(PROBE_STEPS, PROBE_SYNCS * sync_every)
    short = settings.model_copy(
        update={"seconds": None, "samples": steps * ranks * settings.batch_size, "evaluations": 0}
    )
    out.mkdir(parents=True)
    try:
        if launch(short, out, command=command) != 0:
            return None
        record = read_run(out)
        return record.samples / record.wall_s
    finally:
        shutil.rmtree(out, ignore_errors=True)


def with_sample_budget(
    settings: TrainSettings, seconds: float, samples_per_s: float, ranks: int
) -> TrainSettings:
    """Returns the settings with the sample budget that fits into `seconds`, at least one step per
    rank.
    """
    min_samples = ranks * settings.batch_size
    return settings.model_copy(
        update={"seconds": None, "samples": max(min_samples, round(seconds * samples_per_s))}
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command and reports expected errors without a traceback."""
    try:
        return run(sys.argv[1:] if argv is None else argv)
    except LasgdError as error:
        print(f"run.py: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigurationError) else 1


if __name__ == "__main__":
    sys.exit(main())
