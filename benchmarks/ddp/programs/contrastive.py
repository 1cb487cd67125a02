"""Trains two towers to match two views of the same sample, as CLIP does.

NEGATIVES is "gathered" (from all ranks, the default) or "local". It prints the share of held-out
samples whose partner is not found among 1,000, and the held-out loss.
"""

import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy, normalize

SEED = int(os.environ.get("SEED", 0))
STEP_S = float(os.environ.get("STEP_MS", 30)) / 1000
STEPS = 600

dist.init_process_group("gloo")
rank = dist.get_rank()
fixed = torch.Generator().manual_seed(0)
own = torch.Generator().manual_seed(1 + 100 * SEED + rank)
mixing = torch.randn(2, 12, 48, generator=fixed) / 2


def draw(count, generator):
    """Returns two noisy, nonlinear views of `count` latent vectors: (2, count, 48)."""
    latent = torch.randn(count, 12, generator=generator)
    return (latent @ mixing).sin() + 0.3 * torch.randn(2, count, 48, generator=generator)


class Towers(nn.ModuleList):
    def forward(self, views):
        return torch.stack([normalize(tower(x)) for tower, x in zip(self, views, strict=True)])


def contrast(features):
    logits = 14 * features[0] @ features[1].T
    labels = torch.arange(len(logits))
    return (cross_entropy(logits, labels) + cross_entropy(logits.T, labels)) / 2


torch.manual_seed(SEED)
towers = Towers(nn.Sequential(nn.Linear(48, 512), nn.ReLU(), nn.Linear(512, 32)) for _ in range(2))
model = nn.parallel.DistributedDataParallel(towers)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
for _ in range(STEPS):
    features = model(draw(32, own))
    if os.environ.get("NEGATIVES") != "local":
        parts = [torch.empty_like(features) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, features.detach())
        parts[rank] = features
        features = torch.cat(parts, dim=1)
    optimizer.zero_grad()
    time.sleep(STEP_S)
    contrast(features).backward()
    optimizer.step()
    schedule.step()

with torch.no_grad():
    held_out = [towers(draw(1000, fixed)) for _ in range(10)]
    found = [(first @ second.T).argmax(1) == torch.arange(1000) for first, second in held_out]
    print(f"FINAL error {1 - torch.cat(found).float().mean():.4f}")
    print(f"FINAL loss {sum(map(contrast, held_out)) / len(held_out):.4f}")
dist.destroy_process_group()
