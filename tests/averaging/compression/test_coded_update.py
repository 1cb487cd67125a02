"""An update gives the same result whether it is added at once or tile by tile."""

import pytest
import torch

from lasgd.averaging.compression.codecs import ceil_div, find_codec
from lasgd.averaging.compression.coded_update import CodedUpdate

SIZE = 2000


@pytest.mark.parametrize("wire", ["int8", "sparse"])
def test_each_tile_gets_the_scales_and_the_factors_of_its_own_elements(wire, monkeypatch):
    monkeypatch.setattr("lasgd.averaging.compression.codecs.CPU_TILE_SIZE", 300)
    codec = find_codec(wire)
    codes = torch.zeros(ceil_div(SIZE, codec.block), codec.block_bytes, dtype=torch.uint8)
    expected = torch.randn(SIZE)
    codec.encode(expected, codes)  # which leaves the decoded values
    expected[700:1300] /= 16
    expected[:900] *= 1.5
    expected[900:] *= 2

    add_update = CodedUpdate(codec, codes[None], [(700, 1300, 16.0)])
    total = torch.zeros(SIZE)
    tiles = add_update.tiles(total)
    for tile in tiles:
        add_update(total[tile], [(900, 1.5), (SIZE, 2.0)], tile.start)
    assert len(tiles) > 2
    torch.testing.assert_close(total, expected)
