"""Measures elastic runs on networks with NAT, delay, loss, full router buffers, outages and an
attacker on the path.

The ranks are real processes in network namespaces, and their steps sleep. All cases but
`throughput` need root. Each case is stored separately, as results/networks_CASE.json.

    python benchmarks/resilience/networks.py
        all cases but `saturated`, about 10 minutes
    python benchmarks/resilience/networks.py saturated
        14 minutes, with little CPU load
    python benchmarks/resilience/networks.py nat --quick
        smoke test of one case
"""

import contextlib
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from emulated_runs import NOBODY, EmulatedRun, emulated_run
from lasgd.errors import ConfigurationError
from partitions import disconnect
from resilience import transport_probes
from resilience.network_interference import (
    TamperingProxy,
    bulk_transfers,
    packet_capture,
    queue_delays_s,
)
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from sleeping_ranks import SleepingRanks, Workload, sleeping_ranks

FRAGMENTS = 4
FP32 = {"wire": "fp32", "fragments": FRAGMENTS}
MODEL = Workload(425_000)
"""A model of 1.7 MB with the default settings."""
TINY = Workload(4000, config=FP32)
"""The model of the smoke tests."""
ALL = range(4)
MIXED = "link=20mbit,latency=10ms,nat+rank=2:nat=no"
"""Rank 2 has direct links to all others, which reach each other through the relay."""


def routes(ranks: SleepingRanks) -> list[str]:
    """Returns the routes of all ranks to their peers, as of their latest rounds."""
    return [
        route for index in ranks.indices for route in ranks.events(index, "round")[-1]["routes"]
    ]


def nat(report: Report, is_quick: bool) -> None:
    """Compares the rounds per second of four unprivileged ranks behind four NATs with those on
    direct links.
    """
    link, seconds, rates = "link=10mbit,latency=20ms", 0.5 if is_quick else 20.0, {}
    # a round takes six steps, so the links are the limit
    workload = TINY if is_quick else replace(MODEL, config=FP32)
    report.card["settings"] |= {
        "links": link,
        "seconds": seconds,
        "parameters": workload.parameters,
    }
    for route, condition in (("direct", link), ("relay", f"{link},nat")):
        with (
            emulated_run(condition, 4, is_unprivileged=True) as run,
            sleeping_ranks(run, 4, workload) as ranks,
        ):
            begin_s = ranks.wait_started()
            time.sleep(seconds)
            ranks.wait_averaging(ALL, time.monotonic())
            ends_s = [event["at_s"] for event in ranks.events(0, "round", begin_s)]
            rates[route] = (len(ends_s) - 1) / (ends_s[-1] - ends_s[0])
            users = {
                psutil.Process(process.pid).uids().effective
                for process in (*run.processes, run.lighthouse)
            }
            is_as_planned = set(routes(ranks)) == {route} and users == {NOBODY}
            report.add(
                Bar(f"{route}: all links take this route, and no process is root", is_as_planned)
            )
            report.add(
                Bar(f"{route}: all ranks finish with the same model", ranks.wait_identical(ALL))
            )
    report.figures["rounds per second"] = rates
    report.add(
        Bar("rounds per second, relay over direct", rates["relay"] / rates["direct"], at_least=0.8)
    )


def saturated(report: Report, is_quick: bool) -> None:
    """Trains for 10 minutes on a saturated link, then kills a rank, and then disconnects another
    one silently.
    """
    link = "link=1mbit,latency=100ms,loss=2%,buffer=2s"  # 1 % on each of the two links of a path
    seconds, connections = 2.0 if is_quick else 600.0, 16
    # the bulk transfers leave the run a tenth of the bandwidth
    small = replace(TINY, parameters=20_000)
    report.card["settings"] |= {
        "links": link,
        "seconds": seconds,
        "parameters": [MODEL.parameters, small.parameters],
    }
    report.card["settings"] |= {"competing connections per link": connections}
    loads = (
        {"alone": (TINY, 0)}
        if is_quick
        else {"alone": (MODEL, 0), "with bulk transfers": (small, connections)}
    )
    with ThreadPoolExecutor() as threads:
        results = {
            name: threads.submit(measure_saturated, link, seconds, *load)
            for name, load in loads.items()
        }
    for name, result in results.items():
        figures = report.figures[name] = result.result()
        report.add(
            Bar(
                f"{name}: membership changes without a fault",
                figures["membership changes"],
                at_most=0,
            )
        )
        for what, key in (
            ("the lighthouse evicts a killed rank", "evicted"),
            ("all others go on without it", "regrouped"),
        ):
            report.add(
                Bar(
                    f"{name}: {what} after",
                    figures[f"{key} after a kill, s"],
                    at_most=10,
                    unit=" s",
                )
            )
        report.add(Bar(f"{name}: the other ranks finish with the same model", figures["identical"]))
        report.notes.append(
            f"{name.capitalize()}, packets waited {figures['queueing, s']:.2f} s in a router's "
            f"queue (median), and a round took {figures['round, s']:.1f} s. A host that vanished "
            "without closing its connections was evicted after "
            f"{figures['evicted after a silent loss, s']:.1f} s."
        )


def measure_saturated(
    link: str, seconds: float, workload: Workload, connections: int
) -> dict[str, Any]:
    """Returns the figures of one run of `saturated`."""
    with (
        emulated_run(link, 4) as run,
        bulk_transfers(run.network, connections),
        sleeping_ranks(run, 4, workload) as ranks,
    ):
        launched_s, delays_s = time.monotonic(), []
        first_step_s = ranks.wait_members(ALL, launched_s)
        begin_s = time.monotonic()
        while time.monotonic() < begin_s + seconds:
            delays_s += queue_delays_s(run.network, len(delays_s) // 2 % 4)
            time.sleep(2.0)
        ranks.wait_averaging(ALL, launched_s)
        figures = {
            "first step, s": first_step_s,
            "membership changes": ranks.membership_changes(launched_s),
            "queueing, s": statistics.median(delays_s),
            "round, s": statistics.median(event["seconds"] for event in ranks.events(0, "round")),
            "longest step, s": ranks.longest_gap_s("step", ALL, begin_s),
        }
        faults = {
            "a kill": run.processes[3].kill,
            "a silent loss": lambda: disconnect(run.network, 2),
        }
        for remaining, (fault, inject) in zip((3, 2), faults.items(), strict=True):
            fault_s = time.monotonic()
            inject()
            run.wait_until(lambda remaining=remaining: run.members.value <= remaining)
            figures[f"evicted after {fault}, s"] = time.monotonic() - fault_s
            figures[f"regrouped after {fault}, s"] = ranks.wait_members(range(remaining), fault_s)
            figures[f"next round after {fault}, s"] = ranks.wait_averaging(
                range(remaining), fault_s
            )
        return figures | {"identical": ranks.wait_identical(range(2), timeout_s=600.0)}


def round_time(report: Report, is_quick: bool) -> None:
    """Compares the duration of a round at a round trip of 100 ms with the time that its bytes need.

    Each of n ranks must send 2 (n - 1) / n times the fragment. The bytes' time is that over the
    link's nominal rate, with 4 bytes per parameter in fp32 and 1 in int8. Headers, acknowledgements
    and scales count against the bar.
    """
    # In the smoke test the latency dominates, so that the load on the machine matters little.
    round_trip_s, fragment_bytes, rounds = (0.3, 4000, 5) if is_quick else (0.1, 125_000, 30)
    link, bytes_per_s = f"link=5mbit,latency={500 * round_trip_s:g}ms", 625e3
    report.card["settings"] |= {
        "links": link,
        "bytes per fragment": fragment_bytes,
        "rounds": rounds,
    }
    cases = [(size, wire, "", 1) for size in (4, 8) for wire in ("fp32", "int8")]
    cases += [(4, "fp32", ",nat", 1), (4, "fp32", ",buffer=2s", 5), (8, "fp32", "", 5)]
    for size, wire, options, scale in cases[:1] if is_quick else cases:
        parameters = FRAGMENTS * scale * fragment_bytes // {"fp32": 4, "int8": 1}[wire]
        workload = Workload(parameters, config={"wire": wire, "fragments": FRAGMENTS})
        with (
            emulated_run(link + options, size) as run,
            sleeping_ranks(run, size, workload) as ranks,
        ):
            begin_s = ranks.wait_started() + (0.0 if is_quick else 2.0)
            run.wait_until(
                lambda at_s=begin_s, n=rounds // (1 + (scale > 1)): (
                    len(ranks.events(0, "round", at_s)) >= n
                )
            )
            seconds = [
                event["seconds"]
                for index in range(size)
                for event in ranks.events(index, "round", begin_s)
            ]
        bytes_s = 2 * (size - 1) / size * scale * fragment_bytes / bytes_per_s
        name = f"{size} ranks, {wire}"
        name += (
            ", through the relay" * ("nat" in options)
            + ", long" * (scale > 1)
            + ", 2 s buffer" * ("buffer" in options)
        )
        report.figures[name] = {"bytes, s": bytes_s, "mean round, s": statistics.fmean(seconds)}
        limit_s, extremes = round(1.3 * bytes_s + 2 * round_trip_s, 3), (min(seconds), max(seconds))
        report.add(
            Bar(f"median round, {name}", statistics.median(seconds), None, limit_s, " s", extremes)
        )


def capture(report: Report, is_quick: bool) -> None:
    """Searches a capture of all packets for the weights, which do not change.

    The same run on Gloo is the control.
    """
    for transport, condition in (("auto", MIXED), ("gloo", "link=20mbit")):
        config = FP32 | {"transport": transport}
        workload = Workload(50_000, learning_rate=0.0, has_equal_weights=False, config=config)
        with emulated_run(condition, 3) as run, packet_capture(run.network) as packets:
            with sleeping_ranks(run, 3, workload) as ranks:
                ranks.wait_started()
                time.sleep(0.5 if is_quick else 5.0)
                used_routes, is_identical = set(routes(ranks)), ranks.wait_identical(range(3))
            secret = run.secret.environment()["LASGD_SECRET"].encode()
        # The run starts from the weights of the process that arrives first. A sample is three
        # consecutive weights.
        weights = [workload.initial_weights(index).numpy().tobytes() for index in range(3)]
        samples = [
            [each[offset : offset + 12] for offset in range(0, len(each), 2000)] for each in weights
        ]
        found = max(sum(sample in packets for sample in each) for each in samples)
        report.figures[transport] = {"captured bytes": len(packets), "samples found": found}
        if transport == "gloo":
            report.add(
                Bar("control: samples of the weights found with Gloo, of 100", found, at_least=90)
            )
            continue
        is_complete = (
            is_identical
            and used_routes == {"direct", "relay"}
            and len(packets) > 2 * len(weights[0])
        )
        report.add(
            Bar("the capture covers a whole run, with direct and relayed links", is_complete)
        )
        report.add(Bar("samples of the weights found, of 100", found, at_most=0))
        report.add(Bar("the secret is not in the capture", secret not in packets))


def tampering(report: Report, is_quick: bool) -> None:
    """Flips bits and replays data on all connections of one rank, in all-reduces with known sums
    and in training.
    """
    attacks, seed = 3 if is_quick else 50, report.card["seeds"][0]
    with emulated_run(MIXED, 3) as run, TamperingProxy(run.network, 0, seed) as proxy:
        sums = transport_probes.start_known_sums(run, 3, "auto")
        run.wait_until(lambda: sums.correct.value > 10)
        proxy.flip_probability, proxy.replay_probability, before = 0.01, 0.03, sums.correct.value
        run.wait_until(lambda: min(proxy.attacks["flipped"], proxy.attacks["replayed"]) >= attacks)
        proxy.flip_probability = proxy.replay_probability = 0.0
        during = sums.correct.value
        run.wait_until(lambda: sums.correct.value > during + 10)
    report.figures = {
        "attacks": dict(proxy.attacks),
        "correct sums during the attacks": during - before,
    }
    report.add(
        Bar(
            f"wrong sums after {attacks} flipped bits and {attacks} replays",
            sums.wrong.value,
            at_most=0,
        )
    )

    with (
        emulated_run("link=20mbit,latency=10ms", 3) as run,
        TamperingProxy(run.network, 0, seed) as proxy,
    ):
        sums = transport_probes.start_known_sums(run, 3, "gloo")
        run.wait_until(lambda: sums.correct.value > 10)
        proxy.flip_probability = 0.05
        run.wait_until(lambda: sums.wrong.value or proxy.attacks["flipped"] >= 50)
    report.add(Bar("control: wrong sums with Gloo", sums.wrong.value, at_least=1))
    if is_quick:
        return

    with (
        emulated_run(MIXED, 3) as run,
        TamperingProxy(run.network, 0, seed) as proxy,
        sleeping_ranks(run, 3, replace(MODEL, parameters=100_000)) as ranks,
    ):
        begin_s = ranks.wait_started()
        proxy.flip_probability, proxy.replay_probability = 0.01, 0.03
        run.wait_until(lambda: proxy.attacks.total() >= attacks)
        report.figures["membership changes in training"] = ranks.membership_changes(begin_s)
        report.add(
            Bar(
                "training under attack finishes with the same model", ranks.wait_identical(range(3))
            )
        )


def measure_outage(
    report: Report,
    name: str,
    condition: str,
    disrupt: Callable[[EmulatedRun], None],
    unaffected: range = ALL,
) -> None:
    """Adds the bars of one outage, which ends when `disrupt` returns."""
    workload = TINY if report.card["settings"]["quick"] else replace(MODEL, config=FP32)
    with emulated_run(condition, 4) as run, sleeping_ranks(run, 4, workload) as ranks:
        begin_s = ranks.wait_started()
        disrupt(run)
        resumed_s = ranks.wait_averaging(ALL, time.monotonic())
        step_s = ranks.longest_gap_s("step", unaffected, begin_s)
        report.figures[name] = {
            "membership changes": ranks.membership_changes(begin_s),
            "longest time without a round on rank 0, s": ranks.longest_gap_s("round", [0], begin_s),
        }
        report.add(Bar(f"{name}: longest step, of 0.1 s", step_s, at_most=0.5, unit=" s"))
        report.add(
            Bar(f"{name}: all four ranks average again after", resumed_s, at_most=30, unit=" s")
        )
        report.add(Bar(f"{name}: all ranks finish with the same model", ranks.wait_identical(ALL)))


def relay_restart(report: Report, is_quick: bool) -> None:
    """Kills and restarts the lighthouse, which relays all traffic of four ranks behind NAT."""
    seconds = report.card["settings"]["outage_s"] = 1.0 if is_quick else 10.0

    def restart(run: EmulatedRun) -> None:
        run.kill_lighthouse()
        time.sleep(seconds)
        run.start_lighthouse()

    measure_outage(report, "relay restarted", "link=20mbit,latency=10ms,nat", restart)


def address_change(report: Report, is_quick: bool) -> None:
    """Changes the public address of a NAT, and the address of a rank's own interface, without
    notice.
    """

    def replace_address(run: EmulatedRun, rank: int, role: str, device: str, bits: int) -> str:
        old = run.network.rank_address(rank)
        new = old.rpartition(".")[0] + ".250"
        run.ip(role, f"addr del {old}/{bits} dev {device}")
        run.ip(role, f"addr add {new}/{bits} dev {device}")
        return new

    def change_own(run: EmulatedRun) -> None:
        new = replace_address(run, 2, "r2", "link0", 32)
        run.ip("r2", "route replace default via 192.168.1.1 dev link0 onlink")
        run.ip("router2", f"route add {new} dev lan0")
        run.ip("router2", f"neigh add proxy {new} dev wan0")

    measure_outage(
        report,
        "new address of the NAT",
        MIXED,
        lambda run: replace_address(run, 3, "router3", "wan0", 24),
    )
    if not is_quick:
        measure_outage(report, "new address of the host", MIXED, change_own)


def frozen_receiver(report: Report, is_quick: bool) -> None:
    """Suspends a rank behind NAT for 60 s, and a receiver to which another process keeps sending
    through the relay.
    """
    seconds = report.card["settings"]["frozen_s"] = 2.0 if is_quick else 60.0
    megabytes = 150 if is_quick else 1000

    def freeze(run: EmulatedRun, index: int, name: str) -> None:
        relay = psutil.Process(run.lighthouse.pid)
        before = peak = relay.memory_info().rss
        os.kill(run.processes[index].pid, signal.SIGSTOP)
        for _ in range(round(seconds / 0.1)):
            time.sleep(0.1)
            peak = max(peak, relay.memory_info().rss)
        os.kill(run.processes[index].pid, signal.SIGCONT)
        report.add(
            Bar(
                f"{name}: growth of the relay's memory",
                (peak - before) / 1e6,
                at_most=50,
                unit=" MB",
            )
        )

    def stream() -> None:  # training stops sending to an evicted rank, but this sender never does
        name = f"stream of {megabytes} MB"
        with emulated_run("link=1gbit,nat", 2) as run:
            received_mb = transport_probes.start_stream(run, megabytes)
            run.wait_until(lambda: received_mb.value >= megabytes / 10)
            freeze(run, 1, name)
            with contextlib.suppress(RuntimeError):
                run.wait_until(lambda: received_mb.value >= megabytes)
        report.add(Bar(f"{name}: all of it arrives, in order", received_mb.value == megabytes))

    with ThreadPoolExecutor() as threads:
        streaming = threads.submit(stream)
        if not is_quick:
            link = "link=20mbit,latency=10ms,nat"
            measure_outage(
                report,
                "training",
                link,
                lambda run: freeze(run, 3, "training"),
                unaffected=range(3),
            )
        streaming.result()


def throughput(report: Report, is_quick: bool) -> None:
    """Sends 100 MB at a time between two ranks on loopback, while the main thread of each computes
    without a pause.
    """
    megabytes, repeats = (8, 1) if is_quick else (100, 5)
    report.card["settings"] |= {"MB": megabytes, "repeats": repeats}
    for load in ("training",) if is_quick else ("training", "Python loop"):
        rates = {
            name: transport_probes.measure_rates(name, load, megabytes, repeats)
            for name in ("zeromq", "gloo")
        }
        report.figures[f"MB/s beside a {load} thread"] = rates
        for operation, rate in rates["zeromq"].items():
            report.add(
                Bar(
                    f"encrypted {operation}, beside a {load} thread",
                    rate,
                    at_least=250,
                    unit=" MB/s",
                )
            )
        gloo = " and ".join(
            f"{rate:,.0f} MB/s ({operation})" for operation, rate in rates["gloo"].items()
        )
        report.notes.append(f"Beside a {load} thread, Gloo moved {gloo}.")


CASES = {
    case.__name__: case
    for case in (
        *(nat, round_time, capture, tampering),
        *(relay_restart, address_change, frozen_receiver, throughput, saturated),
    )
}


def run_case(name: str, is_quick: bool, seed: int = 0) -> Report:
    """Runs one case. Raises ConfigurationError if this machine cannot emulate its network."""
    report = Report(f"networks_{name}", run_card({"quick": is_quick}, [seed]))
    CASES[name](report, is_quick)
    return report


def main() -> int:
    parser = make_parser("networks_CASE", __doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    arguments = parser.parse_args()
    names = arguments.cases or [name for name in CASES if name != "saturated"]
    if set(names) - set(CASES) or (arguments.out and len(names) > 1):
        parser.error(f"expected cases among {', '.join(CASES)}, and only one with --out")
    code = 0
    for name in names:
        print(name, flush=True)
        try:
            report = run_case(name, arguments.quick, arguments.seed)
        except ConfigurationError as error:
            print(f"{name}: {error}", file=sys.stderr)
            code = 2
        else:
            code = max(code, report.finish(result_path(report.benchmark, arguments)))
    return code


if __name__ == "__main__":
    sys.exit(main())
