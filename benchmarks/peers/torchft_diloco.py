"""torchft's DiLoCo: an outer Nesterov optimizer uses the update of `sync_every` local steps as its
gradient.

Follows torchft's train_diloco.py. With `fragments` and `delay` it is Streaming DiLoCo, which
synchronizes one fragment at a time and overlaps its all-reduce with `delay` local steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice

import torch
from torch import nn

from lasgd.common.errors import ConfigurationError
from peers.common import PeerRun, steps_for
from peers.torchft_manager import start_manager, time_step_hook


@dataclass(frozen=True)
class Options:
    """The options of DiLoCo.

    The outer learning rate and momentum default to the values of the paper.
    """

    sync_every: int = 20
    """Local steps in which every fragment is synchronised once."""
    fragments: int = 2
    """The number of model fragments, which are synchronized in turn."""
    delay: int = 5
    """The local steps that overlap with a fragment's all-reduce (`fragment_sync_delay`); 0 blocks.
    """
    alpha: float = 0.5
    """The weight of the local parameters when a fragment's result is merged
    (`fragment_update_alpha`)."""
    outer_lr: float = 0.7
    outer_momentum: float = 0.9


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until the budget is used, ending with an outer step."""
    optimizer = run.optimizer()
    groups = split_model(run.model, options.fragments)
    period = options.sync_every // len(groups)
    if options.sync_every % len(groups) or not 0 <= options.delay < period:
        raise ConfigurationError(
            f"--sync-every {options.sync_every} --delay {options.delay} with {len(groups)} "
            "fragments: torchft needs sync-every to be a multiple of the fragments' number, and "
            "delay to be less than sync-every divided by it."
        )
    outer = [
        torch.optim.SGD(
            group.parameters(), lr=options.outer_lr, momentum=options.outer_momentum, nesterov=True
        )
        for group in groups
    ]
    steps = steps_for(
        run.budget,
        run.global_batch_size,
        sync_every=options.sync_every,
        first_sync=options.sync_every,
    )
    with start_manager(run, run.model, {"inner": optimizer}) as manager:
        from torchft.local_sgd import DiLoCo

        diloco = DiLoCo(
            manager,
            groups,
            optimizer,
            outer,
            sync_every=options.sync_every,
            fragment_sync_delay=options.delay,
            fragment_update_alpha=options.alpha,
        )
        with time_step_hook(run, optimizer, diloco):
            for batch in islice(run.batches(), steps):
                run.gradient(run.model, batch)
                run.update(optimizer)
                run.record_step(may_snapshot=(run.counts.local_steps + 1) % period == 0)
        run.stop_clock()
        run.counts.rounds = manager.current_step()
    lost = steps // period - run.counts.rounds
    if lost:
        run.counts.notes.append(f"{lost} of torchft's synchronisations were not committed")


def split_model(model: nn.Module, fragments: int) -> list[nn.Module]:
    """Splits the model's layers into at most `fragments` consecutive groups of similar size."""
    total = sum(parameter.numel() for parameter in model.parameters())
    groups: list[list[nn.Module]] = [[]]
    offset = 0
    for layer in _layers(model):
        elements = sum(parameter.numel() for parameter in layer.parameters())
        remaining = len(groups) * total / fragments - offset
        if groups[-1] and len(groups) < fragments and abs(remaining) <= abs(remaining - elements):
            groups.append([])
        groups[-1].append(layer)
        offset += elements
    return [nn.ModuleList(group) for group in groups]


def _layers(module: nn.Module) -> list[nn.Module]:
    """Returns the smallest submodules that together hold all parameters, in order."""
    if not any(True for _ in module.parameters()):
        return []
    if any(True for _ in module.parameters(recurse=False)):
        return [module]
    return [layer for child in module.children() for layer in _layers(child)]
