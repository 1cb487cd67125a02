"""The built-in models, which are three residual networks and a plain one, and the user's own by import path.

Built-in models take images (B, C, H, W) from 8x8 to 224x224 and return logits (B, num_classes). Their weights are drawn
at random; none are downloaded.
"""

from __future__ import annotations

import copy
import difflib
import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable
from types import ModuleType

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm

from lasgd.errors import ConfigurationError, unknown

GROUPS = 8
MIN_SQUARED_LENGTH = 1e-4  # added to a filter's squared length, so that a filter of zeros divides nothing by zero

Norm = Callable[[int], nn.Module]  # channels -> normalisation
NORMS: dict[str, Norm] = {"group": lambda channels: nn.GroupNorm(GROUPS, channels), "batch": nn.BatchNorm2d}


def build_model(name: str, *, num_classes: int, channels: int, norm: str = "group") -> nn.Module:
    """A new model, whose weights are drawn from torch's global generator.

    `name` is one of `BUILT_IN`, or an import path `package.module:callable`. The callable gets only
    num_classes=, so `channels` and `norm` concern the built-in models alone.

    Raises ConfigurationError if there is no such model or it cannot be made.
    """
    if norm not in NORMS:
        raise unknown("norm", norm, NORMS)
    if ":" in name:
        return _imported(name, num_classes)
    if name not in BUILT_IN:
        raise ConfigurationError(
            f"{unknown('model', name, BUILT_IN)} Any other model: an import path package.module:callable, "
            "such as torchvision:resnet50."
        )
    return BUILT_IN[name](num_classes, channels, NORMS[norm])


def check_model(model: nn.Module, *, channels: int, image_size: int, num_classes: int) -> None:
    """Tries the model on two blank images. Leaves it in the mode it had.

    Raises ConfigurationError if it cannot take the images or does not return logits (2, num_classes).
    """
    was_training = model.training
    shape = (2, channels, image_size, image_size)
    expected = f"Expected logits of shape (2, {num_classes}) for images of shape {shape}."
    try:
        with torch.no_grad():
            logits = model.eval()(torch.zeros(shape))
    except Exception as error:  # somebody else's code
        hint = " The images are grey: convert them to RGB if the model is made for colours." if channels == 1 else ""
        raise ConfigurationError(f"the model cannot take the images: {_said(error)}. {expected}{hint}") from error
    finally:
        model.train(was_training)
    if not isinstance(logits, Tensor) or logits.shape != (2, num_classes):
        got = f"a tensor of shape {tuple(logits.shape)}" if isinstance(logits, Tensor) else type(logits).__name__
        raise ConfigurationError(f"the model gives {got}. {expected}")


def check_single_images(model: nn.Module, *, channels: int, image_size: int) -> None:
    """Tries to train a copy of the model on a single blank image, for which BatchNorm may have too few values.

    Raises ConfigurationError if it cannot. Leaves torch's generator as it was.
    """
    if not any(isinstance(module, _BatchNorm) for module in model.modules()):
        return
    try:
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            copy.deepcopy(model).train()(torch.zeros(1, channels, image_size, image_size))
    except Exception as error:  # a model of one's own may also fail because it needs a GPU
        if "more than 1 value per channel" not in str(error):
            return
        raise ConfigurationError(
            f"--batch-size: the model cannot train on one image at a time: {_said(error)}. BatchNorm normalises over "
            "a batch: take a --batch-size of at least 2, or a model without it, as the built-in ones are with "
            "--norm group"
        ) from error


class CNN4(nn.Sequential):
    """Four 3x3 convolutions, made for quick measurements, not for accuracy.

    It has 391,466 parameters for 10 classes of colour images.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        widths, strides = (channels, 32, 64, 128, 256), (2, 2, 2, 1)
        layers: list[nn.Module] = []
        for before, width, stride in zip(widths, widths[1:], strides, strict=False):
            layers += [_conv3x3(before, width, stride), norm(width), nn.ReLU(inplace=True)]
        super().__init__(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], num_classes))
        _initialise(self)


class ResNet(nn.Module):
    """The residual network of 6n+2 layers for small images; about 0.27 million parameters for n = 3, 0.85 for n = 9.

    Source: K. He, X. Zhang, S. Ren, J. Sun, "Deep Residual Learning for Image Recognition" (2016), section 4.2, with
    shortcuts without parameters (their option A). Two things differ: most blocks start as their shortcut, see `_Block`,
    and with GroupNorm the convolutions are standardised.
    """

    def __init__(self, n: int, num_classes: int, channels: int, norm: Norm) -> None:
        super().__init__()
        conv = WeightStandardizedConv2d if isinstance(norm(16), nn.GroupNorm) else nn.Conv2d
        self.stem = nn.Sequential(_conv3x3(channels, width=16, stride=1, conv=conv), norm(16), nn.ReLU(inplace=True))
        blocks = [_Block(16, width=16, stride=1, norm=norm, conv=conv) for _ in range(n)]
        for before, width in ((16, 32), (32, 64)):
            blocks += [_Block(before, width, stride=2, norm=norm, conv=conv)]
            blocks += [_Block(width, width, stride=1, norm=norm, conv=conv) for _ in range(n - 1)]
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, num_classes))
        _initialise(self)

    def forward(self, images: Tensor) -> Tensor:
        """Logits (B, num_classes) for images (B, C, H, W)."""
        return self.head(self.blocks(self.stem(images)))


class _Block(nn.Module):
    """Two convolutions and a shortcut. A block that adds no channels starts as the shortcut alone.

    To that end the scale of its last normalisation starts at 0. Otherwise the first local steps at a large learning
    rate lead the network into a plateau, from which it recovers late. Source: P. Goyal et al., "Accurate, Large
    Minibatch SGD" (2017), section 5.1. New channels would never learn this way: with shortcut and change both 0, the
    ReLU has no gradient.
    """

    def __init__(self, before: int, width: int, stride: int, norm: Norm, conv: type[nn.Conv2d]) -> None:
        super().__init__()
        self.stride = stride
        self.new_channels = width - before
        self.change = nn.Sequential(
            _conv3x3(before, width, stride, conv),
            norm(width),
            nn.ReLU(inplace=True),
            _conv3x3(width, width, stride=1, conv=conv),
            norm(width),
        )
        if not self.new_channels:
            nn.init.zeros_(self.change[-1].get_parameter("weight"))

    def forward(self, x: Tensor) -> Tensor:
        kept = x
        if self.new_channels:  # option A: every second pixel, and zeros for the new channels
            kept = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.new_channels))
        return functional.relu(self.change(x) + kept)


class ResNet50(nn.Module):
    """The residual network of 50 layers for photographs; 25,557,032 parameters for 1000 classes.

    Source: K. He et al. (2016), section 4.1, with the stride in the 3x3 convolution, as is usual today. Each block
    starts as its shortcut, as in `_Block`, and with GroupNorm the convolutions are standardised.
    """

    def __init__(self, num_classes: int, channels: int, norm: Norm) -> None:
        super().__init__()
        conv = WeightStandardizedConv2d if isinstance(norm(64), nn.GroupNorm) else nn.Conv2d
        self.stem = nn.Sequential(
            conv(channels, 64, 7, stride=2, padding=3, bias=False),
            norm(64),
            nn.ReLU(inplace=True),
            nn.MaxPool2d(3, stride=2, padding=1),
        )
        blocks: list[nn.Module] = []
        before = 64
        for width, count, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
            for number in range(count):
                blocks.append(_Bottleneck(before, width, stride if number == 0 else 1, norm=norm, conv=conv))
                before = 4 * width
        self.blocks = nn.Sequential(*blocks)
        self.head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(before, num_classes))
        _initialise(self)

    def forward(self, images: Tensor) -> Tensor:
        """Logits (B, num_classes) for images (B, C, H, W)."""
        return self.head(self.blocks(self.stem(images)))


class _Bottleneck(nn.Module):
    """A convolution between two that make the image narrower and wider, and a shortcut."""

    def __init__(self, before: int, width: int, stride: int, norm: Norm, conv: type[nn.Conv2d]) -> None:
        super().__init__()
        self.change = nn.Sequential(
            conv(before, width, 1, bias=False),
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
        if before != 4 * width:
            self.shortcut = nn.Sequential(conv(before, 4 * width, 1, stride=stride, bias=False), norm(4 * width))

    def forward(self, x: Tensor) -> Tensor:
        return functional.relu(self.change(x) + self.shortcut(x))


class WeightStandardizedConv2d(nn.Conv2d):
    """A convolution that scales and shifts its filters to mean 0 and length 1 before it uses them.

    Source: S. Qiao et al., "Micro-Batch Training with Batch-Channel Normalization and Weight Standardization" (2019),
    arXiv 1903.10520. With it, networks with GroupNorm learn from small batches about as quickly as with BatchNorm.
    """

    def forward(self, input: Tensor) -> Tensor:
        """Takes (B, C, H, W) to (B, D, H', W')."""
        variance, mean = torch.var_mean(self.weight, dim=(1, 2, 3), keepdim=True, correction=0)
        length = torch.sqrt(variance * self.weight[0].numel() + MIN_SQUARED_LENGTH)
        return self._conv_forward(input, (self.weight - mean) / length, self.bias)


def _conv3x3(before: int, width: int, stride: int = 1, conv: type[nn.Conv2d] = nn.Conv2d) -> nn.Conv2d:
    return conv(before, width, 3, stride=stride, padding=1, bias=False)


def _initialise(model: nn.Module) -> None:
    """Draws the weights as He et al. (2015) do. Normalisations stay as torch makes them."""
    for module in model.modules():
        if isinstance(module, nn.Conv2d):
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
        elif isinstance(module, nn.Linear):
            nn.init.kaiming_normal_(module.weight, nonlinearity="linear")
            nn.init.zeros_(module.bias)


BUILT_IN: dict[str, Callable[[int, int, Norm], nn.Module]] = {
    "cnn4": CNN4,
    "resnet20": lambda num_classes, channels, norm: ResNet(3, num_classes, channels, norm),
    "resnet50": ResNet50,
    "resnet56": lambda num_classes, channels, norm: ResNet(9, num_classes, channels, norm),
}


# Models by import path


def _imported(name: str, num_classes: int) -> nn.Module:
    module_name, _, attribute = name.partition(":")
    if not module_name or not attribute:
        raise ConfigurationError(f"model {name!r}: expected package.module:callable")
    _make_current_folder_importable()
    make = _find(name, module_name, attribute)
    if not callable(make):
        raise ConfigurationError(f"model {name!r}: {attribute} is a {type(make).__name__}, not callable")
    _check_takes_num_classes(name, make)
    try:
        model = make(num_classes=num_classes)
    except Exception as error:  # somebody else's code
        raise ConfigurationError(f"model {name!r}: calling it with num_classes= failed: {_said(error)}") from error
    if not isinstance(model, nn.Module):
        raise ConfigurationError(f"model {name!r}: gives a {type(model).__name__}, expected a torch.nn.Module")
    return model


def _find(name: str, module_name: str, attribute: str) -> object:
    modules = [_import(name, module_name)]
    inner = f"{module_name}.models"  # where torchvision, for one, has its models
    if not hasattr(modules[0], attribute) and hasattr(modules[0], "__path__") and importlib.util.find_spec(inner):
        modules.append(_import(name, inner))
    if hasattr(modules[-1], attribute):
        return getattr(modules[-1], attribute)
    public = [key for module in modules for key, value in vars(module).items() if key[0] != "_" and callable(value)]
    nearest = difflib.get_close_matches(attribute, public, n=1, cutoff=0.5)
    hint = f" Did you mean {nearest[0]!r}?" if nearest else ""
    where = " and ".join(module.__name__ for module in modules)
    raise ConfigurationError(f"model {name!r}: {where} has no {attribute!r}.{hint}")


def _import(name: str, module_name: str) -> ModuleType:
    try:
        return importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if module_name == missing or module_name.startswith(f"{missing}."):
            said = f"there is no module {missing!r}, neither installed nor in {os.getcwd()}"
        else:
            said = f"{module_name} needs {missing!r}, which is not installed"
        raise ConfigurationError(f"model {name!r}: {said}") from error
    except Exception as error:  # somebody else's code
        if "torchvision::" in str(error):
            raise ConfigurationError(
                f"model {name!r}: the installed torchvision does not match torch {torch.__version__} ({_said(error)}). "
                "Install the torchvision build made for this torch: the same source, the matching version."
            ) from error
        raise ConfigurationError(f"model {name!r}: importing {module_name} failed: {_said(error)}") from error


def _check_takes_num_classes(name: str, make: Callable[..., object]) -> None:
    try:
        signature = inspect.signature(make)
    except ValueError:  # some callables written in C have none
        return
    try:
        signature.bind(num_classes=10)
    except TypeError as error:
        raise ConfigurationError(
            f"model {name!r}: is called with num_classes= and nothing else, but its signature is {signature} ({error})"
        ) from error


def _make_current_folder_importable() -> None:
    """Lets Python find modules in the current folder, where users keep their models, from now on.

    It is searched last, so that no file in it takes the place of an installed package. Processes of lasgd start without
    it: a folder that holds a numpy.py would have it executed.
    """
    folder = os.getcwd()
    if folder not in sys.path:
        sys.path.append(folder)


def _said(error: BaseException) -> str:
    text = " ".join(str(error).split())
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
