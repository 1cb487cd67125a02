"""The models and the data of train.py."""

import math
from pydoc_data.topics import topics

import numpy as np
import torch
from torch import nn
from torch.nn import functional

HEAD_WIDTH = 64
VALIDATION_BATCHES = 16
CLASSES = 32


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.attention_out = nn.Linear(width, width)
        self.mlp_norm = nn.LayerNorm(width)
        self.mlp_in = nn.Linear(width, 4 * width)
        self.mlp_out = nn.Linear(4 * width, width)

    def forward(self, x):
        qkv = self.qkv(self.attention_norm(x)).unflatten(-1, (3, -1, HEAD_WIDTH))
        query, key, value = qkv.permute(2, 0, 3, 1, 4)
        found = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(found.transpose(1, 2).flatten(2))
        return x + self.mlp_out(functional.gelu(self.mlp_in(self.mlp_norm(x))))


class Gpt(nn.Module):
    """GPT-2's tensors and initialization."""

    def __init__(self, layers, width, vocabulary, length):
        super().__init__()
        self.token = nn.Embedding(vocabulary, width)
        self.position = nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if name.endswith("out.weight"):
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * layers))
            elif parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens):
        x = self.norm(self.blocks(self.token(tokens) + self.position.weight[: tokens.shape[1]]))
        return functional.linear(x, self.token.weight)


class Text:
    """A GPT with AdamW and clipping. Without a file of tokens, it reads Python's manual."""

    max_norm = 1.0

    def __init__(self, arguments, device):
        with device:
            self.module = Gpt(*arguments.gpt, arguments.length).to(device)
        if arguments.tokens:
            tokens = torch.from_numpy(np.load(arguments.tokens))
        else:
            tokens = torch.tensor(list("".join(topics.values()).encode()))
        rows = tokens.unfold(0, arguments.length + 1, arguments.length + 1).contiguous().to(device)
        held_out = VALIDATION_BATCHES * arguments.validation_batch
        # Rows from all over the first twentieth are those of many files.
        boundary = max(held_out, len(rows) // 20)
        self._validation = rows[: boundary : boundary // held_out][:held_out]
        self._training = rows[boundary:]
        self._lr = arguments.lr

    def create_optimizer(self):
        parameters = list(self.module.parameters())
        groups = [
            {"params": [each for each in parameters if each.dim() == 2], "weight_decay": 0.1},
            {"params": [each for each in parameters if each.dim() < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, self._lr, betas=(0.9, 0.95), fused=True)

    def draw(self, size):
        chosen = torch.randint(len(self._training), (size,), device=self._training.device)
        return self._split(self._training[chosen])

    def validation_batches(self):
        return map(self._split, self._validation.chunk(VALIDATION_BATCHES))

    def _split(self, rows):
        return rows[:, :-1].long(), rows[:, 1:].long()


class Images:
    """A model of timm with SGD. Each image is the random pattern of its class, with noise."""

    max_norm = None

    def __init__(self, arguments, device):
        import timm

        with device:
            self.module = timm.create_model(arguments.timm)
        self.module.to(device, memory_format=torch.channels_last)
        self._patterns = torch.randn(CLASSES, 3, arguments.side, arguments.side, device=device)
        self._validation = self.draw(arguments.validation_batch)

    def create_optimizer(self):
        return torch.optim.SGD(self.module.parameters(), 0.05, momentum=0.9, weight_decay=1e-4)

    def draw(self, size):
        labels = torch.randint(CLASSES, (size,), device=self._patterns.device)
        images = self._patterns[labels]
        images += torch.randn_like(images)
        return images.contiguous(memory_format=torch.channels_last), labels

    def validation_batches(self):
        return [self._validation]
