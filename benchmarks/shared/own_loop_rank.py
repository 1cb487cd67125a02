"""One rank of own_loop.py: runs examples/gpt.py as it is, or its plain script with torch's DistributedDataParallel.

`torchrun own_loop_rank.py FOLDER` reads FOLDER/asked.json and writes FOLDER/<rank>.json.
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

import lasgd
from lasgd.lab.emulation.padded_transport import EmulatedLink, PaddedTransport
from lasgd.transport import gloo_transport as c10d

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
START_TIMEOUT_S = 60.0

WITH_SGD = {
    "torch.optim.AdamW(model.parameters(), lr=args.lr, weight_decay=0.1)": (
        "torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)"
    )
}
WITH_DDP = {"model = GPT()": "model = nn.parallel.DistributedDataParallel(GPT())"}
"""What DDP's documentation asks of a script, beside the process group."""


@dataclass(frozen=True)
class Asked:
    """What a run is to do."""

    optimizer: str
    options: list[str]
    """Of the script."""
    seed: int = 0
    ddp: bool = False
    """DistributedDataParallel instead of `lasgd.attach`."""
    round_s: float | None = None
    """Seconds that an all-reduce of the whole model takes at least."""
    attach: dict[str, Any] = field(default_factory=dict)
    """Settings of `lasgd.attach` that differ from the defaults."""


@dataclass(frozen=True)
class Answer:
    """What came of a run on one rank."""

    loss: float
    """On the whole test text, in nats a character."""
    step_s: float = 0.0
    """Median time of the latest local steps; 0 with DistributedDataParallel."""
    staleness_steps: float = 0.0
    """Mean."""


def script_of(asked: Asked) -> tuple[Path, str]:
    """The script, and its text with the changes that were asked for."""
    script = EXAMPLES / ("plain" if asked.ddp else ".") / "gpt.py"
    text = script.read_text(encoding="utf-8")
    changes = (WITH_DDP if asked.ddp else {}) | (WITH_SGD if asked.optimizer == "sgd" else {})
    for before, after in changes.items():
        assert text.count(before) == 1, f"{script} no longer says {before!r}"
        text = text.replace(before, after)
    return script, text


def run(asked: Asked) -> Answer:
    """Trains. Every rank draws its own batches, and the model's first values are rank 0's."""
    torch.set_num_threads(1)
    torch.manual_seed(1000 * asked.seed + int(os.environ["RANK"]))
    if asked.ddp:
        torch.distributed.init_process_group("gloo")
    else:
        lasgd.attach = attach_over_slow_links(asked)
    script, text = script_of(asked)
    sys.argv = [str(script), *asked.options]
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, script, "exec"), names)
    loss = test_loss(names)
    if asked.ddp:
        torch.distributed.destroy_process_group()
        return Answer(loss)
    counters = names["averaging"].counters
    return Answer(loss, counters.step_s, counters.staleness.mean_steps)


def attach_over_slow_links(asked: Asked) -> Any:
    """`lasgd.attach`, with what was asked for."""
    attach = lasgd.attach

    def attached(model: nn.Module, *given: Any, **settings: Any) -> lasgd.Averaging:
        group: Any = c10d.connect(START_TIMEOUT_S)
        if asked.round_s is not None:
            n_bytes = sum(parameter.nbytes for parameter in model.parameters())
            link = EmulatedLink(world_size=group.world_size, vector_bytes=n_bytes, round_s=asked.round_s)
            group = PaddedTransport(group, link)
        return attach(model, *given, group=group, **settings, **asked.attach)

    return attached


@torch.no_grad()
def test_loss(names: dict[str, Any]) -> float:
    """The loss on the whole test text, where the script itself draws some of it."""
    model, text, width = names["model"], names["test_text"], names["args"].context + 1
    model = getattr(model, "module", model)  # without DistributedDataParallel
    windows = text[: len(text) // width * width].view(-1, width)
    losses = [names["loss_of"](model, part[:, :-1], part[:, 1:]).item() * len(part) for part in windows.split(64)]
    return sum(losses) / len(windows)


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    answer = run(Asked(**json.loads((folder / "asked.json").read_text())))
    (folder / f"{os.environ['RANK']}.json").write_text(json.dumps(asdict(answer)))
