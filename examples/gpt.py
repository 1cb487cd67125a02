"""Trains a small character-level GPT on Python's built-in documentation.

torchrun --nproc-per-node 2 gpt.py
    takes a minute
torchrun --nproc-per-node 2 gpt.py --steps 300
    takes a few seconds; too short to generate readable text
"""

import argparse
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn import functional

import lasgd

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--batch-size", type=int, default=16)
parser.add_argument("--context", type=int, default=32, help="context length in characters")
parser.add_argument("--width", type=int, default=64)
parser.add_argument("--layers", type=int, default=4)
parser.add_argument("--lr", type=float, default=4e-3)
args = parser.parse_args()

text = "\n".join(topics.values())
alphabet = sorted(set(text))
token_of = {character: token for token, character in enumerate(alphabet)}
tokens = torch.tensor([token_of[character] for character in text])
train_text, test_text = tokens.tensor_split([len(tokens) * 9 // 10])


def draw_batch(text):
    """Returns a batch of random windows of the text and their next-character targets."""
    begins = torch.randint(len(text) - args.context, (args.batch_size, 1))
    windows = text[begins + torch.arange(args.context + 1)]
    return windows[:, :-1], windows[:, 1:]


class Block(nn.Module):
    """A transformer block: causal self-attention followed by an MLP."""

    def __init__(self, width, heads=4):
        super().__init__()
        self.heads = heads
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        query, key, value = self.qkv(x).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        found = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(found.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    """A decoder-only transformer that predicts the next character."""

    def __init__(self):
        super().__init__()
        self.token = nn.Embedding(len(alphabet), args.width)
        self.position = nn.Embedding(args.context, args.width)
        self.blocks = nn.Sequential(*(Block(args.width) for _ in range(args.layers)))
        self.out = nn.Sequential(nn.LayerNorm(args.width), nn.Linear(args.width, len(alphabet)))

    def forward(self, x):
        return self.out(self.blocks(self.token(x) + self.position.weight[: x.shape[1]]))


def loss_of(model, x, y):
    return functional.cross_entropy(model(x).flatten(0, 1), y.flatten())


@torch.no_grad()
def test_loss(model, batches=50):
    return sum(loss_of(model, *draw_batch(test_text)).item() for _ in range(batches)) / batches


@torch.no_grad()
def sample(model, length=200):
    text = tokens[:1]
    for _ in range(length):
        chances = model(text[None, -args.context :])[0, -1].softmax(0)
        text = torch.cat([text, torch.multinomial(chances, 1)])
    return "".join(alphabet[token] for token in text)


model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, weight_decay=0.1)
averaging = lasgd.attach(
    model, optimizer, samples=args.steps * args.batch_size, batch_size=args.batch_size
)

for step in averaging.batches(range(args.steps)):
    if step % 200 == 0:
        print(f"step {step}: test loss {test_loss(averaging.mean_model()):.3f}")
    loss = loss_of(model, *draw_batch(train_text))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

print(f"at the end: test loss {test_loss(model, batches=100):.3f}")
print(sample(model))
