"""Which samples does one epoch of an own loop see, with unequal ranks, kills and resumes?

Every rank is a real process with its own run folder and runs the same script:
`lasgd.attach(run=...)` with an ElasticSampler. A step sleeps for 10 ms, or 40 ms on a straggler.
Each rank logs the samples of every step. After all ranks were killed, only the steps up to the
checkpoint count, because the model has lost the later ones.
"""

import json
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from rank_processes import RankProcesses, fork_server, launch
from shared.reporting import Bar, Report, make_parser, result_path, run_card

SAMPLES = 3200
STEP_S = 0.01


@dataclass(frozen=True)
class Machine:
    name: str
    batch_size: int = 8
    slowdown: float = 1.0
    workers: int = 0
    round_s: float = 0.0  # added to every all-reduce


def train(folder: Path, machine: Machine, samples: int, seed: int) -> None:
    """The script of every rank. It writes one line per step, and a last one with its timings."""
    import torch

    import lasgd
    from lasgd.network.transport.gloo import GlooTransport

    class SlowTransport(GlooTransport):
        def _wait_collectives(self, *arguments: Any) -> list[float]:
            time.sleep(machine.round_s)
            return super()._wait_collectives(*arguments)

    data, model, last_step_s = torch.arange(samples), torch.nn.Linear(8, 8), None
    optimizer = torch.optim.AdamW(model.parameters())
    sampler = lasgd.ElasticSampler(data, seed=seed)
    loader = torch.utils.data.DataLoader(
        data, machine.batch_size, sampler=sampler, num_workers=machine.workers
    )
    options = {
        "run": folder / machine.name,
        "config": lasgd.AveragingConfig(transport=SlowTransport, wire="fp32"),
    }
    with (
        lasgd.attach(
            model, optimizer, samples=samples, batch_size=machine.batch_size, **options
        ) as averaging,
        open(folder / f"{machine.name}.log", "a", buffering=1) as log,
    ):
        _, position = averaging.runtime.loop.position()
        resumed = position["data"]["trained"] if position["data"] else []
        print(json.dumps({"resumed": resumed, "has_joined": averaging.has_joined}), file=log)
        for numbers in averaging.batches(loader):
            time.sleep(STEP_S * machine.slowdown)
            model(torch.randn(8, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            last_step_s = time.monotonic()
            print(json.dumps(numbers.tolist()), file=log)
        end_s = averaging.runtime.end_agreed_s
        timings = {
            "waited_s": averaging.runtime.counters.waited_s,
            "run_s": end_s - averaging.runtime.counters.started_s,
        }
        print(json.dumps(timings | {"idle_at_end_s": end_s - (last_step_s or end_s)}), file=log)


@dataclass
class Trial:
    """Starts ranks in one folder and reads their logs."""

    context: Any
    folder: Path
    samples: int
    seed: int

    def start(self, ranks: RankProcesses, machines: Sequence[Machine]) -> list[Any]:
        return [
            ranks.start(train, self.folder, machine, self.samples, self.seed)
            for machine in machines
        ]

    def run(self, machines: Sequence[Machine], is_elastic: bool = False) -> None:
        with launch(self.context, len(machines), is_elastic) as ranks:
            self.start(ranks, machines)
            ranks.wait_finished()

    def lines(self, name: str = "*") -> list[Any]:
        texts = (path.read_text() for path in sorted(self.folder.glob(f"{name}.log")))
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def seen(self) -> Counter[int]:
        return Counter(number for line in self.lines() if isinstance(line, list) for number in line)

    def wait_fraction(self, ranks: RankProcesses, fraction: float) -> None:
        ranks.wait_until(lambda: time.sleep(0.05) or self.seen().total() >= fraction * self.samples)

    def figures(self, before: Counter[int] | None = None) -> dict[str, Any]:
        """Returns the coverage of the logged steps.

        Of those `before` a restart, the ones in the checkpoint count.
        """
        import torch

        seen = self.seen()
        if before is not None:
            order = torch.randperm(
                self.samples, generator=torch.Generator().manual_seed(self.seed)
            ).tolist()
            ranges = next(line["resumed"] for line in self.lines() if isinstance(line, dict))
            seen += Counter(
                {number: before[number] for begin, end in ranges for number in order[begin:end]}
            )
        timings = [line for line in self.lines() if isinstance(line, dict) and "run_s" in line]
        return {
            "distinct": len(seen) / self.samples,
            "repeats": (seen.total() - len(seen)) / self.samples,
            "waited": max(each["waited_s"] / each["run_s"] for each in timings),
            "idle_at_end_s": max(each["idle_at_end_s"] for each in timings),
            "run_s": max(each["run_s"] for each in timings),
        }


def unequal(*machines: Machine) -> Callable[[Trial], dict[str, Any]]:
    def scenario(trial: Trial) -> dict[str, Any]:
        trial.run(machines)
        return trial.figures()

    return scenario


def kill_all(after: str, is_elastic: bool = False) -> Callable[[Trial], dict[str, Any]]:
    """Kills machines a and b, removes the disk of a, and resumes on the machines in `after`."""

    def scenario(trial: Trial) -> dict[str, Any]:
        with launch(trial.context, 2, is_elastic) as ranks:
            trial.start(ranks, [Machine("a"), Machine("b", slowdown=4)])
            trial.wait_fraction(ranks, 0.45)
            ranks.wait_until(lambda: any(trial.folder.glob("b/checkpoints/0*.safetensors")))
        before = trial.seen()
        shutil.rmtree(trial.folder / "a")
        for path in trial.folder.glob("*.log"):
            path.unlink()
        trial.run(
            [Machine(name, batch_size=4 + 2 * index) for index, name in enumerate(after)],
            is_elastic,
        )
        return trial.figures(before) | {"resumed": 1 - trial.seen().total() / trial.samples}

    return scenario


def kill_one(trial: Trial) -> dict[str, Any]:
    """Kills one of three elastic ranks and starts it again."""
    trial.samples *= 4  # the others train on while they notice the loss
    machines = [Machine("a"), Machine("b", 4), Machine("c", slowdown=4)]
    with launch(trial.context, 3, is_elastic=True) as ranks:
        victim = trial.start(ranks, machines)[0]
        trial.wait_fraction(ranks, 0.3)
        victim.kill()
        victim.join()
        steps = [line for line in trial.lines("a") if isinstance(line, list)]
        trial.wait_fraction(ranks, 0.4)
        trial.start(ranks, machines[:1])
        ranks.wait_finished()
    repeated = {number for number, times in trial.seen().items() if times > 1}
    last_steps = {number for step in steps[-10:] for number in step}
    has_joined = any(isinstance(line, dict) and line.get("has_joined") for line in trial.lines("a"))
    return trial.figures() | {"other_repeats": len(repeated - last_steps), "has_joined": has_joined}


SCENARIOS: dict[str, Callable[[Trial], dict[str, Any]]] = {
    "4x straggler": unequal(Machine("a"), Machine("b", slowdown=4)),
    "batch sizes 16, 8 and 4, with workers": unequal(
        *(Machine(str(size), size, workers=1) for size in (16, 8, 4))
    ),
    "4x straggler, rounds of 10 steps": unequal(
        Machine("a", round_s=0.1), Machine("b", slowdown=4, round_s=0.1)
    ),
    "2 ranks killed, 3 resume": kill_all("abc"),
    "2 ranks killed, 1 resumes": kill_all("b"),
    "2 elastic ranks killed, 3 resume": kill_all("abc", is_elastic=True),
    "1 of 3 elastic ranks killed and restarted": kill_one,
}


def measure(scenario: str, seed: int, context: Any, samples: int = SAMPLES) -> dict[str, Any]:
    """Runs one scenario and returns its figures."""
    with tempfile.TemporaryDirectory(prefix="lasgd-coverage-") as folder:
        return SCENARIOS[scenario](Trial(context, Path(folder), samples, seed))


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    arguments = make_parser("data_coverage", __doc__).parse_args(argv)
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else 3))
    context = fork_server()
    settings = {"quick": arguments.quick, "samples": SAMPLES, "step_s": STEP_S}
    report = Report("data_coverage", run_card(settings, seeds))
    for scenario in SCENARIOS:
        runs = report.figures[scenario] = [measure(scenario, seed, context) for seed in seeds]
        print(f"    {scenario}: {runs}", flush=True)
        report.add(
            Bar(
                f"{scenario}: distinct samples",
                100 * min(r["distinct"] for r in runs),
                99,
                unit="%",
            )
        )
        for name, what, at_most in (
            ("repeats", "repeated samples", 2),
            ("waited", "time waited", 1),
        ):
            report.add(
                Bar(
                    f"{scenario}: {what}",
                    100 * max(r[name] for r in runs),
                    at_most=at_most,
                    unit="%",
                )
            )
        if "other_repeats" in runs[0]:
            others = max(run["other_repeats"] for run in runs)
            report.add(
                Bar(
                    f"{scenario}: repeats outside the killed rank's last 10 steps",
                    others,
                    at_most=0,
                )
            )
    idle_s = max(run["idle_at_end_s"] for runs in report.figures.values() for run in runs)
    report.notes.append(
        f"Each figure is the worst of {len(seeds)} runs. The time waited excludes the end of the "
        "run, where a rank is idle between its last step and the round that ends the run, for at "
        f"most {idle_s:.2f} s here."
    )
    return report.finish(result_path("data_coverage", arguments))


if __name__ == "__main__":
    sys.exit(main())
