"""Ignite's `auto_model` wraps a model only for a backend whose name it knows."""

import ignite.distributed as idist
import torch
from clusters import HELD_OUT, SEED, draw, mlp, pad_step
from ignite.engine import Events, create_supervised_trainer
from torch.nn.functional import cross_entropy

with idist.Parallel(backend="gloo"):
    torch.manual_seed(SEED + 100 * idist.get_rank())
    network = mlp()
    model = idist.auto_model(network)
    optimizer = idist.auto_optim(torch.optim.AdamW(model.parameters(), 0.01))
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)
    trainer = create_supervised_trainer(model, optimizer, cross_entropy)
    trainer.add_event_handler(Events.ITERATION_STARTED, pad_step)
    trainer.add_event_handler(Events.ITERATION_COMPLETED, lambda: schedule.step())
    trainer.run([draw(64) for _ in range(300)])
    print(f"FINAL loss {cross_entropy(network(HELD_OUT[0]), HELD_OUT[1]):.4f}")
