"""A training loop with `lasgd.attach`, which resumes from the checkpoints in the folder `run`."""

import argparse

import task
import torch
from torch.utils.data import DataLoader

import lasgd

parser = argparse.ArgumentParser()
task.add_options(parser)
parser.add_argument("--wire", required=True)
options = parser.parse_args()

torch.manual_seed(options.seed)
data = task.TRAINING_SET
loader = DataLoader(data, task.BATCH_SIZE, sampler=lasgd.ElasticSampler(data))
model = task.create_model()
optimizer = torch.optim.SGD(model.parameters(), lr=task.LR, momentum=0.9)
config = lasgd.AveragingConfig(wire=options.wire)
samples = options.epochs * len(data)
averaging = lasgd.attach(
    model, optimizer, samples=samples, batch_size=task.BATCH_SIZE, config=config, run="run"
)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: max(0, 1 - averaging.progress))
start = {"loss": task.validation_loss(model), "progress": averaging.progress}
for x, y in averaging.batches(loader):
    task.step(model, optimizer, x, y)
    scheduler.step()
stats = averaging.stats()
task.write_result(
    model, start=start, wire=stats.wire, rounds=stats.rounds, share=stats.own.samples / samples
)
