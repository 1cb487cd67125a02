"""A training that reaches 80 % on CIFAR-10 in about two minutes of one CPU core.

That makes it possible to tune every method of a comparison on runs of the full length. It follows
K. Jordan, "94% on CIFAR-10 in 3.29 Seconds on a Single GPU", arXiv 2404.00498 (2024): whitened
patches, convolutions that start as the identity, a high learning rate for the biases, alternating
flips and a mirrored evaluation.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from shared.small_images import load_images, normalize

PATCH_SIZE = 3
COMPONENTS = 16
"""How many principal components of a patch the network sees."""
WIDTHS = (32, 64, 64, 64)
POOLED_LAYERS = 2
BIAS_SCALE = 8
"""A bias is its parameter times this, which multiplies its learning rate by the square."""
LOGIT_SCALE = 1 / 6
LABEL_SMOOTHING = 0.2
WARMUP = 0.1


def whitening_filters(images: Tensor) -> Tensor:
    """Returns the largest principal components of patches, with both signs and unit variance."""
    patches = functional.unfold(images, PATCH_SIZE).transpose(1, 2).flatten(0, 1)
    variances, components = torch.linalg.eigh(patches.T @ patches / len(patches))
    filters = (components / variances.sqrt()).T[-COMPONENTS:]
    return torch.cat([filters, -filters]).unflatten(1, (3, PATCH_SIZE, PATCH_SIZE))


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


class FastCNN(nn.Module):
    """Maps images (B, 3, 32, 32) to logits (B, 10), with about 0.1 million parameters."""

    def __init__(self, filters: Tensor):
        super().__init__()
        self.register_buffer("filters", filters, persistent=False)
        self.features = nn.Sequential(nn.ReLU(inplace=True))
        for index, (channels, width) in enumerate(itertools.pairwise((len(filters), *WIDTHS))):
            padding = 1 if index else 0  # the first layer costs most, so its output is smaller
            self.features.append(identity_convolution(channels, width, padding))
            if index < POOLED_LAYERS:
                self.features.append(nn.MaxPool2d(2))
            self.features.extend([ShiftedBatchNorm(width), nn.GELU()])
        self.head = nn.Linear(WIDTHS[-1], 10)

    def forward(self, images: Tensor) -> Tensor:
        images = images.contiguous(memory_format=torch.channels_last)
        patches = functional.conv2d(images, self.filters, stride=2, padding=1)
        return LOGIT_SCALE * self.head(self.features(patches).amax((2, 3)))


def make_optimizer(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    """Returns SGD with the peak learning rate `lr`."""
    return torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=1e-3, fused=True)


def lr_factor(progress: float) -> float:
    """Returns the factor of a linear warm-up and a linear decay, at a `progress` from 0 to 1."""
    # The progress is 0 until the first round has ended, and the ranks should not be idle meanwhile.
    return min(max(0.01, progress / WARMUP), (1 - progress) / (1 - WARMUP))


class FastCifar:
    """The initial model and the data of one run.

    Whichever rank asks gets the next batch. Every method thus sees each image once per epoch, even
    if its ranks differ in speed.
    """

    def __init__(self, images: Path, batch_size: int, seed: int):
        """`images` is a folder of `small_images.cache_images`, with 32 x 32 pixels."""
        self._pixels, self._labels = load_images("train", images)
        self._validation = load_images("val", images)
        self._batches = self._load_batches(batch_size, seed)
        self.batch_size = batch_size
        self.samples_per_epoch = len(self._labels)
        torch.manual_seed(seed)
        filters = whitening_filters(normalize(self._pixels[::50]))
        self.initial_model = FastCNN(filters).to(memory_format=torch.channels_last)

    def _load_batches(self, batch_size: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
        generator = torch.Generator().manual_seed(seed)
        for epoch in itertools.count():
            order = torch.randperm(self.samples_per_epoch, generator=generator)
            for indices in order.split(batch_size):
                pixels = self._pixels[indices]
                is_flipped = (indices + epoch) % 2 == 0
                pixels[is_flipped] = pixels[is_flipped].flip(3)
                yield normalize(pixels), self._labels[indices]

    def next_loss(self, model: nn.Module) -> Tensor:
        """Returns the model's loss on the next batch."""
        images, labels = next(self._batches)
        return functional.cross_entropy(model(images), labels, label_smoothing=LABEL_SMOOTHING)

    @torch.no_grad()
    def accuracies(self, model: nn.Module) -> dict[str, float]:
        """Returns the test accuracy in percent, from each image and its mirror image together."""
        pixels, labels = self._validation
        model.eval()
        logits = [model(images) + model(images.flip(3)) for images in normalize(pixels).split(50)]
        correct = int((torch.cat(logits).argmax(1) == labels).sum())
        return {"top1": 100 * correct / len(labels)}
