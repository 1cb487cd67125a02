"""A CIFAR-10 task whose step takes two milliseconds, so that 32 ranks can take thousands.

A fixed stem whitens patches of 3 x 3 pixels and pools them to 8 x 8 positions. Its output is
computed once, for eight shifted and mirrored versions of each image. The trained network has three
convolutions that each merge 2 x 2 positions, and a linear head. The whitening and the mirrored
evaluation follow K. Jordan, "94% on CIFAR-10 in 3.29 Seconds on a Single GPU", arXiv 2404.00498.
"""

import itertools
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from shared.small_images import load_images, normalize

HELD_OUT = 5000
"""This many training images are used only to choose hyperparameters."""
SHIFTS = ((1, 1), (0, 3), (3, 0), (3, 3))
"""The corners at which an image is cropped, after padding it with two pixels."""
WIDTHS = (32, 48, 64, 96)
PATCH_SIZE = 3
LABEL_SMOOTHING = 0.2
WARMUP = 0.1


def _whitening_filters(images: Tensor) -> Tensor:
    """Returns the largest principal components of patches, with both signs and unit variance."""
    patches = functional.unfold(images, PATCH_SIZE).transpose(1, 2).flatten(0, 1)
    variances, components = torch.linalg.eigh(patches.T @ patches / len(patches))
    filters = (components / variances.sqrt()).T[-WIDTHS[0] // 2 :]
    return torch.cat([filters, -filters]).unflatten(1, (3, PATCH_SIZE, PATCH_SIZE))


def _stem(images: Tensor, filters: Tensor) -> Tensor:
    """Maps images (B, 3, 32, 32) to features (B, 8, 2048), with one row for each version."""
    versions = []
    padded = functional.pad(images, (2,) * 4, "reflect")
    for each in (padded, padded.flip(3)):
        responses = functional.conv2d(each, filters, padding=1).relu_()
        for top, left in SHIFTS:
            pooled = functional.avg_pool2d(responses[..., top : top + 32, left : left + 32], 4)
            # In Z-order, the positions that a convolution merges are adjacent in memory.
            versions.append(pooled.view(-1, 32, *[2] * 6).permute(0, 2, 5, 3, 6, 4, 7, 1))
    return torch.stack(versions, 1).flatten(2).sqrt_()


def cache_features(images: Path) -> None:
    """Adds the stem's output, which has 2 GB, to a folder of `small_images.cache_images`."""
    pixels, _ = load_images("train", images)
    sample = normalize(pixels[::50])
    filters = _whitening_filters(sample)
    std, mean = torch.std_mean(_stem(sample, filters).view(-1, WIDTHS[0]), 0)
    for split in ("train", "val"):
        pixels, _ = load_images(split, images)
        parts = []
        for batch in pixels.split(25):
            features = _stem(normalize(batch), filters)
            features.view(-1, WIDTHS[0]).sub_(mean).div_(std)
            parts.append(features.half())
        np.save(images / f"{split}_features.npy", torch.cat(parts).numpy())


class PatchNetwork(nn.Module):
    """Maps features (B, 2048) to logits (B, 10), with 44,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        pairs = itertools.pairwise(WIDTHS)
        self.convolutions = nn.ModuleList(nn.Linear(4 * before, after) for before, after in pairs)
        self.head = nn.Linear(WIDTHS[-1], 10)

    def forward(self, features: Tensor) -> Tensor:
        for convolution in self.convolutions:
            features = convolution(features.view(-1, convolution.in_features)).relu_()
        return self.head(features)


def make_optimizer(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    """Returns the optimizer of every method, with the peak learning rate `lr`."""
    return torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=1e-3, fused=True)


def lr_factor(progress: float) -> float:
    """Returns the factor of a linear warm-up and a linear decay, at a `progress` from 0 to 1."""
    # The progress is 0 until the first round has ended, and the ranks should not be idle meanwhile.
    return min(max(0.01, progress / WARMUP), (1 - progress) / (1 - WARMUP))


class PatchCifar:
    """The initial model and the data of one run.

    Whichever rank asks gets the next batch. Every method thus sees each image once per epoch, even
    if its ranks differ in speed.
    """

    def __init__(self, images: Path, batch_size: int, seed: int):
        """`images` is a folder of `cache_features`."""
        self._features, self._labels = _load("train", images)
        self._test = _load("val", images)
        order = np.random.default_rng(0).permutation(len(self._labels))
        self._held_out, self._trained = np.split(order, [HELD_OUT])
        self._batches = self._load_batches(seed)
        self.batch_size = batch_size
        self.samples_per_epoch = len(self._trained)
        torch.manual_seed(seed)
        self.initial_model = PatchNetwork()

    def _load_batches(self, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
        generator = np.random.default_rng(seed)
        while True:
            order = generator.permutation(self._trained)
            versions = generator.integers(2 * len(SHIFTS), size=len(order))
            for begin in range(0, len(order), self.batch_size):
                batch = slice(begin, begin + self.batch_size)
                features = self._features[order[batch], versions[batch]]
                yield torch.from_numpy(features), torch.from_numpy(self._labels[order[batch]])

    def next_loss(self, model: nn.Module) -> Tensor:
        """Returns the model's loss on the next batch."""
        features, labels = next(self._batches)
        logits = model(features.float())
        return functional.cross_entropy(logits, labels, label_smoothing=LABEL_SMOOTHING)

    def accuracies(self, model: nn.Module) -> dict[str, float]:
        """Returns the top-1 accuracy in percent on the test images and on the held-out ones."""
        held_out = self._features[self._held_out], self._labels[self._held_out]
        return {"top1": _top1(model, *self._test), "held_out": _top1(model, *held_out)}


def _load(split: str, images: Path) -> tuple[np.ndarray, np.ndarray]:
    features = np.load(images / f"{split}_features.npy", mmap_mode="r")
    return np.asarray(features), np.load(images / f"{split}_labels.npy")


@torch.no_grad()
def _top1(model: nn.Module, features: np.ndarray, labels: np.ndarray) -> float:
    """Returns the accuracy in percent, from each image and its mirror image together."""
    logits = sum(model(torch.tensor(features[:, version]).float()) for version in (0, len(SHIFTS)))
    return 100 * float(np.mean(logits.argmax(1).numpy() == labels))
