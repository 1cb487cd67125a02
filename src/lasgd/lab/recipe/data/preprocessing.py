"""The preprocessing that turns an image into a model's input, for validation and prediction."""

from __future__ import annotations

import functools
import warnings
from contextlib import suppress
from typing import Annotated, Literal

import numpy as np
import torch
from PIL import ExifTags, Image, ImageOps
from pydantic import BaseModel, Field, model_validator
from torch import Tensor

from lasgd import DataError

BIT_DEPTHS = (8, 10, 12, 14, 16)
"""The common bit depths of camera sensors whose values are stored in 16-bit files."""

BACKGROUNDS = (255, 0, 128)
"""The gray levels onto which transparent pictures are composited, in the order of preference."""

MIN_CONTRAST = 48
"""The number of gray levels by which a pixel must differ from the background to stay visible."""
MAX_HIDDEN_SHARE = 0.1
"""The largest fraction of the opaque pixels that an acceptable background may hide."""


class Preprocessing(BaseModel, frozen=True, extra="forbid", allow_inf_nan=False):
    """A transform from a PIL image to a float32 tensor (C, size, size).

    It applies the EXIF orientation, composites a transparent image onto a background that contrasts
    with it, and converts the image to RGB, or to grayscale if `mean` has one element. The rest
    equals torchvision's `Resize(resize, interpolation)`, `CenterCrop(size)`, `ToTensor()` and
    `Normalize(mean, std)`.
    """

    size: Annotated[int, Field(ge=1, le=16384)]
    resize: int
    mean: tuple[float, ...]
    std: tuple[Annotated[float, Field(gt=0)], ...]
    interpolation: Literal["nearest", "bilinear", "bicubic", "lanczos"] = "bilinear"
    keeps_aspect_ratio: bool = True
    """If False, both sides are resized to `resize`, instead of only the shorter side."""
    rounds_crop_down: bool = False
    """Whether a crop offset of half a pixel is rounded down, as in Transformers, instead of to an
    even number."""
    bit_depth: Annotated[int, Field(ge=8, le=16)] = 16
    """How many bits the values of 16-bit grayscale images use. With 12, white is 4,095."""

    @model_validator(mode="after")
    def _check(self) -> Preprocessing:
        if self.resize < self.size or (len(self.mean), len(self.std)) not in ((1, 1), (3, 3)):
            raise ValueError("expected resize >= size, and a mean and std for 1 or 3 channels")
        return self

    def __call__(self, image: Image.Image) -> Tensor:
        """Returns the model's input (C, size, size) for `image`.

        Propagates Pillow's errors for a damaged file.
        """
        pixels = np.atleast_3d(np.array(self.crop(self.load(image))))
        return self.normalize(torch.from_numpy(pixels).permute(2, 0, 1).contiguous())

    @property
    def mode(self) -> str:
        """Pillow's name for the color mode of the model's input."""
        return "L" if len(self.mean) == 1 else "RGB"

    def scaled(self, size: int) -> Preprocessing:
        """Returns the preprocessing that shows the same part of an image at another resolution."""
        return self.model_copy(
            update={"size": size, "resize": round(self.resize * size / self.size)}
        )

    def load(self, image: Image.Image) -> Image.Image:
        """Decodes an opened image, and returns it upright and in the model's color mode.

        Raises DataError.
        """
        if image.mode == "F" or (image.mode, image.format) == ("I", "TIFF"):
            raise DataError(
                "has signed or 32-bit pixels, whose range is unknown. Convert it to 8 or 16 "
                "unsigned bits"
            )
        image.load()

        # Damaged metadata is ignored, because the pixels are usable without it.
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            if image.getexif().get(ExifTags.Base.Orientation, 1) != 1:
                image = image.copy()  # the caller's image stays unchanged
                ImageOps.exif_transpose(image, in_place=True)
        if image.mode.startswith("I"):  # 16 bits per pixel: `convert` would clip instead of scaling
            image = _to_8_bits(image, self.bit_depth)
        # `convert` would show the arbitrary colors of transparent pixels
        if image.has_transparency_data:
            image = _composite(image.convert("RGBA"))
        if image.mode != self.mode:
            image = image.convert(self.mode)
        return image

    def crop(self, image: Image.Image) -> Image.Image:
        """Resizes `image` and returns its center.

        Only the center is computed, because resizing all of a very long image, such as 20,000 x 2
        pixels, would take too much memory.
        """
        spans = []
        to_integer = int if self.rounds_crop_down else round
        for side in image.size:
            resized = self.resize
            if self.keeps_aspect_ratio:
                resized = int(self.resize * side / min(image.size))
            offset = to_integer((resized - self.size) / 2)
            spans.append((offset * side / resized, (offset + self.size) * side / resized))
        (left, right), (top, bottom) = spans
        resampling = Image.Resampling[self.interpolation.upper()]
        return image.resize((self.size, self.size), resampling, box=(left, top, right, bottom))

    def normalize(self, pixels: Tensor) -> Tensor:
        """Returns (pixels / 255 - mean) / std in float32, for uint8 `pixels` (..., C, H, W)."""
        mean, std = _statistics_on_device(self.mean, self.std, pixels.device)
        return pixels.to(torch.float32).sub_(mean).div_(std)


def used_bit_depth(values: np.ndarray) -> int:
    """Returns the smallest of BIT_DEPTHS that holds the pixel `values`, except for outliers."""
    brightest = np.quantile(values, 0.999, method="lower")
    for bits in BIT_DEPTHS:
        if brightest < 2**bits:
            return bits
    return BIT_DEPTHS[-1]


def _to_8_bits(image: Image.Image, bit_depth: int) -> Image.Image:
    """Scales a 16-bit grayscale image to mode L."""
    values = np.asarray(image)
    if values.max() >= 2**bit_depth:  # clipping would turn an image of a greater depth white
        bit_depth = max(bit_depth, used_bit_depth(values))
    gray = (values >> (bit_depth - 8)).clip(0, 255).astype(np.uint8)
    return Image.fromarray(gray)


def _composite(image: Image.Image) -> Image.Image:
    """Composites an RGBA image onto white or, if that would hide its content, onto black or gray.

    Returns an RGB image.
    """
    alpha = image.getchannel("A")
    if alpha.getextrema() == (255, 255):
        return image.convert("RGB")
    # The mask selects the pixels that are at least half as opaque as the most opaque one.
    opacity = np.asarray(alpha)
    is_visible = Image.fromarray(opacity > opacity.max() // 2)
    histogram = image.convert("L").histogram(is_visible)
    hidden = {
        level: sum(histogram[max(0, level - MIN_CONTRAST) : level + MIN_CONTRAST])
        for level in BACKGROUNDS
    }
    # If every background hides too much, the background that hides the least is used.
    tolerated = max(MAX_HIDDEN_SHARE * sum(histogram), min(hidden.values()))
    level = next(level for level in BACKGROUNDS if hidden[level] <= tolerated)
    result = Image.new("RGB", image.size, (level, level, level))
    result.paste(image, mask=alpha)
    return result


@functools.lru_cache
def _statistics_on_device(
    mean: tuple[float, ...], std: tuple[float, ...], device: torch.device
) -> Tensor:
    """Returns `mean` and `std` in pixel values, as a (2, C, 1, 1) tensor.

    Cached because copying to a GPU synchronizes.
    """
    pixel_mean = [255 * value for value in mean]
    pixel_std = [255 * value for value in std]
    return torch.tensor([pixel_mean, pixel_std], device=device).view(2, -1, 1, 1)
