"""A convolutional network that reaches 90 % on CIFAR-10 in few epochs, so that a CPU can train it.

It follows K. Jordan, "94% on CIFAR-10 in 3.29 Seconds on a Single GPU", arXiv 2404.00498 (2024):
whitened patches, convolutions that start as the identity, and a high learning rate for the biases.
Ours has half the width, and whitens with fixed filters and batch normalization instead of the
eigenvectors of the training images.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn import functional

WIDTHS = (32, 128, 128)
PATCH_SIZE = 2
BIAS_SCALE = 8
"""A bias is its parameter times this, which multiplies its learning rate by the square."""
LOGIT_SCALE = 1 / 9


def _cosine_basis(size: int) -> Tensor:
    """Returns the orthonormal DCT-II matrix, (size, size)."""
    index = torch.arange(size)
    return functional.normalize(torch.cos(math.pi * index[:, None] * (index + 0.5) / size))


class PatchWhitening(nn.Module):
    """Maps RGB images (B, 3, H, W) to nearly uncorrelated features (B, 24, H - 1, W - 1)."""

    def __init__(self) -> None:
        super().__init__()
        colors = _cosine_basis(3)
        pixels = _cosine_basis(PATCH_SIZE)
        filters = torch.einsum("ac,iy,jx->aijcyx", colors, pixels, pixels).flatten(0, 2)
        # With both signs, the activation that follows discards nothing.
        self.register_buffer("filters", torch.cat([filters, -filters]), persistent=False)
        self.channels = 2 * len(filters)
        self.norm = nn.BatchNorm2d(self.channels, eps=5e-4, affine=False)

    def forward(self, images: Tensor) -> Tensor:
        return self.norm(functional.conv2d(images, self.filters))


class ShiftedBatchNorm(nn.BatchNorm2d):
    """Batch normalization with a bias that learns quickly, and without a scale."""

    def __init__(self, channels: int) -> None:
        super().__init__(channels, affine=False)
        self.shift = nn.Parameter(torch.zeros(channels))

    def forward(self, features: Tensor) -> Tensor:
        return functional.batch_norm(
            features,
            self.running_mean,
            self.running_var,
            weight=torch.ones_like(self.shift),
            bias=BIAS_SCALE * self.shift,
            training=self.training,
        )


def identity_convolution(in_channels: int, width: int, padding: int = 1) -> nn.Conv2d:
    """Returns a 3 x 3 convolution that initially passes its input on."""
    convolution = nn.Conv2d(in_channels, width, 3, padding=padding, bias=False)
    # Any further filters stay random, because `dirac_` would set them to zero.
    nn.init.dirac_(convolution.weight.detach()[:in_channels])
    return convolution


class WhitenedCNN(nn.Module):
    """Maps images (B, 3, 32, 32) to logits (B, num_classes), with about 0.5 million parameters."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        whitening = PatchWhitening()
        self.features = nn.Sequential(whitening, nn.GELU())
        channels = whitening.channels
        for width in WIDTHS:
            block = nn.Sequential(
                identity_convolution(channels, width),
                nn.MaxPool2d(2),
                ShiftedBatchNorm(width),
                nn.GELU(),
                identity_convolution(width, width),
                ShiftedBatchNorm(width),
                nn.GELU(),
            )
            self.features.append(block)
            channels = width
        self.head = nn.Linear(channels, num_classes)

    def forward(self, images: Tensor) -> Tensor:
        return LOGIT_SCALE * self.head(self.features(images).amax((2, 3)))
