"""The options of `lasgd run`, their checks, and the settings that follow from them."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path  # noqa: F401  # cyclopts resolves the inherited annotations here
from typing import Annotated, Any, Literal

from cyclopts import Group, Parameter

from lasgd.errors import ConfigurationError
from lasgd.launcher.control.machine_registry import MAX_MACHINES
from lasgd.launcher.ddp import placeholders
from lasgd.launcher.ddp.job import count_ranks
from lasgd.launcher.ddp.offers import RunSettings
from lasgd.launcher.network.listener import LighthouseOptions, ListenerOptions
from lasgd.network.messaging.protocol import MAX_SECONDS
from lasgd.system.user_input import read_variable

MIN_TIMEOUT_S = 5.0
RESTARTS_WITH_RANGE = 10
SHUTDOWN_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"

_MACHINES = re.compile(r"\s*([0-9]{1,9})\s*(?::\s*([0-9]{1,9})\s*)?")

_DDP_OPTIONS = ("hosts", "keep_backend", "allow_differences", "wait", "timeout", "renew_invitation")
_DDP_OPTIONS += ("sync", "any_world_size", "shutdown_timeout")
_INVITATION_OPTIONS = ("join", "renew_invitation", *vars(LighthouseOptions()))

_DDP = Parameter(group=Group("Options for DDP programs", sort_key=1))
_ELASTIC = Parameter(group=Group("Options for scripts that call lasgd.attach", sort_key=2))
_FIRST_MACHINE = Parameter(name="*", group=Group("Options of the first machine", sort_key=3))


@dataclass(frozen=True, kw_only=True)
class FirstMachineOptions(ListenerOptions):
    """The command-line options that only the first machine needs."""

    machines: str = "1"
    """Number of machines to wait for. With MIN:MAX, a DDP program restarts with as many as are
    there, and admits further ones after a checkpoint. Its command then needs a placeholder that
    keeps the total batch size, as in `--gradient_accumulation_steps {16/ranks}`."""

    def read_range(self) -> tuple[int, int]:
        """Returns the least and the largest number of machines. Raises ConfigurationError."""
        if match := _MACHINES.fullmatch(self.machines):
            minimum, maximum = int(match[1]), int(match[2] or match[1])
            if 1 <= minimum <= maximum <= MAX_MACHINES:
                return minimum, maximum
        raise ConfigurationError(
            f"--machines should be at least 1 and at most {MAX_MACHINES}, as in 2 or in the range "
            f"1:4, got {self.machines!r}"
        )

    def for_lighthouse(self) -> LighthouseOptions:
        """Returns the same options with the least number of machines."""
        values: dict[str, Any] = vars(self) | {"machines": self.read_range()[0]}
        return LighthouseOptions(**values)


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The command-line options of `lasgd run`."""

    module: Annotated[bool, Parameter(alias="-m")] = False
    """Run COMMAND as a module, like `python -m`."""
    join: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None
    """Invitation, or a file that holds it. `--join -- COMMAND` prompts for the invitation. Default:
    $LASGD_INVITATION."""
    ranks: Annotated[int | None, Parameter(alias=("--nproc-per-node", "--nproc_per_node"))] = None
    """Number of processes to start. Default: one per GPU, or 1."""
    max_restarts: int | None = None
    """Maximum number of restarts of all ranks (default: 0, or 10 with --machines MIN:MAX), or of
    single lost ranks with --elastic (default: 10)."""
    sync: Annotated[str | None, _DDP, Parameter(metavar="FOLDER")] = None
    """Folder of the program's checkpoints. They are copied between the machines, so that each has
    the newest complete one at every start. Give it on all machines."""
    hosts: Annotated[str | None, _DDP] = None
    """Comma-separated hosts on which SSH starts the command, in the same folder and environment."""
    keep_backend: Annotated[bool, _DDP] = False
    """Keep NCCL or Gloo between machines too. That needs a trusted network with open ports."""
    allow_differences: Annotated[bool, _DDP] = False
    """Start even if the machines have different scripts or arguments. Set it on the first one."""
    any_world_size: Annotated[bool, _DDP] = False
    """The program itself copes with a changing number of ranks, and needs no placeholder. Set it on
    the first machine."""
    timeout: Annotated[float | None, _DDP, Parameter(env_var="LASGD_DDP_TIMEOUT_S")] = None
    """Seconds after which an unresponsive machine counts as lost. Set it on the first machine.
    Default: 60 while a restart is possible, else the timeout of the program's process group."""
    wait: Annotated[float, _DDP] = 900.0
    """Seconds to wait for the other machines at the start, and for a replacement at a restart."""
    shutdown_timeout: Annotated[float | None, _DDP, Parameter(alias="--shutdown_timeout")] = None
    """Seconds between SIGTERM and SIGKILL, in which the ranks can save. Default:
    $TORCH_ELASTIC_SHUTDOWN_TIMEOUT, or that of the first machine, or 30 (5 after a failure)."""
    renew_invitation: Annotated[bool, _DDP] = False
    """Make a new invitation on the first machine. Otherwise the old one stays valid until it has
    not been used for a week."""
    elastic: Annotated[bool, _ELASTIC] = False
    """The script calls lasgd.attach. Machines may join and leave at any time."""
    within_node: Annotated[Literal["async", "sync"] | None, _ELASTIC] = None
    """`sync` gives this machine's processes one group, for DDP. Implies --elastic."""
    verbose: Annotated[bool, _ELASTIC] = False
    """Also print how the machines are averaged."""
    hosting: Annotated[FirstMachineOptions, _FIRST_MACHINE] = field(
        default_factory=FirstMachineOptions
    )


def check_options(options: RunOptions) -> None:
    """Raises ConfigurationError for a wrong value, or for options that exclude each other."""
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    if not 0 <= options.wait <= MAX_SECONDS:
        raise ConfigurationError(f"--wait should be a number of seconds, got {options.wait:g}")
    if options.timeout is not None and not MIN_TIMEOUT_S <= options.timeout <= MAX_SECONDS:
        raise ConfigurationError(
            f"--timeout should be a number of seconds from {MIN_TIMEOUT_S:g} on"
        )
    minimum, maximum = options.hosting.read_range()
    if options.elastic and maximum > minimum:
        raise ConfigurationError(
            "--elastic admits machines at any time, so --machines needs only the number to wait for"
        )
    values = vars(options) | vars(options.hosting)
    defaults = vars(RunOptions()) | vars(FirstMachineOptions())
    for option, excluded in (("elastic", _DDP_OPTIONS), ("hosts", _INVITATION_OPTIONS)):
        for name in excluded:
            if values[option] and values[name] != defaults[name]:
                other = name.replace("_", "-")
                if name == "timeout":
                    other += " or LASGD_DDP_TIMEOUT_S"
                raise ConfigurationError(f"--{option} cannot be combined with --{other}")


def read_settings(
    options: RunOptions, hosts: Sequence[str], totals: tuple[int, ...]
) -> RunSettings:
    """Returns what the first machine decides for all. Raises ConfigurationError."""
    minimum, maximum = (len(hosts), len(hosts)) if hosts else options.hosting.read_range()
    if totals and hosts:
        # The GPUs of the hosts are not known yet.
        placeholders.check_range(totals, minimum, maximum, options.ranks or 1, options.ranks)
    elif totals:
        placeholders.check_range(totals, minimum, maximum, count_ranks(options.ranks), None)
    elif maximum > minimum and not options.any_world_size:
        raise ConfigurationError(
            f"--machines {minimum}:{maximum} would change the total batch size, so put a "
            f"placeholder into the command, as in {placeholders.EXAMPLE}, or add --any-world-size "
            "if the program itself copes with a changing number of ranks"
        )
    max_restarts = options.max_restarts
    if max_restarts is None:
        max_restarts = RESTARTS_WITH_RANGE if maximum > minimum else 0
    return RunSettings(
        minimum,
        max_restarts,
        options.timeout,
        options.allow_differences,
        extra_machines=maximum - minimum,
        admits_machines=maximum > 1 and not hosts,
        totals=totals,
        allows_any_world_size=options.any_world_size,
        shutdown_timeout_s=read_shutdown_timeout_s(options),
    )


def read_shutdown_timeout_s(options: RunOptions) -> float | None:
    """Returns --shutdown-timeout, or else torchrun's variable. Raises ConfigurationError."""
    source, text = "--shutdown-timeout", options.shutdown_timeout
    if text is None:
        source, text = SHUTDOWN_VARIABLE, read_variable(SHUTDOWN_VARIABLE)
    if text == "":
        return None
    with contextlib.suppress(ValueError):
        if 0 <= float(text) <= MAX_SECONDS:
            return float(text)
    raise ConfigurationError(f"{source} should be a number of seconds, such as 120, got {text!r}")
