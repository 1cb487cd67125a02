"""Measures the time and the worth of a step on one GPU, which emulated hosts share. Needs root.

    python benchmarks/gpu/steps.py [--parts overhead peers efficiency] [--models gpt-124m ...]

It takes the machine's own PyTorch, timm and tokenizers, and downloads nothing. The most telling
runs come first, each is stored when it ends, and none begins that would exceed --minutes. A second
call adds the missing ones. With --quick, tiny models run on the simulated device.

overhead     A step beside the same step without communication. The second host has a batch of two,
             so its work hides few of the first host's stalls. The first also waits for the second's
             averaging, which has the same card. The ratio is thus an upper bound.
peers        A step beside those of DDP and its hooks. Both hosts have a full batch, so a step takes
             twice as long as on two cards, which favors the methods that wait for the link.
efficiency   The steps that DDP needs for the same validation loss, per step of lasgd. One process
             with the batches of all hosts stands for DDP.
"""

import dataclasses
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import UNLIMITED, link_for
from gpu import corpus, tables
from gpu.card import find_obstacle, mbit, run_on_card
from gpu.tables import DELAYS, HOSTS, LINKS, PEERS, PLACES, REFERENCE_SHARES
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import make_parser, run_card
from shared.stored_runs import StoredRuns, add_options

NAME = "gpu_steps"
PARTS = ("overhead", "peers", "efficiency")
CORPUS_BYTES = 100_000_000
LONGEST_RUN_S = 60.0

Record = dict[str, Any]
Measurement = tuple[str, Callable[[], Record]]


@dataclasses.dataclass(frozen=True)
class Model:
    """The arguments of programs/train.py for a model."""

    options: str
    batch: int
    untimed: int
    """The steps in which lasgd settles on a wire format."""
    timed: int


MODELS = {
    "gpt-124m": Model("--gpt 12 768 50304", batch=16, untimed=50, timed=50),
    "resnet-50": Model("--timm resnet50", batch=256, untimed=50, timed=50),
    "gpt-1.3b": Model("--gpt 24 2048 50304 --lr 2e-4", batch=8, untimed=35, timed=25),
}
LEARNER = Model(
    f"--gpt 6 384 {corpus.VOCABULARY} --length 256 --lr 1e-3 --validation-batch 64",
    batch=8,
    untimed=100,
    timed=700,
)
TINY = Model(
    f"--gpt 1 64 {corpus.VOCABULARY} --length 4 --precision fp32", batch=2, untimed=4, timed=4
)
TINY_IMAGES = dataclasses.replace(TINY, options="--timm test_resnet --side 32 --precision fp32")


class Runs:
    """Yields the name and the function of each run."""

    def __init__(self, folder: Path, is_quick: bool, seed: int, profiled_steps: int):
        self._folder = folder
        self._is_quick = is_quick
        self._seed = seed
        self._profiled_steps = profiled_steps

    @cached_property
    def _tokens(self) -> Path:
        path = self._folder / "tokens.npy"
        corpus.write_tokens(path, CORPUS_BYTES // (500 if self._is_quick else 1))
        return path

    def _shrunk(self, model: Model) -> Model:
        if not self._is_quick:
            return model
        return TINY_IMAGES if "--timm" in model.options else TINY

    def _train(
        self,
        method: str,
        model: Model,
        link: Link = UNLIMITED,
        hosts: int = 2,
        options: Sequence[object] = (),
        place: str = "",
    ) -> Record:
        """Returns the result of rank 0. The method "none" exchanges nothing.

        With a `place` for the averages, lasgd averages even where it would choose exact steps.
        """
        command = ["train.py", *model.options.split(), "--batch", model.batch, *options]
        command += ["--untimed", model.untimed, "--steps", model.untimed + model.timed]
        command += ["--seed", self._seed]
        if "--gpt" in model.options:
            command += ["--tokens", self._tokens]
        if method == "none":
            method = "unpatched"
            command += ["--wrap", "none"]
        variables = {"LASGD_DDP": "averaging", "LASGD_AVERAGES_ON": place} if place else {}
        results, logs = run_on_card(
            method, command, link, (hosts, 1), variables, is_simulated=self._is_quick
        )
        messages = [line for line in logs[0].splitlines() if line.startswith("lasgd: ")]
        has_one_model = len({result["checksum"] for result in results}) == 1
        return results[0] | {"has_one_model": has_one_model, "messages": messages}

    def overhead(self, name: str) -> Iterator[Measurement]:
        model = self._shrunk(MODELS[name])
        options = ["--light", "--profile", self._profiled_steps]
        yield tables.name_limit(name), partial(self._train, "none", model, options=options)
        for place in PLACES:
            for link, rate in LINKS.items():
                run = partial(self._train, "lasgd", model, mbit(rate), 2, options, place)
                yield tables.name_overhead(name, link, place), run

    def peers(self, name: str) -> Iterator[Measurement]:
        model = self._shrunk(MODELS[name])
        for link, rate in LINKS.items():
            for method, (untimed, timed) in {"lasgd": (model.untimed, 30), **PEERS}.items():
                own = dataclasses.replace(model, untimed=untimed, timed=min(timed, model.timed))
                run = partial(self._train, method, own, mbit(rate))
                yield tables.name_peer(name, link, method), run

    def efficiency(self, hosts: int, runs: dict[str, Record]) -> Iterator[Measurement]:
        model = self._shrunk(LEARNER)
        short = dataclasses.replace(model, untimed=5, timed=min(50, model.timed))
        yield tables.name_pace(hosts), partial(self._train, "none", short, hosts=hosts)

        def train_at(delay: int) -> Record:
            pace = runs[tables.name_pace(hosts)]
            link = link_for(delay, pace["step_s"], 4 * pace["parameters"], hosts)
            return self._train("lasgd", model, link, hosts)

        for delay in DELAYS:
            yield tables.name_learner(hosts, delay), partial(train_at, delay)
        for share in REFERENCE_SHARES:
            steps = round(share * (model.untimed + model.timed))
            joint = Model(model.options, hosts * model.batch, untimed=1, timed=steps - 1)
            yield tables.name_reference(hosts, share), partial(self._train, "none", joint, hosts=1)


def describe_gpu() -> str:
    import torch

    from lasgd.system import devices

    return devices.describe(torch.device("cuda", 0))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--hosts", nargs="+", type=int, default=HOSTS, help="for the efficiency")
    parser.add_argument("--minutes", type=float, default=8.0)
    parser.add_argument("--profile", type=int, default=0, help="steps whose kernels are stored")
    arguments = parser.parse_args()
    deadline_s = time.monotonic() + 60 * arguments.minutes - LONGEST_RUN_S
    if obstacle := find_obstacle(is_simulated=arguments.quick):
        sys.exit(obstacle)

    card = run_card({}, [arguments.seed])
    card["gpu"] = "the simulated device" if arguments.quick else describe_gpu()
    stored = StoredRuns(NAME, arguments, card, tables.bars)
    measured: dict[str, Record] = dict(stored.runs)
    has_failed = False
    with tempfile.TemporaryDirectory() as folder:
        runs = Runs(Path(folder), arguments.quick, arguments.seed, arguments.profile)
        # DDP would take most of a minute for one step of the largest model.
        order = [("overhead", "gpt-124m"), ("overhead", "resnet-50"), ("peers", "gpt-124m")]
        order += [("overhead", "gpt-1.3b"), ("peers", "resnet-50")]
        measurements = []
        for part, name in order:
            if part in arguments.parts and name in arguments.models:
                measurements += getattr(runs, part)(name)
        for hosts in arguments.hosts if "efficiency" in arguments.parts else ():
            measurements += runs.efficiency(hosts, measured)
        for name, run in measurements:
            if time.monotonic() > deadline_s:
                print("The time is up. Run the same command again for the remaining runs.")
                break
            try:
                stored.measure({name: run})
            except (RuntimeError, KeyError) as error:  # the other runs are still worth having
                has_failed = True
                print(f"    {name} has failed: {error}")
            measured |= stored.runs
    print(tables.describe(stored.runs))
    return max(stored.finish(), has_failed)


if __name__ == "__main__":
    sys.exit(main())
