"""A small language-modeling task: a character transformer with 0.43 M parameters learns Python's
help texts.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn

CONTEXT, WIDTH = 32, 128


def help_texts() -> str:
    """Returns the texts of Python's `help()` topics, which differ a little between versions of
    Python.
    """
    return "".join(topics[name] for name in sorted(topics))


@functools.cache
def _characters() -> Tensor:
    return torch.tensor([ord(character) for character in help_texts()]).unique(return_inverse=True)[
        1
    ]


class CharTransformer(nn.Module):
    """A causal transformer with two layers, which maps tokens (B, T) to logits (B, T, alphabet)."""

    def __init__(self, alphabet: int, width: int):
        super().__init__()
        self.tokens = nn.Embedding(alphabet, width)
        self.positions = nn.Embedding.from_pretrained(
            0.3 * torch.randn(CONTEXT, width), freeze=False
        )
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Linear(width, alphabet)
        self.register_buffer(
            "mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT), persistent=False
        )

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the logits of the next token at every position."""
        x = self.tokens(tokens) + self.positions.weight
        for layer in self.layers:
            x = layer(x, src_mask=self.mask, is_causal=True)
        return self.head(x)


@dataclass(frozen=True)
class CharTask:
    """The model, data and training recipe. The last tenth of the text is held out."""

    width: int = WIDTH
    context: int = CONTEXT
    batch_size: int = 8
    lr: float = 4e-3
    """The peak learning rate for DDP on four ranks."""
    weight_decay: float = 0.05
    step_s: float = 0.1
    """The duration to which a step with `batch_size` samples is padded."""

    def tokens(self) -> Tensor:
        """Returns the whole text, (N,)."""
        return _characters()

    def model(self, seed: int) -> nn.Module:
        """Returns the initial model, which is the same on all ranks."""
        torch.manual_seed(seed)
        return CharTransformer(int(self.tokens().max()) + 1, self.width)

    def optimizer(
        self, model: nn.Module, lr: float | None = None, beta1: float = 0.9
    ) -> torch.optim.Optimizer:
        """Returns AdamW with the peak learning rate `lr`, by default that of the task."""
        return torch.optim.AdamW(
            model.parameters(),
            lr or self.lr,
            (beta1, 0.999),
            weight_decay=self.weight_decay,
            fused=True,
        )

    def logits(self, model: nn.Module, tokens: Tensor) -> Tensor:
        """Runs the forward pass."""
        return model(tokens)

    def loss(
        self,
        model: nn.Module,
        generator: torch.Generator,
        batch_size: int,
        is_held_out: bool = False,
    ) -> Tensor:
        """Returns the cross-entropy on a random batch, in nats per token."""
        text = self.tokens().tensor_split([len(self.tokens()) * 9 // 10])[is_held_out]
        starts = torch.randint(len(text) - self.context - 1, (batch_size, 1), generator=generator)
        indices = starts + torch.arange(self.context)
        return nn.functional.cross_entropy(
            self.logits(model, text[indices]).flatten(0, 1), text[indices + 1].flatten()
        )
