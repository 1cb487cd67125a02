"""One rank of own_loop.py: runs examples/gpt.py unchanged, or its plain version with
DistributedDataParallel.

`torchrun own_loop_rank.py FOLDER` reads FOLDER/config.json and writes FOLDER/<rank>.json.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from attach_options import attach_arguments
from lasgd.emulation.cluster.spec import ClusterSpec
from lasgd.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.library.communication.rendezvous.torchrun import wait_transport

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
START_TIMEOUT_S = 60.0

WITH_SGD = {
    "torch.optim.AdamW(model.parameters(), lr=args.lr, weight_decay=0.1)": (
        "torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)"
    )
}
WITH_DDP = {"model = GPT()": "model = nn.parallel.DistributedDataParallel(GPT())"}
"""The source replacement that wraps the model in DDP."""


@dataclass(frozen=True)
class RunConfig:
    """The configuration of one training run of the GPT example."""

    optimizer: str
    options: list[str]
    """The command-line options of the script."""
    seed: int = 0
    ddp: bool = False
    """DistributedDataParallel instead of `lasgd.attach`."""
    round_s: float | None = None
    """The minimum duration of an all-reduce of the whole model."""
    attach: dict[str, Any] = field(default_factory=dict)
    """Settings of `lasgd.attach` that differ from the defaults."""


@dataclass(frozen=True)
class RankResult:
    """The measurements of one rank after training the GPT example."""

    loss: float
    """The loss on the whole test text, in nats per character."""
    step_s: float = 0.0
    """Median time of the latest local steps; 0 with DistributedDataParallel."""
    staleness_steps: float = 0.0
    """The mean staleness of the averages, in local steps."""


def patch_script(run_config: RunConfig) -> tuple[Path, str]:
    """Returns the script's path and source, patched for the configured optimizer and DDP."""
    script = EXAMPLES / ("plain" if run_config.ddp else ".") / "gpt.py"
    text = script.read_text(encoding="utf-8")
    changes = (WITH_DDP if run_config.ddp else {}) | (
        WITH_SGD if run_config.optimizer == "sgd" else {}
    )
    for before, after in changes.items():
        assert text.count(before) == 1, f"{script} no longer contains {before!r}"
        text = text.replace(before, after)
    return script, text


def run(run_config: RunConfig) -> RankResult:
    """Trains this rank. Each rank draws its own batches and starts from the weights of rank 0."""
    torch.set_num_threads(1)
    torch.manual_seed(1000 * run_config.seed + int(os.environ["RANK"]))
    if run_config.ddp:
        torch.distributed.init_process_group("gloo")
    else:
        lasgd.attach = attach_over_slow_links(run_config)
    script, text = patch_script(run_config)
    sys.argv = [str(script), *run_config.options]
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, script, "exec"), namespace)
    loss = test_loss(namespace)
    if run_config.ddp:
        torch.distributed.destroy_process_group()
        return RankResult(loss)
    counters = namespace["averaging"].runtime.counters
    return RankResult(loss, counters.step_s, counters.staleness.mean_steps)


def attach_over_slow_links(run_config: RunConfig) -> Any:
    """Returns a wrapper of `lasgd.attach` that applies the configured link delay and options."""
    attach = lasgd.attach

    def attach_with_delay(model: nn.Module, *args: Any, **settings: Any) -> lasgd.Averaging:
        group: Any = wait_transport(START_TIMEOUT_S)
        if run_config.round_s is not None:
            n_bytes = sum(parameter.nbytes for parameter in model.parameters())
            link = EmulatedLink(ClusterSpec(round_s=run_config.round_s), group.world_size, n_bytes)
            group = DelayedTransport(group, link)
        return attach(
            model, *args, group=group, **attach_arguments(**settings, **run_config.attach)
        )

    return attach_with_delay


@torch.no_grad()
def test_loss(namespace: dict[str, Any]) -> float:
    """Returns the loss on the whole test text, given the globals of the script, which only
    evaluates a sample.
    """
    model, text, width = namespace["model"], namespace["test_text"], namespace["args"].context + 1
    model = getattr(model, "module", model)  # without DistributedDataParallel
    windows = text[: len(text) // width * width].view(-1, width)
    losses = [
        namespace["loss_of"](model, batch[:, :-1], batch[:, 1:]).item() * len(batch)
        for batch in windows.split(64)
    ]
    return sum(losses) / len(windows)


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    result = run(RunConfig(**json.loads((folder / "config.json").read_text())))
    (folder / f"{os.environ['RANK']}.json").write_text(json.dumps(asdict(result)))
