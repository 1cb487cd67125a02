"""The generated blocks of docs/results/costs.md."""

from collections.abc import Mapping, Sequence
from statistics import median

from shared.markdown import table, value_range
from shared.reporting import Result


def _runs(result: Result, prefix: str) -> dict[str, Mapping]:
    """Returns the runs whose names begin with `prefix`, by the rest of their names."""
    runs = result["figures"]["runs"]
    return {name.removeprefix(prefix): run for name, run in runs.items() if name.startswith(prefix)}


def _median_and_range(values: Sequence[float], digits: int) -> str:
    return f"{median(values):.{digits}f} ({value_range(values, digits)})"


def bytes_per_parameter(results: Mapping[str, Result]) -> float:
    """Returns the most memory that the averages have taken, on the GPU and the host together."""
    runs = _runs(results["ddp_devices"], "memory, ").values()
    return max(run["device_bytes_per_parameter"] + run["host_bytes_per_parameter"] for run in runs)


def memory(results: Mapping[str, Result]) -> str:
    """Tabulates the memory of the averages, on a GPU with room for them and on a full one."""
    rows = [["the GPU's memory", "the averages are on", "GPU, bytes", "host, bytes"]]
    for name, run in _runs(results["ddp_devices"], "memory, ").items():
        place = "the host" if run["is_on_host"] else "the GPU"
        sizes = [f"{run[f'{each}_bytes_per_parameter']:.1f}" for each in ("device", "host")]
        rows.append([name.replace("%", " %"), place, *sizes])
    return table(rows)


def copies(results: Mapping[str, Result]) -> str:
    """Tabulates what the training thread copies to the host."""
    rows = [["case", "bytes copied per byte of the fragments sent"]]
    for name, run in _runs(results["ddp_devices"], "copies of ").items():
        rows.append([name, f"{run['fragments_share'] + run['checks_share']:.2f}"])
    return table(rows)


def cycle_cost(results: Mapping[str, Result]) -> str:
    """Tabulates the CPU time of a cycle in each wire format."""
    rows = [["wire format", "CPU time of a cycle, ns per parameter"]]
    for wire, record in results["cycle_cost"]["figures"].items():
        times_ns = [now for _, now in record["ns_per_parameter_before_and_now"]]
        rows.append([f"`{wire}`", _median_and_range(times_ns, 1)])
    return table(rows)


def sharded_cost(results: Mapping[str, Result]) -> str:
    """Tabulates what averaging adds to one rank of an FSDP2 program."""
    rows = [["ranks per host", "memory of a rank, MB", "CPU time of a rank per cycle, ms"]]
    for name, run in _runs(results["ddp_sharded"], "cost, ").items():
        costs = f"{run['extra_bytes'] / 1e6:.0f}", f"{run['cycle_cpu_s'] * 1e3:.0f}"
        rows.append([name.removesuffix(" ranks"), *costs])
    return table(rows)


def backend_rate(results: Mapping[str, Result]) -> str:
    """Tabulates the rate of an all-reduce on the backend of `lasgd run`."""
    rows = [["all-reduce of", "rate, GB/s", "share of Gloo's rate"]]
    for name, record in results["backend_rate"]["figures"].items():
        pairs = zip(record["gloo_s"], record["lasgd_s"], strict=True)
        shares = [gloo_s / own_s for gloo_s, own_s in pairs]
        rows.append([name, f"{record['gigabytes_per_s']:.2f}", _median_and_range(shares, 2)])
    return table(rows)


def launcher_start(results: Mapping[str, Result]) -> str:
    """Tabulates the time from the command to the first step."""
    runs = _runs(results["ddp_launcher"], "start: ").values()
    rows = [["launcher", "time to the first step, s"]]
    for label, key in (("torchrun", "torchrun_s"), ("`lasgd run`", "lasgd_run_s")):
        rows.append([label, _median_and_range([run[key] for run in runs], 1)])
    return table(rows)
