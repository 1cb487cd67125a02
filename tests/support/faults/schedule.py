"""Draws a cluster, the settings of a run and a sequence of faults from a seed."""

import itertools
import random
from dataclasses import dataclass, field

from faults.workload import BATCH_SIZE, Workload

MAX_INITIAL_RANKS = 5
MAX_FAULTS = 4

KINDS = {
    "kill": "a rank of the machine gets SIGKILL, and its launcher replaces it",
    "crash": "the machines lose power, and their commands are repeated after the duration",
    "freeze": "all processes of the machines stop for the duration",
    "freeze ranks": "the same, but the lighthouse keeps running",
    "partition": "no data passes between the machines and all others",
    "mute": "no data leaves the machines, but they receive",
    "deafen": "no data reaches the machines, but they send",
    "join": "a new machine joins",
    "leave": "the machine gets SIGTERM, and its ranks leave",
    "full disk": "no file can be completed on the machines",
}
"""The faults. A crash of machine 0 restarts the lighthouse, and a crash of all machines resumes the
run."""
NETWORK_KINDS = ("partition", "mute", "deafen")


@dataclass(frozen=True)
class Fault:
    kind: str
    machines: tuple[int, ...]
    at_s: float
    """The time since the start, or with `after_end`, since the first rank has learnt that training
    is over."""
    duration_s: float = 0.0
    after_end: bool = False

    @property
    def disrupts(self) -> bool:
        """Whether the fault can separate living ranks from each other or from the lighthouse."""
        stops_lighthouse = self.kind == "crash" and 0 in self.machines
        return stops_lighthouse or self.kind in (*NETWORK_KINDS, "freeze", "freeze ranks")

    def cut_links(self, all_machines: int) -> list[tuple[int, int]]:
        """Returns the pairs of machines from the first of which no data reaches the second."""
        others = [machine for machine in range(all_machines) if machine not in self.machines]
        outgoing = list(itertools.product(self.machines, others))
        incoming = list(itertools.product(others, self.machines))
        return {"partition": outgoing + incoming, "mute": outgoing, "deafen": incoming}[self.kind]

    def __str__(self) -> str:
        begin = f"{self.at_s:.2f} s" + " after the end" * self.after_end
        duration = f" for {self.duration_s:.2f} s" if self.duration_s else ""
        return f"at {begin}: {self.kind} {list(self.machines)}{duration}"


@dataclass(frozen=True)
class Schedule:
    """Everything that determines a run."""

    ranks: tuple[int, ...]
    """The number of ranks on each initial machine. Machine 0 hosts the lighthouse."""
    faults: tuple[Fault, ...] = ()
    workload: Workload = field(default_factory=Workload)
    step_s: tuple[float, ...] = (0.4,)
    """The step times, which the machines take in turn."""
    seed: int = 0
    """In virtual time, it also determines the order of threads."""
    latency_s: float = 0.005
    bytes_per_s: float = 1e7
    preemption_rate: float = 0.0
    max_steps_alone: int = 300
    """Replaces the library's constant, which a short run would never reach."""
    devices: tuple[str, ...] = ("cpu",)
    """With real processes, "cpu" or a kind of simulated device, which the machines take in turn. In
    virtual time, all ranks use the device of the real process."""

    @property
    def all_machines(self) -> int:
        """The number of machines, including those that join."""
        return len(self.ranks) + sum(fault.kind == "join" for fault in self.faults)

    def ranks_on(self, machine: int) -> int:
        return self.ranks[machine] if machine < len(self.ranks) else 1

    def step_s_on(self, machine: int) -> float:
        return self.step_s[machine % len(self.step_s)]


def draw_virtual_schedule(seed: int) -> Schedule:
    """Returns a schedule of about 20 steps per rank, or of 8, in which faults often hit the start
    and the end.
    """
    generator = random.Random(f"virtual {seed}")
    ranks, duration_s = _draw_ranks(generator), generator.choice((4.5, 11.0))
    step_s = tuple(generator.choice((0.5, 0.5, 0.6, 0.6, 0.9)) for _ in ranks)
    return Schedule(
        ranks,
        _draw_faults(generator, len(ranks), duration_s, tuple(KINDS), first_s=0.0),
        _draw_workload(generator, ranks, step_s, duration_s),
        step_s,
        seed,
        latency_s=generator.choice((0.001, 0.005, 0.03)),
        bytes_per_s=generator.choice((1e7, 1e6, 1e5)),
        preemption_rate=generator.choice((0.0, 0.02, 0.2)),
        max_steps_alone=generator.choice((300, 8)),
    )


def draw_real_schedule(seed: int) -> Schedule:
    """Returns a schedule for real processes on one host, whose network has no partitions."""
    generator = random.Random(f"real {seed}")
    ranks, duration_s = _draw_ranks(generator), 25.0
    step_s = tuple(generator.choice((0.1, 0.1, 0.15, 0.3)) for _ in ranks)
    kinds = tuple(kind for kind in KINDS if kind not in NETWORK_KINDS)
    options = {"max_steps": 512, "transport": generator.choice(("zeromq", "gloo"))}
    return Schedule(
        ranks,
        _draw_faults(generator, len(ranks), duration_s, kinds, first_s=1.0),
        _draw_workload(generator, ranks, step_s, duration_s, **options),
        step_s,
        seed,
    )


def _draw_ranks(generator: random.Random) -> tuple[int, ...]:
    while True:
        ranks = tuple(
            generator.choice((1, 1, 1, 1, 2, 3)) for _ in range(generator.choice((2, 2, 3)))
        )
        if sum(ranks) <= MAX_INITIAL_RANKS:
            return ranks


def _draw_workload(
    generator: random.Random,
    ranks: tuple[int, ...],
    step_s: tuple[float, ...],
    duration_s: float,
    **options: object,
) -> Workload:
    steps = sum(count * duration_s / seconds for count, seconds in zip(ranks, step_s, strict=True))
    has_time_budget = generator.random() < 0.2
    return Workload(
        wire=generator.choice(("fp32", "fp32", "int8", "sparse")),
        fragments=generator.choice((2, 2, 3)),
        steps_per_round=generator.choice((1.0, 2.0)),
        momentum=generator.choice((0.0, 0.0, 0.9)),
        samples=None if has_time_budget else BATCH_SIZE * round(steps),
        seconds=1.5 * duration_s if has_time_budget else None,
        shares_data=not has_time_budget and generator.random() < 0.7,
        saves=generator.random() < 0.5,
        **options,
    )


def _draw_faults(
    generator: random.Random,
    machines: int,
    duration_s: float,
    kinds: tuple[str, ...],
    first_s: float,
) -> tuple[Fault, ...]:
    faults: list[Fault] = []
    for _ in range(generator.randint(1, MAX_FAULTS)):
        kind = generator.choice(kinds)
        at_s = generator.uniform(first_s, duration_s)
        after_end = False
        timing = generator.random()
        if timing < 0.15 and kind != "join":
            at_s, after_end = generator.expovariate(10.0), True
        elif timing < 0.5 and faults:  # recovery is when a system is most vulnerable
            previous = faults[-1]
            at_s = (
                previous.at_s
                + generator.choice((0.0, previous.duration_s))
                + generator.expovariate(1.0)
            )
            after_end = previous.after_end

        if kind == "join":
            affected = [machines]
            machines += 1
        elif kind in ("kill", "leave"):
            affected = [generator.randrange(machines)]
        else:
            largest = machines - 1 if kind in NETWORK_KINDS else machines
            affected = generator.sample(range(machines), generator.randint(1, largest))
        lasts = kind not in ("join", "kill", "leave")
        seconds = generator.choice((1.0, 4.0, 12.0)) * generator.uniform(0.3, 1.0) if lasts else 0.0
        faults.append(Fault(kind, tuple(sorted(affected)), at_s, seconds, after_end))
    return tuple(faults)
