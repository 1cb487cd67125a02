"""Trains a character transformer with Lightning's DDP strategy, and prints its held-out loss."""

import argparse
import os

import lightning
import torch
from torch.nn import functional
from torch.utils.data import DataLoader

from shared.char_lm import CONTEXT, WIDTH, CharTransformer, help_tokens

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lr", type=float)
parser.add_argument("--seed", type=int)
parser.add_argument("--batch-size", type=int)
parser.add_argument("--steps", type=int, default=400)
args = parser.parse_args()


class LanguageModel(lightning.LightningModule):
    def __init__(self, alphabet):
        super().__init__()
        self.network = CharTransformer(alphabet, WIDTH)

    def forward(self, rows):
        logits = self.network(rows[:, :-1])
        return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())

    def training_step(self, rows):
        loss = self(rows)
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), args.lr)
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, args.lr, args.steps, pct_start=0.1, cycle_momentum=False
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


lightning.seed_everything(args.seed)
tokens = help_tokens()
training, held_out = tokens.tensor_split([9 * len(tokens) // 10])
model = LanguageModel(int(tokens.max()) + 1)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp" if "LOCAL_WORLD_SIZE" in os.environ else "auto",
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
    num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", 1)),
    max_steps=args.steps,
    gradient_clip_val=1.0,
)
trainer.fit(model, DataLoader(training.unfold(0, CONTEXT + 1, 7), args.batch_size, shuffle=True))
if trainer.is_global_zero:
    with torch.no_grad():
        print(f"FINAL {model(held_out.unfold(0, CONTEXT + 1, CONTEXT)):.4f}")
