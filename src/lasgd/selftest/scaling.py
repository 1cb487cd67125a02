"""Forecasts what 2, 4 and 8 machines achieve beside one, from a model's size, a step and a link.

All speeds are relative to one machine, and assume that each machine keeps its batch per step. With
n machines, a step of c seconds and a ring all-reduce of T(bytes) seconds:

    DDP     n c / (c / 3 + max(T(model), 2 c / 3 + T(last bucket)) + the program's collectives)
    lasgd   e n c / (c + the cost of the rounds + the program's collectives)

e is the statistical efficiency that the census has measured for n and D = T(model) / c.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from lasgd.system.output import format_duration

MACHINES = (2, 4, 8)
CENSUS_DELAYS = (1, 10, 100)
CENSUS_EFFICIENCY = {2: (1.0, 1.0, 1.0), 8: (0.91, 0.90, 0.76)}
"""The mean of the census by machines and by D, but at most 1 (docs/results/census.md)."""
MAX_DELAY = 1000
"""The census is extrapolated no further than to this D."""
BUCKET_BYTES = 25 * 2**20
"""DDP's last bucket is ready only when the backward pass has ended."""
PAYLOAD_SHARE = 0.95
"""What the headers of TCP, IP and Ethernet leave of a link."""
GPU_ROUNDS_S = 0.002
MIN_GAIN = 1.25
"""A smaller gain is within the error of the forecast."""


class Prediction(NamedTuple):
    """The forecast for one number of machines."""

    machines: int
    ddp_speed: float
    speed: float
    """That of lasgd, in which a step counts by its `efficiency`."""
    step_s: float
    efficiency: float


@dataclass(frozen=True)
class Scenario:
    """A program on machines with equal links."""

    model_bytes: int
    compute_s: float
    """The time of a step on one machine."""
    link_bytes_per_s: float
    """The payload that a machine can send."""
    latency_s: float
    """The time of a packet in one direction."""
    collectives: float = 0.0
    """The program's own small collectives in each step."""
    rounds_s: float = GPU_ROUNDS_S
    """What averaging adds to a step."""

    def all_reduce_s(self, n_bytes: int, machines: int) -> float:
        """Returns the duration of a ring all-reduce, which has 2 (n - 1) hops."""
        hop_s = self.latency_s + n_bytes / machines / self.link_bytes_per_s
        return 2 * (machines - 1) * hop_s

    def predict(self, machines: int) -> Prediction:
        """Returns the forecast. Like the product, it stays exact where that is faster."""
        all_reduce_s = self.all_reduce_s(self.model_bytes, machines)
        last_bucket_s = self.all_reduce_s(min(self.model_bytes, BUCKET_BYTES), machines)
        backward_s = max(all_reduce_s, 2 * self.compute_s / 3 + last_bucket_s)
        # Under `lasgd run`, a small collective takes one hop, unless NAT needs the relay.
        collectives_s = self.collectives * self.latency_s
        ddp_s = self.compute_s / 3 + backward_s + collectives_s

        step_s = self.compute_s + self.rounds_s + collectives_s
        efficiency = read_efficiency(machines, all_reduce_s / self.compute_s)
        if step_s / efficiency > ddp_s:
            step_s, efficiency = ddp_s, 1.0
        work_s = machines * self.compute_s
        speed = efficiency * work_s / step_s
        return Prediction(machines, work_s / ddp_s, speed, step_s, efficiency)


def read_efficiency(machines: int, delay_steps: float) -> float:
    """Interpolates the census in the logarithms. Above its largest D, the worst slope goes on."""
    exponent = math.log10(delay_steps)
    exponents = np.log10(CENSUS_DELAYS)
    rows = CENSUS_EFFICIENCY.values()
    slope = min(values[-1] / values[-2] for values in rows)
    beyond = slope ** max(0.0, exponent - exponents[-1])
    by_machines = [np.interp(exponent, exponents, values) * beyond for values in rows]
    return float(np.interp(math.log2(machines), np.log2(list(CENSUS_EFFICIENCY)), by_machines))


def describe_scaling(scenario: Scenario) -> str:
    """Returns the table of the forecast, and its verdict."""
    once_s = scenario.all_reduce_s(scenario.model_bytes, 2)
    if once_s > MAX_DELAY * scenario.compute_s:
        return (
            f"Forecast: count on one machine only. The link takes {format_duration(once_s)} to "
            f"carry the model once, and averaging has not been measured where that is over "
            f"{MAX_DELAY:,} steps. Accumulate gradients, or train fewer parameters, as LoRA does."
        )
    predictions = list(map(scenario.predict, MACHINES))
    alone = Prediction(1, 1.0, 1.0, scenario.compute_s, 1.0)
    row = "{:>8}{:>14}{:>16}{:>15}{:>12}{:>8}".format
    titles = "machines", "speed of DDP", "speed of lasgd", "step of lasgd", "efficiency", "cost"
    table = [row(*titles)]
    for each in [alone, *predictions]:
        speeds = f"{each.ddp_speed:.2f}", f"{each.speed:.2f}"
        step = format_duration(each.step_s), f"{each.efficiency:.2f}"
        table.append(row(each.machines, *speeds, *step, f"{each.machines / each.speed:.2f}"))
    legend = (
        "Speed is the progress per second, and cost the machine hours for one training, both "
        "relative to one machine. The efficiency is what a step is worth beside one of DDP, in "
        "the mean of twenty small tasks. Yours may be a quarter lower."
    )
    if once_s > CENSUS_DELAYS[-1] * scenario.compute_s:
        legend += (
            " For a link as slow as this one, it is extrapolated. The training must last far "
            f"longer than the {format_duration(once_s)} in which the link carries the model once."
        )
    return "\n\n".join(["\n".join(table), legend, _describe_verdict(scenario, predictions)])


def _describe_verdict(scenario: Scenario, predictions: list[Prediction]) -> str:
    two, *_, most = predictions
    if most.speed < MIN_GAIN:
        verdict = f"One machine is as good: even {most.machines} would give {_times(most.speed)}."
    elif two.speed < MIN_GAIN:
        verdict = (
            f"One machine is as good as two, which would give {_times(two.speed)}. "
            f"{most.machines} machines would give {_times(most.speed)}."
        )
    else:
        verdict = (
            f"Two machines would train {two.speed:.1f} times as fast as one, and {most.machines} "
            f"machines {most.speed:.1f} times."
        )
    if most.speed < MIN_GAIN * most.ddp_speed:
        verdict += " Plain DDP would be about as fast."
    elif two.step_s > MIN_GAIN * scenario.compute_s:
        collectives_s = scenario.collectives * scenario.latency_s
        cause = "the program's collectives" if collectives_s > scenario.rounds_s else "the rounds"
        verdict += f" Steps are slowed by {cause}, so accumulate gradients for fewer steps."
    return f"Forecast: {verdict}"


def _times(speed: float) -> str:
    return f"{speed:.2f} times its speed"
