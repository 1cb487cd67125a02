"""An ordinary DDP program, which is averaged although its link is fast."""

import argparse
import os

import task
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

os.environ["LASGD_DDP"] = "averaging"
parser = argparse.ArgumentParser()
task.add_options(parser)
options = parser.parse_args()
torch.manual_seed(options.seed)
dist.init_process_group("gloo")
sampler = DistributedSampler(task.TRAINING_SET, seed=options.seed)
loader = DataLoader(task.TRAINING_SET, task.BATCH_SIZE, sampler=sampler)
model = torch.nn.parallel.DistributedDataParallel(task.create_model())
optimizer = torch.optim.SGD(model.parameters(), lr=task.LR, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))
for epoch in range(options.epochs):
    sampler.set_epoch(epoch)
    for x, y in loader:
        task.step(model, optimizer, x, y)
        scheduler.step()
    dist.barrier()
task.write_result(model.module)
dist.destroy_process_group()
