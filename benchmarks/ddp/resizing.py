"""Measures one epoch of Trainer on 2, 1 and then 4 hosts, with a placeholder. Needs root.

One host is lost with its disk after a third of the epoch, and three join after half of it. The
samples, the learning rates and the loss are compared with an uninterrupted run on one host, which
computes what DDP would. The links have D = 10 on four hosts, and passes are padded.
"""

import functools
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census.runs import efficiency
from ddp.hosts import PROGRAMS, UNLIMITED, link_for
from ddp.spot import LLAMA_BYTES, hosted
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options
from spot_jobs import Job

NAME = "ddp_resizing"
HOSTS = 4
STEPS = 600
QUICK_STEPS = 240
BATCH_SIZE = 6
PADDING_S = 0.03

Pass = tuple[int, float, list[int]]
"""The step, the learning rate and the samples of one forward pass."""


def command(steps: int, seed: int, padding_s: float) -> list[str]:
    return [
        str(PROGRAMS / "epoch_llama.py"),
        f"--samples={steps * BATCH_SIZE * HOSTS}",
        f"--batch-size={BATCH_SIZE}",
        f"--accumulation={{{HOSTS}/ranks}}",
        f"--seed={seed}",
        f"--padding={padding_s}",
    ]


def read_passes(job: Job) -> list[Pass]:
    """Returns the passes that the final model contains: a restart discards the later ones."""
    starts = [(int(step), int(ranks)) for step, ranks in job.find(r"LOADED (\d+) on (\d)")]
    passes: dict[tuple[int, int], list[Pass]] = {}  # by host and start
    for host in range(HOSTS):
        _, *parts = re.split(r"LOADED (\d+ on \d)", job.output(host))
        for start, output in zip(parts[::2], parts[1::2], strict=True):
            step, ranks = map(int, start.split(" on "))
            # Of two starts that are alike, the second has discarded all of the first.
            index = len(starts) - 1 - starts[::-1].index((step, ranks))
            end = min((later for later, _ in starts[index + 1 :]), default=sys.maxsize)
            own = [json.loads(line) for line in re.findall(r"PASS (\[.*\]\])", output)]
            passes[host, index] = [tuple(each) for each in own if each[0] < end]
    return [each for own in passes.values() for each in own]


def read_loss(job: Job, hosts: int) -> float:
    assert [job.wait_exit(host) for host in range(hosts)] == [0] * hosts, job.describe()
    return float(job.find(r"RESULT ([\d.]+)")[-1])


def train_alone(steps: int, seed: int) -> tuple[float, list[Pass]]:
    with hosted(1, UNLIMITED, "", command(steps, seed, 0.0)) as job:
        job.start(0)
        return read_loss(job, 1), read_passes(job)


def samples_by_step(passes: list[Pass]) -> set[tuple[int, int]]:
    return {(step, sample) for step, _, samples in passes for sample in samples}


def measure(steps: int, seed: int) -> dict:
    link = link_for(10, PADDING_S, LLAMA_BYTES, ranks=HOSTS)
    with hosted(HOSTS, link, f"--machines=1:{HOSTS}", command(steps, seed, PADDING_S)) as job:
        job.start(0, 1)
        job.wait_until(lambda: job.find(rf"PASS \[{steps // 3},"))
        job.lose(1)
        job.wait_until(lambda: job.find(rf"PASS \[{steps // 2},"))
        job.start(1, 2, 3)
        loss = read_loss(job, HOSTS)
        passes = read_passes(job)
        starts = job.find(r"LOADED (\d+) on (\d)")
        averaging_starts = len(job.find("averaging in"))
    whole, reference = train_alone(steps, seed)
    half, _ = train_alone(steps // 2, seed)
    counts = Counter(sample for _, _, samples in passes for sample in samples)
    return {
        "loss": loss,
        "whole": whole,
        "half": half,
        "starts": starts,
        "averaging_starts": averaging_starts,
        "samples": steps * BATCH_SIZE * HOSTS,
        "seen_once": sum(count == 1 for count in counts.values()),
        "has_same_batches": samples_by_step(passes) == samples_by_step(reference),
        "has_same_schedule": {each[:2] for each in passes} == {each[:2] for each in reference},
    }


def bars(runs: Runs) -> Iterator[Bar]:
    own = list(runs.values())
    if not own:
        return
    sizes = [list(dict.fromkeys(ranks for _, ranks in run["starts"])) for run in own]
    yield Bar("2, 1 and then 4 hosts", all(each == ["2", "1", "4"] for each in sizes))
    yield Bar(
        "samples not seen once", sum(run["samples"] - run["seen_once"] for run in own), None, 0
    )
    yield Bar("the batches of an uninterrupted run", all(run["has_same_batches"] for run in own))
    yield Bar("the schedule of an uninterrupted run", all(run["has_same_schedule"] for run in own))
    losses = ([run[key] for run in own] for key in ("loss", "whole", "half"))
    yield Bar("efficiency", efficiency(*losses), at_least=0.95)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    arguments = parser.parse_args()
    steps = QUICK_STEPS if arguments.quick else STEPS
    seed = arguments.seed
    card = run_card({"padding_s": PADDING_S, "steps": steps}, [seed])
    stored = StoredRuns(NAME, arguments, card, bars)
    stored.measure({f"seed {seed}": functools.partial(measure, steps, seed)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
