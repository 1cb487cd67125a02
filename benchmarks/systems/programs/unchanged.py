"""An ordinary training program, which does not know of lasgd."""

import argparse
import os
import time

import task
import torch
from torch.utils.data import DataLoader


def main():
    parser = argparse.ArgumentParser()
    task.add_options(parser)
    parser.add_argument("--workers", type=int, default=0)
    options = parser.parse_args()
    torch.manual_seed(options.seed)
    loader = DataLoader(
        task.TRAINING_SET,
        task.BATCH_SIZE,
        shuffle=True,
        num_workers=options.workers,
        persistent_workers=options.workers > 0,
    )
    model = task.create_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=task.LR, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))
    for _ in range(options.epochs):
        for x, y in loader:
            task.step(model, optimizer, x, y)
            scheduler.step()
            # Whoever runs the program can make it last for as long as they need.
            if os.path.exists("slow"):
                print("a slow step", flush=True)
                time.sleep(0.5 * len(x) / task.BATCH_SIZE)
    task.write_result(model)


if __name__ == "__main__":
    main()
