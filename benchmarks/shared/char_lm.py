"""A small language-modeling task: a character transformer with 0.43 M parameters learns Python's
help texts.
"""

import functools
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
def help_tokens() -> Tensor:
    """Returns the characters of `help_texts` as consecutive integers from 0, (N,)."""
    code_points = torch.tensor([ord(character) for character in help_texts()])
    _, tokens = code_points.unique(return_inverse=True)
    return tokens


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
