"""The generated paragraphs of docs/results/users.md, and of the guides."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from shared.markdown import name_seeds, paragraph, value_range
from shared.reporting import Result
from shared.same_command_results import comparisons


def _bar_values(result: Result, text: str) -> list[float]:
    """Returns the measured values of the bars whose description contains `text`."""
    return [bar["value"] for bar in result["bars"] if text in bar["what"]]


def same_command(results: Mapping[str, Result]) -> str:
    """Summarizes the speedups and the results of the public programs."""
    runs = list(comparisons(results["same_command"]["figures"]))

    def speedups(condition: str) -> str:
        return value_range(run.speedup for run in runs if run.condition == condition)

    def losses(condition: str) -> list[float]:
        return [run.worse_percent for run in runs if run.condition == condition]

    [unpadded] = [run for run in runs if not run.entry["sample_ms"]]
    runs.remove(unpadded)
    return paragraph(
        f"With tiny models and emulated step times ({name_seeds(unpadded.seeds)}), two equal",
        f"machines are **{speedups('1+1')} times as fast** as one, and four {speedups('1+1+1+1')}",
        f"times. A second machine at a third of the speed gives {speedups('1+1/3')} times. The one",
        f"program with real step times, distilgpt2, gains **{unpadded.speedup:.1f} times** from a",
        f"second CPU core. On two machines, the median result is {median(losses('1+1')):.1f} %",
        f"worse than on one and the worst {max(losses('1+1')):.1f} %. On four, the worst is",
        f"{max(losses('1+1+1+1')):.1f} %.",
    )


def faults(results: Mapping[str, Result]) -> str:
    """Summarizes the runs with failing helpers, and the simulated faults of elastic runs."""
    helpers = results["helper_faults"]
    [failures] = _bar_values(helpers, "main programs that fail")
    [loss_percent] = _bar_values(helpers, "validation loss")
    [time_ratio] = _bar_values(helpers, "time of the training")
    violations = results["random_faults"]["bars"][0]
    unchanged = paragraph(
        f"In {len(helpers['card']['seeds'])} runs of an unchanged program, both helpers got a",
        "random fault: they were killed, frozen, disconnected or edited, or sent NaN or malformed",
        f"messages. The main program failed in {failures or 'none'} of them. At worst, its loss",
        f"was {loss_percent:.1f} % higher than alone, and its training took",
        f"{100 * (time_ratio - 1):.1f} % longer.",
    )
    elastic = paragraph(
        "Elastic runs of `attach` get random kills, freezes, partitions, joins and full disks in",
        "virtual time, and [invariants](../../tests/support/faults/invariants.py) are checked",
        f"after every event. There were {violations['value'] or 'no'} {violations['what']}.",
    )
    return f"{unchanged}\n{elastic}"


def overhead(results: Mapping[str, Result]) -> str:
    """Summarizes how much longer a step takes."""
    [without_helper] = _bar_values(results["no_helper"], "slower")
    waiting = _bar_values(results["step_cost"], "waiting")
    computing = _bar_values(results["step_cost"], "computing")
    del waiting[len(computing) :]  # the remaining ones have parts of lasgd switched off
    return paragraph(
        f"Without a helper, `lasgd run` makes a step {without_helper:.1f} % longer. With `attach`",
        f"on two ranks, a step of 20 ms takes {value_range(waiting, 0)} % longer if the CPU only",
        "waits for it, as it does for a GPU. If training keeps every core busy, it takes",
        f"{value_range(computing, 0)} % longer. Larger batches lower that cost.",
    )


def shard_weighting(results: Mapping[str, Result]) -> str:
    """Summarizes the runs with different data on each rank."""
    result = results["shard_weighting"]
    gaps = _bar_values(result, "shard: the worse")
    percents = [100 * ratio for ratio in _bar_values(result, "shard: wall time")]
    return paragraph(
        "In a benchmark, each of two ranks has five classes of the digits, and one rank is four",
        f"times slower. With SGD and AdamW ({name_seeds(result['card']['seeds'])}), the accuracy",
        f"on the worse shard is {value_range(gaps)} points below that of DDP, in",
        f"{value_range(percents, 0)} % of its time.",
    )
