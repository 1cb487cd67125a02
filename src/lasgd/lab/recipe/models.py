"""The built-in image classifiers (three ResNets and a CNN), and models given by import path.

Built-in models map images (B, C, H, W) of 8x8 to 224x224 pixels to logits (B, num_classes). They
have no pretrained weights.
"""

from __future__ import annotations

import os
import pkgutil
import sys
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd.errors import ConfigurationError, format_error, unknown_name_error
from lasgd.lab.recipe.model_libraries import build_library_model
from lasgd.lab.recipe.settings import is_import_path, is_library_model

NORM_GROUPS = 8
EPSILON = 1e-4  # added to a filter's squared norm to avoid division by zero
_LIBRARY_NAMES = (
    "timm:NAME, torchvision:NAME, a ./FOLDER, or a Hugging Face repository such as "
    "microsoft/resnet-50"
)

Norm = Callable[[int], nn.Module]  # channels -> normalization layer
NORMS: dict[str, Norm] = {
    "group": lambda channels: nn.GroupNorm(NORM_GROUPS, channels),
    "batch": nn.BatchNorm2d,
}


def build_model(
    name: str, *, num_classes: int, channels: int, norm: str = "group", pretrained: bool = False
) -> nn.Module:
    """Returns a new model, initialized from torch's global generator unless it is `pretrained`.

    `name` is a key of `BUILT_IN`, a library model (model_libraries.py), or an import path
    `package.module:callable`, which receives only `num_classes`. Raises ConfigurationError if the
    model is unknown or cannot be constructed.
    """
    if is_library_model(name):
        return build_library_model(name, num_classes, pretrained)
    if pretrained and (name in BUILT_IN or is_import_path(name)):
        raise ConfigurationError(
            f"--pretrained: there are no weights for the model {name!r}. Choose {_LIBRARY_NAMES}."
        )
    if is_import_path(name):
        return _build_imported_model(name, num_classes)
    if name not in BUILT_IN:
        raise ConfigurationError(
            f"{unknown_name_error('model', name, BUILT_IN)} Any other model: {_LIBRARY_NAMES}, or "
            "an import path package.module:callable."
        )
    return BUILT_IN[name](num_classes, channels, NORMS[norm])


def check_model(model: nn.Module, *, channels: int, image_size: int, num_classes: int) -> None:
    """Raises ConfigurationError unless the model maps two images to logits (2, num_classes)."""
    was_training = model.training
    shape = (2, channels, image_size, image_size)
    expected = f"Expected logits of shape (2, {num_classes}) for images of shape {shape}."
    try:
        with torch.no_grad():
            logits = model.eval()(torch.zeros(shape))
    except Exception as error:  # user code can raise anything
        hint = ""
        if channels == 1:
            hint = " The images are grayscale: convert them to RGB if the model expects color."
        raise ConfigurationError(
            f"the model cannot process the images: {format_error(error)}. {expected}{hint}"
        ) from error
    finally:
        model.train(was_training)
    if not isinstance(logits, Tensor):
        raise ConfigurationError(f"the model returns {type(logits).__name__}. {expected}")
    if logits.shape != (2, num_classes):
        raise ConfigurationError(
            f"the model returns a tensor of shape {tuple(logits.shape)}. {expected}"
        )


class CNN4(nn.Sequential):
    """A CNN with four 3x3 convolutions for quick benchmarks.

    It has 391,466 parameters for RGB and 10 classes.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        widths = (channels, 32, 64, 128, 256)
        strides = (2, 2, 2, 1)
        layers: list[nn.Module] = []
        for in_channels, width, stride in zip(widths, widths[1:], strides, strict=False):
            layers += [_conv3x3(in_channels, width, stride), norm(width), nn.ReLU(inplace=True)]
        super().__init__(
            *layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], num_classes)
        )
        _init_weights(self)


class ResNet8(nn.Sequential):
    """A shallow ResNet that learns small images in a few epochs.

    It has 464,842 parameters for RGB and 10 classes.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        conv = _conv_type(norm)
        layers = [
            conv(channels, 32, 4, stride=2, padding=1, bias=False),
            norm(32),
            nn.ReLU(inplace=True),
        ]
        for width in (64, 128):
            layers += [
                _conv3x3(width // 2, width, conv=conv),
                nn.MaxPool2d(2),
                norm(width),
                nn.ReLU(inplace=True),
            ]
            layers += [_BasicBlock(width, width, stride=1, norm=norm, conv=conv)]
        super().__init__(
            *layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, num_classes)
        )
        _init_weights(self)


class ResNet20(nn.Module):
    """The CIFAR ResNet with 20 layers, and about 0.27 million parameters.

    Source: K. He, X. Zhang, S. Ren, J. Sun, "Deep Residual Learning for Image Recognition" (2016),
    section 4.2, with parameter-free shortcuts (option A). Unlike in the paper, most residual
    branches are zero-initialized, and GroupNorm is combined with weight standardization.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        super().__init__()
        conv = _conv_type(norm)
        self.stem = nn.Sequential(
            _conv3x3(channels, width=16, stride=1, conv=conv), norm(16), nn.ReLU(inplace=True)
        )
        blocks: list[nn.Module] = []
        in_channels = 16
        for width, stride in ((16, 1), (32, 2), (64, 2)):
            for _ in range(3):
                blocks.append(_BasicBlock(in_channels, width, stride, norm=norm, conv=conv))
                stride = 1  # only the first block of a stage downsamples
                in_channels = width
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, num_classes))
        _init_weights(self)

    def forward(self, images: Tensor) -> Tensor:
        """Returns logits (B, num_classes) for images (B, C, H, W)."""
        return self.head(self.blocks(self.stem(images)))


class _BasicBlock(nn.Module):
    """A residual block with two 3x3 convolutions and a parameter-free shortcut.

    The scale of the last normalization starts at 0, which avoids an early plateau at large learning
    rates (P. Goyal et al., "Accurate, Large Minibatch SGD", 2017, section 5.1). Blocks that add
    channels are exempt: for the new channels both branches would be 0, where the ReLU has no
    gradient.
    """

    def __init__(
        self, in_channels: int, width: int, stride: int, norm: Norm, conv: type[nn.Conv2d]
    ) -> None:
        super().__init__()
        self.stride = stride
        self.new_channels = width - in_channels
        self.change = nn.Sequential(
            _conv3x3(in_channels, width, stride, conv),
            norm(width),
            nn.ReLU(inplace=True),
            _conv3x3(width, width, stride=1, conv=conv),
            norm(width),
        )
        if not self.new_channels:
            nn.init.zeros_(self.change[-1].get_parameter("weight"))

    def forward(self, x: Tensor) -> Tensor:
        shortcut = x
        if self.new_channels:  # option A: every second pixel, and zeros for the new channels
            subsampled = x[:, :, :: self.stride, :: self.stride]
            shortcut = functional.pad(subsampled, (0, 0, 0, 0, 0, self.new_channels))
        return functional.relu(self.change(x) + shortcut)


class ResNet50(nn.Module):
    """The ImageNet ResNet-50, with 25,557,032 parameters for 1000 classes.

    Source: K. He et al. (2016), section 4.1, with the stride in the 3x3 convolution (v1.5).
    Residual branches are zero-initialized, and GroupNorm is combined with weight standardization.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        super().__init__()
        conv = _conv_type(norm)
        self.stem = nn.Sequential(
            conv(channels, 64, 7, stride=2, padding=3, bias=False),
            norm(64),
            nn.ReLU(inplace=True),
            nn.MaxPool2d(3, stride=2, padding=1),
        )
        blocks: list[nn.Module] = []
        in_channels = 64
        for width, count, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
            for _ in range(count):
                blocks.append(_Bottleneck(in_channels, width, stride, norm=norm, conv=conv))
                stride = 1  # only the first block of a stage downsamples
                in_channels = 4 * width
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Sequential(
            nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(in_channels, num_classes)
        )
        _init_weights(self)

    def forward(self, images: Tensor) -> Tensor:
        """Returns logits (B, num_classes) for images (B, C, H, W)."""
        return self.head(self.blocks(self.stem(images)))


class _Bottleneck(nn.Module):
    """A ResNet bottleneck block: 1x1, 3x3 and 1x1 convolutions, plus a shortcut."""

    def __init__(
        self, in_channels: int, width: int, stride: int, norm: Norm, conv: type[nn.Conv2d]
    ) -> None:
        super().__init__()
        self.change = nn.Sequential(
            conv(in_channels, width, 1, bias=False),
            norm(width),
            nn.ReLU(inplace=True),
            _conv3x3(width, width, stride, conv),
            norm(width),
            nn.ReLU(inplace=True),
            conv(width, 4 * width, 1, bias=False),
            norm(4 * width),
        )
        nn.init.zeros_(self.change[-1].get_parameter("weight"))
        self.shortcut: nn.Module = nn.Identity()
        if in_channels != 4 * width:
            self.shortcut = nn.Sequential(
                conv(in_channels, 4 * width, 1, stride=stride, bias=False), norm(4 * width)
            )

    def forward(self, x: Tensor) -> Tensor:
        return functional.relu(self.change(x) + self.shortcut(x))


class WeightStandardizedConv2d(nn.Conv2d):
    """A convolution that normalizes each filter to zero mean and unit norm in the forward pass.

    With it, networks with GroupNorm learn from small batches about as quickly as with BatchNorm.
    Source: S. Qiao et al., "Micro-Batch Training with Batch-Channel Normalization and Weight
    Standardization" (2019), arXiv 1903.10520.
    """

    def forward(self, input: Tensor) -> Tensor:
        """Convolves `input` (B, C, H, W) with the standardized filters."""
        variance, mean = torch.var_mean(self.weight, dim=(1, 2, 3), keepdim=True, correction=0)
        length = torch.sqrt(variance * self.weight[0].numel() + EPSILON)
        return self._conv_forward(input, (self.weight - mean) / length, self.bias)


def _conv_type(norm: Norm) -> type[nn.Conv2d]:
    """Returns the convolution to use with `norm`. GroupNorm gets weight standardization."""
    if isinstance(norm(NORM_GROUPS), nn.GroupNorm):
        return WeightStandardizedConv2d
    return nn.Conv2d


def _conv3x3(
    in_channels: int, width: int, stride: int = 1, conv: type[nn.Conv2d] = nn.Conv2d
) -> nn.Conv2d:
    return conv(in_channels, width, 3, stride=stride, padding=1, bias=False)


def _init_weights(model: nn.Module) -> None:
    """Applies Kaiming initialization (He et al., 2015) to all convolutional and linear layers."""
    for module in model.modules():
        if isinstance(module, nn.Conv2d):
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
        elif isinstance(module, nn.Linear):
            nn.init.kaiming_normal_(module.weight, nonlinearity="linear")
            nn.init.zeros_(module.bias)


BUILT_IN: dict[str, Callable[[int, int, Norm], nn.Module]] = {
    "cnn4": CNN4,
    "resnet8": ResNet8,
    "resnet20": ResNet20,
    "resnet50": ResNet50,
}


# Models by import path


def _build_imported_model(name: str, num_classes: int) -> nn.Module:
    if os.getcwd() not in sys.path:
        # The folder comes last, so that a file such as numpy.py cannot shadow an installed package.
        sys.path.append(os.getcwd())
    try:
        model = pkgutil.resolve_name(name)(num_classes=num_classes)
    except Exception as error:  # user code can raise anything
        raise ConfigurationError(
            f"model {name!r}: {format_error(error)}. Expected a package.module:callable that is "
            "installed or in the current folder, and takes num_classes."
        ) from error
    if not isinstance(model, nn.Module):
        raise ConfigurationError(
            f"model {name!r}: returns a {type(model).__name__}, expected a torch.nn.Module"
        )
    return model
