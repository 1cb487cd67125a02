"""A language model in the style of nanoGPT: random batches, a hand-written schedule and gradient
accumulation.
"""

import math

import tasks
import torch
from torch import nn

ACCUMULATION, WARM_UP_STEPS = 2, 10


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(tasks.VOCABULARY, 32)
        self.positions = nn.Embedding(tasks.CONTEXT, 32)
        self.block = nn.TransformerEncoderLayer(
            32, 2, 64, dropout=0.0, batch_first=True, norm_first=True
        )
        self.head = nn.Linear(32, tasks.VOCABULARY)

    def forward(self, rows):
        inputs, targets = rows[:, :-1], rows[:, 1:]
        mask = nn.Transformer.generate_square_subsequent_mask(inputs.shape[1])
        hidden = self.block(self.tokens(inputs) + self.positions.weight[:-1], mask)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), targets.flatten())


options = tasks.parse_options()
train_rows, validation_rows = tasks.markov_tokens(options.samples + 1000).split(
    [options.samples, 1000]
)
model, pad = Transformer(), tasks.StepPadding(options.step_s)
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
scaler = torch.amp.GradScaler("cpu")
steps = 50 * options.epochs

for step in range(steps + 1):
    if step % 50 == 0:
        model.eval()
        with torch.no_grad():
            loss = model(validation_rows).item()
        model.train()
        print(f"step {step}: validation loss {loss:.4f}")
        torch.save(model.state_dict(), "model.pt")
    for group in optimizer.param_groups:
        group["lr"] = 0.005 * min((step + 1) / WARM_UP_STEPS, 1 + math.cos(math.pi * step / steps))
    for _ in range(ACCUMULATION):
        rows = train_rows[torch.randint(len(train_rows), (options.batch_size // ACCUMULATION,))]
        scaler.scale(model(rows) / ACCUMULATION).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    pad()
tasks.write_result(loss=loss)
