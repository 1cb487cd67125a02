"""Connects each new wrapper to its process's coordinator, which it closes when the program ends."""

from __future__ import annotations

import contextlib
import multiprocessing.util
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lasgd.averaging.round_options import RoundOptions
from lasgd.averaging.update_rule import families
from lasgd.ddp.choice.bits import read_bits
from lasgd.ddp.clipping.norm_ratios import scale_returned_norms
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.ddp.training.coordinator import Coordinator
from lasgd.ddp.wrappers.gradient_hooks import DdpModel
from lasgd.ddp.wrappers.this_process import PROCESS
from lasgd.errors import ConfigurationError, LasgdError, PeerError
from lasgd.system.devices import is_out_of_memory
from lasgd.system.output import report
from lasgd.system.replacements import NORMS
from lasgd.system.user_input import read_variable

MIN_TIMEOUT_S = 5.0
NOT_CONNECTED = (
    "lasgd cannot connect the ranks. Allow TCP connections between them, name their interface in "
    "NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME, and set LASGD_SECRET to the same value on all ranks "
    "or on none"
)
SHARDING_HINT = (
    "the model was sharded within each machine. That needs more memory per GPU, and gives it other "
    "meshes and ZeRO partitions than in the plain program. If this has caused the error, set "
    "LASGD_DDP=off. To resume without a shared folder, use `lasgd run --sync FOLDER`, or copy the "
    "checkpoint from the first machine (docs/how-to/sharded.md)"
)
REPLICAS_HINT = (
    "the machines have trained slightly different weights. The model is their mean whenever the "
    "program evaluates or saves it, but what a rank derives from its own weights, such as a moving "
    "average, still differs. If that has failed the assertion, broadcast the value from rank 0, or "
    "set LASGD_DDP=compressed, which gives all ranks one model"
)


def wait_connected(
    handshake: Handshake, mode: str, tensors: Sequence[Tensor]
) -> Coordinator | None:
    """Compares the ranks and their `tensors`, and returns the coordinator of this process.

    Returns None if lasgd cannot connect the ranks. Raises ConfigurationError and PeerError.
    """
    # A misspelled variable is refused now, even if the run will stay exact.
    families.read_variable()
    config = RoundOptions()
    bits = read_bits()
    coordinator = PROCESS.coordinators.get(dist.group.WORLD)
    if coordinator:
        coordinator.wait_wrapper()
    handshake.wait_compared(mode, config.wire, bits, tensors)
    return coordinator or _wait_coordinator(handshake)


def wait_registered(wrapper: Any, mode: str, arguments: Mapping[str, Any]) -> DdpModel | None:
    """Like `wait_connected`, but also gives all ranks the weights of rank 0, as DDP does."""
    tensors = list(wrapper._module_parameters)
    if arguments.get("broadcast_buffers") is not False:
        tensors += wrapper.modules_buffers
    handshake = Handshake(wrapper.process_group, wrapper.device)
    coordinator = wait_connected(handshake, mode, tensors)

    if coordinator and mode != "exact":
        coordinator.run.cluster.wait_node_group(wrapper.device)
    if arguments.get("init_sync", True):
        values = [tensor.detach() for tensor in tensors]
        is_plain = all(type(each) is Tensor and not each.is_sparse for each in values)
        if coordinator and is_plain and not coordinator.run.cluster.is_fast:
            coordinator.run.cluster.wait_broadcast(values, "the initial weights")
        else:
            wrapper._distributed_broadcast_coalesced(values, wrapper.broadcast_bucket_size)
    if coordinator is None:
        report(f"using exact DDP, because {NOT_CONNECTED}")
        return None
    wrapped = DdpModel(wrapper, mode, coordinator.step, handshake)
    coordinator.add(wrapper, wrapped)
    return wrapped


def wait_ended() -> None:
    """Prints the summary and disconnects.

    Raises PeerError if other ranks are still training.
    """
    while PROCESS.coordinators:
        _, coordinator = PROCESS.coordinators.popitem()
        error = _find_exit_error()
        monitor = coordinator.run.monitor
        # Checkpoints that do not fit the shards fail before the training, and meshes at any time.
        is_misfit = monitor.totals.steps == 0 or re.search("(?i)mesh|part of group", str(error))
        is_suspect = (
            isinstance(error, Exception) and not isinstance(error, LasgdError) and is_misfit
        )
        if monitor.is_sharded and error and (is_suspect or is_out_of_memory(error)):
            report(SHARDING_HINT)
        if isinstance(error, AssertionError) and monitor.totals.averaged_steps:
            report(REPLICAS_HINT)
        coordinator.wait_closed(_describe_exit(coordinator.run.cluster.rank, error))


def current_coordinator() -> Coordinator:
    """Returns the coordinator of the default process group. Raises PeerError if it has none."""
    if dist.group.WORLD not in PROCESS.coordinators:
        raise PeerError(NOT_CONNECTED)
    return PROCESS.coordinators[dist.group.WORLD]


def stats() -> dict[str, float]:
    """Returns this rank's statistics of a DDP program as a flat dict of numbers, for any logger.

    It neither communicates nor synchronizes a GPU. The keys, such as "lasgd/step_s", are the same
    throughout a run, and are listed in docs/how-to/ddp.md. Without a run, the dict is empty.
    """
    for coordinator in PROCESS.coordinators.values():
        return coordinator.run.monitor.stats().flat()
    return {}


def count_passes() -> int:
    """Returns the number of synchronized passes so far, which is the same on all ranks."""
    return sum(coordinator.run.optimizers.passes for coordinator in PROCESS.coordinators.values())


def read_failure() -> str:
    """Returns why the checks have ended the run on all ranks, or "" if they have not."""
    return next((each.run.lockstep.failure for each in PROCESS.coordinators.values()), "")


def _find_exit_error() -> BaseException | None:
    """Returns the exception that ends the program, if any."""
    error = sys.exception() or getattr(sys, "last_value", None)
    # A trainer may answer Ctrl-C with SystemExit.
    return error.__context__ if isinstance(error, SystemExit) else error


def _describe_exit(rank: int, error: BaseException | None) -> str:
    if isinstance(error, KeyboardInterrupt):
        return f"Ctrl-C has stopped rank {rank}"
    return f"rank {rank} has failed with {type(error).__name__}" if error else ""


def _wait_coordinator(handshake: Handshake) -> Coordinator | None:
    wait_ended()
    timeout_s = _read_timeout_s()
    cluster = Cluster(handshake)
    if not cluster.is_connected:
        cluster.peers.leave()
        return None
    PROCESS.coordinators[dist.group.WORLD] = Coordinator(cluster, timeout_s)
    if not NORMS.is_active:
        scale_returned_norms(_wait_norm_adjusted)
    # Unlike `atexit`, this also runs in a forked rank, and never in a fork of this process.
    multiprocessing.util.Finalize(None, _wait_ended_at_exit, exitpriority=0)
    return PROCESS.coordinators[dist.group.WORLD]


def _wait_norm_adjusted(norm: Tensor, parameters: int, tensors: Sequence[Tensor]) -> float:
    for coordinator in PROCESS.coordinators.values():
        if coordinator.run.models.has_gradient_among(tensors):
            return coordinator.step.wait_norm_adjusted(norm, parameters, tensors)
    return 1.0


def _wait_ended_at_exit() -> None:
    try:
        wait_ended()
    except LasgdError as error:
        report(str(error))


def _read_timeout_s() -> float | None:
    """Returns the time after which a silent rank ends the run, if the user has chosen one."""
    text = read_variable("LASGD_DDP_TIMEOUT_S")
    if not text:
        return None
    with contextlib.suppress(ValueError):
        if float(text) >= MIN_TIMEOUT_S:
            return float(text)
    raise ConfigurationError(
        f"LASGD_DDP_TIMEOUT_S should be a number of seconds from {MIN_TIMEOUT_S:g} on, got {text!r}"
    )
