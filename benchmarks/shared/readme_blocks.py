"""The headline figures of the README, which are the only ones that stand on two pages."""

from collections.abc import Mapping
from statistics import fmean

from census.runs import ROWS, geometric_mean
from ddp.trainers import FAR_ROUND_TRIP_S, compare
from lasgd.errors import format_count
from shared.cost_blocks import bytes_per_parameter
from shared.ddp_blocks import TRAINER_LABELS, imagenet_values, measured
from shared.markdown import paragraph, value_range
from shared.reporting import Result


def headlines(results: Mapping[str, Result]) -> str:
    """Lists the headline figures, each with a link to its method."""
    topics = (_imagenet, _trainers, _latency, _more_machines, _memory)
    items = [describe(results) for describe in topics]
    return "".join(paragraph("-", *item).replace("\n", "\n  ").rstrip(" ") for item in items)


def _imagenet(results: Mapping[str, Result]) -> list[str]:
    """Describes the README's figure with that figure's own numbers."""
    runs = results["imagenet"]["figures"]["runs"]

    def end(method: str) -> str:
        seconds, top1 = runs[f"{method} | 1"]["curve"][-1]
        return f"{top1:.1f} % in {seconds / 60:.1f} min"

    own, reference = (fmean(imagenet_values(results, m, "top1")) for m in ("lasgd", "reference"))
    return [
        "**[A small ResNet](docs/results/users.md#a-resnet-on-a-slow-link) on two hosts, at",
        f"{runs['lasgd | 1']['mbit']:.0f} Mbit/s:** `lasgd` reaches {end('lasgd')}, one machine",
        f"{end('alone')}, and DDP {end('ddp')} (extrapolated). That is one seed. Over three,",
        f"`lasgd` has {own:.1f} % and DDP {reference:.1f} %.",
    ]


def _trainers(results: Mapping[str, Result]) -> list[str]:
    values = measured(results["ddp_trainers"])

    def spread(what: str) -> str:
        names = [f"{trainer}, D = 10: {what}" for trainer in TRAINER_LABELS]
        return value_range((values[name]["value"] for name in names), 2)

    return [
        "**[Unedited trainers](docs/results/users.md#ddp-programs) on two hosts, where an",
        "all-reduce takes ten steps:** without latency, timm, TRL, Lightning and diffusers run at",
        f"{spread('speed')} times the speed of DDP on an unlimited link. A step is worth",
        f"{spread('efficiency')} steps of DDP.",
    ]


def _latency(results: Mapping[str, Result]) -> list[str]:
    """Describes the same trainers on a link with latency, and compares TRL with one machine."""
    runs = results["ddp_trainers"]["figures"]["runs"]
    far_runs = [run for run in runs.values() if run["part"] == "far"]
    speeds = []
    for run in far_runs:
        _, (speed,) = compare([run], runs)
        speeds.append(speed)
    forecasts = results["ddp_forecast"]["figures"]["runs"]
    trl, padded = forecasts["trl"], forecasts["trl, padded"]
    return [
        "**Latency can halve that speed.** At a round trip of",
        f"{1000 * FAR_ROUND_TRIP_S:.0f} ms, it is {value_range(speeds, 2)} (one seed). TRL waits",
        f"for {trl['collectives']:.0f} collectives of its own per step, and is then [slower on two",
        "machines than on one](docs/results/users.md#the-forecast-of-the-self-test), at",
        f"{trl['measured']:.2f} times the throughput. With steps that are {padded['padding_s']:g}",
        f"s longer, two machines reach {padded['measured']:.2f} times that of one.",
    ]


def _more_machines(results: Mapping[str, Result]) -> list[str]:
    runs = results["census"]["figures"]["runs"]
    rows = {row.label: row for row in ROWS}
    two, eight = (rows[f"{ranks} ranks, D = 10"].efficiencies(runs) for ranks in (2, 8))
    seeds = format_count(rows["8 ranks, D = 10"].seeds(runs), "seed")
    values = measured(results["ddp_sharded"])
    fsdp, zero = (values[f"{name}, four hosts: efficiency"]["value"] for name in ("fsdp", "zero3"))
    return [
        "**More machines lose more.** Where an all-reduce takes ten steps, a step of",
        f"[{len(two)} simulated tasks](docs/results/census.md) is on average worth",
        f"{geometric_mean(two.values()):.2f} steps of DDP on two machines, and",
        f"{geometric_mean(eight.values()):.2f} on eight, where the worst task has",
        f"{min(eight.values()):.2f} ({seeds}). Slower links lose more still. A step of a",
        "[sharded program](docs/results/users.md#sharded-programs) on four hosts is worth",
        f"{fsdp:.2f} with FSDP2, and {zero:.2f} with ZeRO-3 on a slower link.",
    ]


def _memory(results: Mapping[str, Result]) -> list[str]:
    return [
        "**[Memory](docs/results/costs.md#memory):** averaging takes up to",
        f"{bytes_per_parameter(results):.1f} more bytes per trained float32 parameter.",
    ]
