"""Transparent and 16-bit images keep their content, in the same way in training, validation and
prediction.
"""

import shutil

import numpy as np
import pytest
import torch
from PIL import Image

from lasgd.lab.recipe.data.dataset import open_data
from lasgd.lab.recipe.data.preprocessing import Preprocessing

INK = np.tri(8, dtype=bool)


def decoded(tmp_path, *images, **options):
    """Returns the dataset of `images` and the gray levels of the first, after checking that all
    paths agree on them.
    """
    for split in ("train", "val"):
        (tmp_path / split / "a").mkdir(parents=True)
        for index, image in enumerate(images):
            image.save(tmp_path / split / "a" / f"{index}.png", **options)
    shutil.copytree(tmp_path / "train" / "a", tmp_path / "train" / "b")
    data = open_data(str(tmp_path))
    pixels = data.train[0][0]
    assert np.array_equal(pixels, data.val[0][0])
    saved = Preprocessing.model_validate_json(data.preprocessing.model_dump_json())
    with Image.open(tmp_path / "val" / "a" / "0.png") as image:
        assert torch.equal(saved(image), saved.normalize(torch.from_numpy(pixels).permute(2, 0, 1)))
    return data, pixels[:, :, 0]


def drawing(kind, ink):
    """Returns a triangle in the color `ink` whose transparent pixels have nearly that color, and
    save options.
    """
    alpha, nearly = Image.fromarray(INK).convert("L"), ink ^ 1
    keyed = Image.fromarray(np.where(INK, ink, nearly).astype(np.uint8))
    if kind in ("RGBA", "LA"):
        return Image.merge(kind, [keyed] * (len(kind) - 1) + [alpha]), {}
    if kind == "P":
        image = Image.frombytes("P", (8, 8), INK.astype(np.uint8).tobytes())
        image.putpalette([ink] * 6)
        return image, {"transparency": 0}
    return keyed.convert(kind), {"transparency": nearly if kind == "L" else (nearly,) * 3}


@pytest.mark.parametrize("ink, background", [(0, 255), (128, 255), (255, 0)])
@pytest.mark.parametrize("kind", ["RGBA", "LA", "P", "L", "RGB"])
def test_ink_on_a_transparent_background_is_composited_onto_a_contrasting_one(
    tmp_path, kind, ink, background
):
    image, options = drawing(kind, ink)
    assert np.array_equal(decoded(tmp_path, image, **options)[1], np.where(INK, ink, background))


def test_black_and_white_ink_in_one_image_get_a_gray_background(tmp_path):
    gray = np.tile(np.array([0, 255], np.uint8), (8, 4))
    image = Image.fromarray(np.dstack([gray, INK.astype(np.uint8) * 255]))
    assert np.array_equal(decoded(tmp_path, image)[1], np.where(INK, gray, 128))


@pytest.mark.parametrize("ink, alpha, expected", [(0, 51, 204), (255, 51, 51), (0, 0, 255)])
def test_partial_transparency_is_blended(tmp_path, ink, alpha, expected):
    assert (
        decoded(tmp_path, Image.new("RGBA", (8, 8), (ink, ink, ink, alpha)))[1] == expected
    ).all()


def sixteen_bits(value):
    return Image.fromarray(np.full((8, 8), value, np.uint16))


@pytest.mark.parametrize("bits", [8, 10, 12, 14, 16])
def test_the_brightest_image_of_a_dataset_determines_the_bit_depth_of_all(tmp_path, bits):
    data, dark = decoded(tmp_path, sixteen_bits(2**bits // 16), sixteen_bits(2**bits - 1))
    assert (dark == 16).all() and (data.train[1][0] == 255).all()
    assert (f"hold {bits}-bit values" in data.describe()) == (bits < 16)


def test_a_hot_pixel_is_clipped_but_an_image_of_a_greater_depth_is_not():
    preprocessing = Preprocessing(size=64, resize=64, mean=(0.0,), std=(1.0,), bit_depth=12)
    values = np.full((64, 64), 2048, np.uint16)
    values[0, 0] = 65535
    assert np.asarray(preprocessing.load(Image.fromarray(values)))[0, :2].tolist() == [255, 128]
    assert np.asarray(preprocessing.load(sixteen_bits(32768)))[0, 0] == 128
