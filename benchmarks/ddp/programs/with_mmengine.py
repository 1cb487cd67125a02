"""mmengine's wrapper for GANs bypasses DDP's constructor, and wraps each network by itself.

As in pix2pix, the generator has a supervised loss beside the adversarial one, which is reported.
"""

import torch
import torch.distributed as dist
from clusters import HELD_OUT, SEED, draw, mlp, pad_step
from mmengine.model import BaseModel, MMSeparateDistributedDataParallel
from mmengine.optim import OptimWrapper, OptimWrapperDict
from torch import nn
from torch.nn.functional import cross_entropy, one_hot, softplus


class Gan(BaseModel):
    def __init__(self):
        super().__init__()
        self.generator = mlp()
        self.critic = nn.Sequential(nn.Linear(42, 256), nn.ReLU(), nn.Linear(256, 1))

    def forward(self, x):
        return self.generator(x)

    def train_step(self, data, optimizers):
        x, y = data
        logits = self.generator(x)
        fake = torch.cat([x, logits.softmax(1)], 1)
        scores = self.critic(torch.cat([torch.cat([x, one_hot(y, 10)], 1), fake.detach()]))
        optimizers["critic"].zero_grad()
        optimizers["critic"].update_params(
            softplus(-scores[:64]).mean() + softplus(scores[64:]).mean()
        )
        loss = cross_entropy(logits, y) + 0.1 * softplus(-self.critic(fake)).mean()
        optimizers["generator"].update_params(loss)
        return {}


dist.init_process_group("gloo")
torch.manual_seed(SEED)
model = MMSeparateDistributedDataParallel(Gan())
networks = {"generator": model.module.generator, "critic": model.module.critic}
optimizers = {
    name: torch.optim.Adam(each.parameters(), 0.01, (0.5, 0.999)) for name, each in networks.items()
}
schedules = [torch.optim.lr_scheduler.CosineAnnealingLR(each, 300) for each in optimizers.values()]
wrappers = OptimWrapperDict(**{name: OptimWrapper(each) for name, each in optimizers.items()})
for _ in range(300):
    pad_step()
    model.train_step(draw(64), wrappers)
    for schedule in schedules:
        schedule.step()
with torch.no_grad():
    print(f"FINAL loss {cross_entropy(networks['generator'](HELD_OUT[0]), HELD_OUT[1]):.4f}")
dist.destroy_process_group()
