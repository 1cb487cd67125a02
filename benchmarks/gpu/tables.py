"""The names of the runs of steps.py, and the bars and tables that follow from those that exist."""

import itertools
from collections.abc import Iterator

from shared.interpolation import Estimate, time_to_reach
from shared.markdown import table
from shared.reporting import Bar
from shared.stored_runs import Runs

TITLES = {"gpt-124m": "GPT, 124 M", "gpt-1.3b": "GPT, 1.3 B", "resnet-50": "ResNet-50"}
LINKS = {"10 Gbit/s": 10_000, "1 Gbit/s": 1000}
PLACES = {"device": 1.05, "host": 1.15}
"""Where the averages are, with the bar of a step's time."""
PEERS = {"ddp": (2, 2), "fp16": (2, 2), "powersgd:4": (4, 10)}
"""The methods of programs/timed.py, with their untimed and their timed steps."""
HOSTS = (2, 8)
DELAYS = (10, 100)
REFERENCE_SHARES = (0.5, 1.0, 1.5)
"""DDP's complete runs have these shares of lasgd's steps."""


def name_limit(model: str) -> str:
    return f"{model}, light, without communication"


def name_overhead(model: str, link: str, place: str) -> str:
    return f"{model}, light, {link}, averages on the {place}"


def name_peer(model: str, link: str, method: str) -> str:
    return f"{model}, {link}, {method}"


def name_pace(hosts: int) -> str:
    return f"{hosts} hosts without communication"


def name_learner(hosts: int, delay: int) -> str:
    return f"{hosts} hosts, D = {delay}"


def name_reference(hosts: int, share: float) -> str:
    return f"the batches of {hosts} hosts, {share:g} of the steps"


def read_overhead(runs: Runs, model: str, link: str, place: str) -> float | None:
    """Returns the time of a step beside that without communication."""
    own, limit = runs.get(name_overhead(model, link, place)), runs.get(name_limit(model))
    return own["step_s"] / limit["step_s"] if own and limit else None


def read_efficiency(runs: Runs, hosts: int, delay: int) -> Estimate | None:
    own = runs.get(name_learner(hosts, delay))
    references = [(share, runs.get(name_reference(hosts, share))) for share in REFERENCE_SHARES]
    if not own or not all(run for _, run in references):
        return None
    return time_to_reach(own["loss"], [(share, run["loss"]) for share, run in references])


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if "averaged_steps" in run:
            yield Bar(f"{name}: one model at the end", run["has_one_model"])
    for model, link in itertools.product(TITLES, LINKS):
        for place, at_most in PLACES.items():
            if ratio := read_overhead(runs, model, link, place):
                yield Bar(f"{name_overhead(model, link, place)}: step", ratio, at_most=at_most)
        own, *others = (runs.get(name_peer(model, link, each)) for each in ("lasgd", *PEERS))
        if own and all(others):
            ratio = own["step_s"] / min(each["step_s"] for each in others)
            yield Bar(f"{model}, {link}: step beside the fastest peer's", ratio, at_most=1.0)


def _milliseconds(runs: Runs, name: str) -> str:
    return f"{1000 * runs[name]['step_s']:,.0f} ms" if name in runs else "not run"


def overhead_table(runs: Runs) -> str:
    rows = [["model", "link", "without communication", "averages on the GPU", "on the host"]]
    for model, link in itertools.product(TITLES, LINKS):
        if name_limit(model) not in runs:
            continue
        cells = []
        for place in PLACES:
            if ratio := read_overhead(runs, model, link, place):
                bits = runs[name_overhead(model, link, place)]["wire_bits"]
                cells.append(f"{ratio:.2f} ({bits:.2g} bits)")
            else:
                cells.append("not run")
        rows.append([TITLES[model], link, _milliseconds(runs, name_limit(model)), *cells])
    return table(rows)


def peers_table(runs: Runs) -> str:
    rows = [["model", "link", "`lasgd`", "DDP", "fp16 hook", "PowerSGD, rank 4"]]
    for model, link in itertools.product(TITLES, LINKS):
        names = [name_peer(model, link, method) for method in ("lasgd", *PEERS)]
        if any(name in runs for name in names):
            rows.append([TITLES[model], link, *(_milliseconds(runs, name) for name in names)])
    return table(rows)


def efficiency_table(runs: Runs) -> str:
    rows = [["hosts", "D", "loss of `lasgd`", "loss of DDP", "efficiency"]]
    for hosts, delay in itertools.product(HOSTS, DELAYS):
        if efficiency := read_efficiency(runs, hosts, delay):
            names = name_learner(hosts, delay), name_reference(hosts, 1.0)
            losses = (f"{runs[name]['loss']:.3f}" for name in names)
            rows.append([str(hosts), str(delay), *losses, str(efficiency)])
    return table(rows)


def describe(runs: Runs) -> str:
    return "\n".join(each(runs) for each in (overhead_table, peers_table, efficiency_table))
