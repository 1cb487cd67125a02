"""`lasgd.attach`: from a model and its optimizer to an Averaging."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import Any, Literal

from torch import nn
from torch.optim import Optimizer

from lasgd.algorithms import registry
from lasgd.algorithms.registry import Algorithm
from lasgd.core.codec import wire as wire_named
from lasgd.core.counters import RankCounters
from lasgd.core.layout import Layout
from lasgd.core.merge import check as check_merge_rule
from lasgd.core.momentum import MIN_FRAGMENTS, check_momentum, default_outer_settings
from lasgd.core.replica import Replica
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError
from lasgd.recording.elastic_outputs import ElasticOutputs
from lasgd.recording.outputs import Outputs, about, check_outputs
from lasgd.recording.trackers import Tracker
from lasgd.rendezvous.lighthouse import ElasticGroup, wait_agreed
from lasgd.runtime.assembly import Connections, assemble
from lasgd.runtime.averaging import Averaging, close_previous_runs
from lasgd.runtime.engine.ddp import MeanGradients
from lasgd.runtime.lifecycle.hyperparameters import HyperparameterOverride
from lasgd.runtime.membership.initial_sync import check_writable, wait_initial_sync
from lasgd.runtime.membership.intra_node_sync import IntraNodeSync
from lasgd.runtime.membership.min_ranks import MinRanksGuard
from lasgd.runtime.membership.node import Node
from lasgd.runtime.seeding import seed_per_rank
from lasgd.runtime.validation import check_budget, check_model, unwrap_optimizers
from lasgd.transport.base import SupportsAllToAll, Transport

MAX_TIMEOUT_S = 30 * 24 * 3600.0
"""Thirty days: far beyond it the system's clocks overflow."""


def attach(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    samples: int | None = None,
    seconds: float | None = None,
    batch_size: int,
    algorithm: str = "lasgd",
    merge: str = "full",
    wire: str = "auto",
    fragments: int | Literal["auto"] = "auto",
    steps_per_round: float = 1.0,
    averages_on: Literal["device", "host"] = "device",
    evaluations: int = 0,
    checkpoints: int = 0,
    checkpoint_every_s: float = 0.0,
    keep_mean: bool = False,
    timeout_s: float = 60.0,
    start_timeout_s: float = 120.0,
    must_match: Mapping[str, Any] | None = None,
    ddp: bool = False,
    algorithm_settings: Mapping[str, Any] | None = None,
    adapt_steps: bool = True,
    group: Transport | None = None,
    lighthouse: str | None = None,
    min_ranks: int = 1,
    wait_for_ranks: bool = False,
    run: str | os.PathLike[str] | None = None,
    trackers: Sequence[str | Tracker] = (),
) -> Averaging:
    """Averages `model` with the models of all other ranks, in the background of an ordinary training loop.

    Call it on every rank, with models of equal structure; all of them then begin with rank 0's values:

        averaging = lasgd.attach(model, optimizer, samples=1_000_000, batch_size=32)
        for x, y in averaging.batches(loader):
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        # here every replica is identical

    Where nodes have several ranks, wrap the model over those of one node, with DistributedDataParallel or fully_shard:
    they then wait for each other in every step, and only nodes are averaged in the background (docs/how-to/multi-gpu.md).

    Ranks whose scripts are seeded alike draw different random numbers from then on: on every rank but 0, torch,
    `random` and NumPy's global generator are seeded anew, from the script's own seeds and the rank. When the run has
    ended, all ranks are seeded alike again.

    Args:
        model: The model. It stays yours, and is changed in place between two local steps.
        optimizer: Its optimizer, or several of them. Any torch optimizer works, except LBFGS.

    Args: The budget, which ends the run for all ranks in the same round
        samples: Samples that all ranks process together. Give either this or `seconds`.
        seconds: Seconds since the start.
        batch_size: Samples of one local step of this rank, of all its micro-batches together.

    Args: How the ranks average
        algorithm: "lasgd", or another of docs/explanation/algorithms.md; "independent" never communicates.
        algorithm_settings: Settings that differ from the algorithm's defaults, such as {"outer_lr": 1.0} for "diloco".
        adapt_steps: Give your optimizer the hyperparameters that suit DistributedDataParallel. Each rank steps with a
            momentum and a learning rate that are worked out from them (lasgd.core.momentum), while `param_groups` keep
            your numbers. With False, ranks step with exactly your numbers, and their mean has no momentum unless you
            give it one, as in algorithm_settings={"outer_momentum": 0.8}. With SGD and five ranks or more, the mean
            also gets a boost (lasgd.core.boost), which algorithm_settings={"boost": 0} switches off.
        merge: The merge rule, see lasgd.core.merge.
        wire: The format in which averages of "lasgd" travel: "fp32", "bf16" or "int8". "auto" takes int8 while
            the bytes of fp32 would make averages late.
        fragments: The number of parts of the model, of which each round averages one. "auto" follows the network's
            delay, with 1 to 20 fragments (4 to 20 with outer momentum).
        steps_per_round: Local steps of the median rank between two rounds, at least. A round comes every 30 s anyway.
        averages_on: With "host", what averaging keeps of a model on a GPU, one to two more copies of the parameters,
            takes the host's memory, so that a GPU that is nearly full still trains.
        ddp: Lets torch's DistributedDataParallel average the gradients of "sync_sgd" during the backward pass. The
            loop then calls `averaging.model(x)`.

    Args: What the run keeps
        evaluations: Number of equal parts of the budget. After each but the last, `evaluation_due` goes up by one.
        checkpoints: Number of equal parts of the budget. After each but the last, `checkpoint_due` goes up by one.
        checkpoint_every_s: `checkpoint_due` also counts up where it has not for so many seconds, and at first sooner:
            after 15 s, 30 s, 1 min and so on. 0: never.
        run: A folder, new or empty, in which rank 0 records the run as `lasgd train` does, for `lasgd watch` and
            `lasgd report`. In an elastic run, the lowest rank of each host does. Needs `pip install 'lasgd[record]'`.
        trackers: Where rank 0 logs the run's figures and what you give to `averaging.log`: "tensorboard", "wandb", or
            an object of yours with `log(numbers, samples)` and `close()`.
        keep_mean: Keeps the latest mean from the start, so that `mean_weights()` never waits for one.

    Args: The other ranks
        timeout_s: Seconds without a finished round, after which the silent ranks are reported.
        start_timeout_s: Seconds in which all ranks must start and finish the first round.
        must_match: Settings of your own that must be equal on all ranks.
        group: The ranks that take part; by default those that torchrun's environment names.
        lighthouse: "HOST:PORT" of the run's lighthouse, if ranks may die, come back and join at any time: see
            docs/how-to/elastic-training.md. By default what LASGD_LIGHTHOUSE says. A rank that joins gets the others' model first.
        min_ranks: An elastic run that has fewer ranks says so.
        wait_for_ranks: With fewer than `min_ranks`, take no further local steps until there are as many again.

    The optimizers keep their own state. Trainable parameters and persistent floating-point buffers are averaged. Frozen
    parameters, integer buffers, and buffers that begin with infinity are not.

    Raises ConfigurationError for what cannot work on this rank, and PeerError if ranks are missing or disagree; both
    before the first local step.
    """
    optimizers = unwrap_optimizers(optimizer)
    close_previous_runs(optimizers)
    _check_numbers(samples, seconds, batch_size, evaluations, checkpoints)
    _check_range(1e-9, 1e6, steps_per_round=steps_per_round)
    _check_range(0, MAX_TIMEOUT_S, checkpoint_every_s=checkpoint_every_s)
    _check_range(1e-3, MAX_TIMEOUT_S, timeout_s=timeout_s, start_timeout_s=start_timeout_s)
    if fragments != "auto" and not _is_whole(fragments, 1):
        raise ConfigurationError(f"fragments should be 'auto' or a whole number from 1 on, got {fragments!r}")
    if averages_on not in ("device", "host"):
        raise ConfigurationError(f"averages_on should be 'device' or 'host', got {averages_on!r}")
    if unnamed := [key for key in must_match or {} if not isinstance(key, str)]:
        raise ConfigurationError(f"must_match takes names of settings as keys, got {unnamed[0]!r}")
    found = registry.find(algorithm, algorithm_settings)
    if ddp and not found.averages_gradients:
        raise ConfigurationError(
            f"ddp=True is for algorithms that average gradients, and {algorithm} averages replicas; leave it out"
        )
    wire_named(wire)
    wire = found.wire(wire)
    check_merge_rule(merge)
    called, lighthouse = model, lighthouse or os.environ.get("LASGD_LIGHTHOUSE")
    if (node := Node.wait_detected(model, start_timeout_s)) is not None:
        _check_for_nodes(found, lighthouse, group)
        model, batch_size = node.module, batch_size * len(node.ranks)
    check_model(model, optimizers)
    check_outputs(run, trackers)
    check_writable(model)
    within, group = _wait_groups(node, group, lighthouse, start_timeout_s)
    is_elastic = isinstance(group, ElasticGroup)
    with ExitStack() as opened:
        opened.push(_told(group.leave))
        if within is not None:
            opened.push(_told(within.leave))
        if is_elastic and not found.supports_elastic:
            raise ConfigurationError(f"{algorithm} needs the same ranks to its end; leave out the lighthouse")
        ranks = max(group.world_size, 2 if is_elastic else 1)
        adapts = adapt_steps and found.supports_outer_momentum and ranks > 1
        hyperparameters = [users for one in optimizers for users in one.param_groups]
        if adapts:
            shares = [model] if node is None else node.trained
            of_mean = default_outer_settings(
                hyperparameters, ranks, _possible(fragments, shares), given=algorithm_settings
            )
            found = registry.find(algorithm, of_mean)
            check_momentum(hyperparameters, found.outer_momentum)
        else:
            found.check_momentum(max((users.get("momentum", 0.0) for users in hyperparameters), default=0))
        if wire == "auto" and not isinstance(group, SupportsAllToAll):
            wire = "fp32"
        paced = {
            "samples": samples,
            "seconds": seconds,
            "wire": wire,
            "steps_per_round": steps_per_round,
            "evaluations": evaluations,
            "checkpoints": checkpoints,
            "checkpoint_every_s": checkpoint_every_s,
        }
        settings = {
            "algorithm": algorithm,
            "merge": merge,
            **paced,
            "fragments": fragments,
            "ddp": ddp,
            "algorithm_settings": {} if found.settings is None else asdict(found.settings),
            "adapt_steps": adapt_steps,
            **(must_match or {}),
        }
        replica = (MeanGradients if ddp else Replica)(
            model if node is None else node.local_shard,
            RankCounters(batch_size, group.rank),
            found.initial_fragments(fragments),
            keeps_mean=found.keeps_mean or is_elastic,
            averages_on_host=averages_on == "host",
        )
        outputs = _open_outputs(group, run, trackers, about(model, optimizers, batch_size) | settings)
        opened.push(_told(lambda _: outputs.close()))
        start_equally = functools.partial(
            wait_initial_sync, group, settings | {"run": run is not None}, model, replica.layout, start_timeout_s
        )
        wait_agreed(group, start_equally, start_timeout_s)
        if samples is not None:
            check_budget(f"samples: {samples:,}", samples, group.world_size, batch_size)
        connections = Connections.wait_opened(group, found, ddp, timeout_s, start_timeout_s)
        if (p2p := connections.p2p) is not None:
            opened.push(_told(lambda _: p2p.leave()))
        cut = {"fragments": found.fragments(fragments), "min_fragments": found.min_fragments}
        run_state = RunState(group.world_size, **paced, **cut)
        run_state.members = group.members
        together = (
            None if node is None or within is None else IntraNodeSync(node, within, replica, run_state, timeout_s)
        )
        parts = assemble(called, optimizers, found, replica, run_state, connections, wire_named(wire), together)
        if keep_mean:
            parts.means.keep()
        if adapts:  # before the hooks of Averaging, which may raise an error after a step
            steps = HyperparameterOverride(optimizers, group.world_size, found.outer_momentum, boost=found.boost)
            parts.all.append(steps)
            parts.membership_callbacks.append(steps.set_members)
        averaging = Averaging(model, optimizers, found, replica, run_state, connections, parts)
        opened.push(_told(averaging.close))
        if together is not None:
            together.forget_by(replica.on_recovery)
        parts.all.extend(outputs.parts(model, averaging))
        if is_elastic and min_ranks > 1:
            averaging.min_ranks_guard = MinRanksGuard(
                min_ranks, wait_for_ranks, lambda said: parts.metrics_logger.note(said)
            )
            parts.membership_callbacks.append(averaging.min_ranks_guard.set_members)
        seed_per_rank(group.rank, averaging)
        if is_elastic and group.is_joining:
            averaging.wait_joined(start_timeout_s)
        return averaging


def _told(leave: Callable[[str], None]) -> Callable[..., None]:
    """For an ExitStack: calls `leave` with the reason if the block ends with an error, and does nothing otherwise."""

    def on_exit(kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if kind is not None:
            leave(f"{kind.__name__}: {error}")

    return on_exit


def _possible(fragments: int | Literal["auto"], shares: Sequence[nn.Module]) -> int | Literal["auto"]:
    """Returns `fragments`, or fewer than MIN_FRAGMENTS if one of the model's `shares` has too few rows for more."""
    fewest = min((len(Layout(share).cut(MIN_FRAGMENTS)) for share in shares), default=MIN_FRAGMENTS)
    return fragments if fewest == MIN_FRAGMENTS else fewest


def _check_for_nodes(algorithm: Algorithm, lighthouse: str | None, group: Transport | None) -> None:
    """Raises ConfigurationError for what does not work where the ranks of a node train together."""
    if not algorithm.supports_fragments:  # the ranks of a node divide the model among them
        raise ConfigurationError(
            f"{algorithm.name} averages whole replicas; only lasgd averages nodes of several ranks"
        )
    if lighthouse or group:
        raise ConfigurationError(
            "nodes of several ranks find each other by torch's process group; leave out lighthouse, LASGD_LIGHTHOUSE "
            "and group"
        )


def _wait_groups(
    node: Node | None, group: Transport | None, lighthouse: str | None, timeout_s: float
) -> tuple[Transport | None, Transport]:
    """Returns the ranks of this node, if there are several, and those that this rank averages with."""
    if node is not None:
        return node.wait_groups(timeout_s)
    if group is not None:
        return None, group
    if lighthouse:
        return None, ElasticGroup.wait_entered(lighthouse, timeout_s)
    from lasgd.transport import gloo_transport as c10d

    return None, c10d.connect(timeout_s)


def _open_outputs(
    group: Transport, run: str | os.PathLike[str] | None, trackers: Sequence[str | Tracker], settings: Mapping[str, Any]
) -> Outputs | ElasticOutputs:
    if isinstance(group, ElasticGroup):
        return ElasticOutputs(run, trackers, group.address, settings)
    return Outputs(run, trackers, group.rank, settings)


def _check_numbers(
    samples: int | None, seconds: float | None, batch_size: int, evaluations: int, checkpoints: int
) -> None:
    if (samples is None) == (seconds is None):
        raise ConfigurationError("give the budget as samples or as seconds: one of the two")
    if seconds is not None:
        _check_range(1e-3, MAX_TIMEOUT_S, seconds=seconds)
    least = {"batch_size": (batch_size, 1), "evaluations": (evaluations, 0), "checkpoints": (checkpoints, 0)}
    if samples is not None:
        least = {"samples": (samples, 1), **least}
    for name, (value, smallest) in least.items():
        if not _is_whole(value, smallest):
            raise ConfigurationError(f"{name} should be a whole number from {smallest} on, got {value!r}")


def _is_whole(value: Any, least: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= least


def _check_range(least: float, most: float, **numbers: float) -> None:
    for name, value in numbers.items():
        if not isinstance(value, int | float) or isinstance(value, bool) or not least <= value <= most:
            raise ConfigurationError(f"{name} should be a number from {least:g} to {most:,.0f}, got {value!r}")
