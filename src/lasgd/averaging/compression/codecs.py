"""The list of wire formats, and the interface of the codecs that compress into them.

A codec compresses a difference from the latest mean. To add a wire format:

 1. Write a class with the members of `Codec` in codec_implementations.py.
 2. Add a row to `WIRE_FORMATS`. The `wire` option, the command line, the simulator, the state that
    a joining rank receives and the tests of all codecs take their names from there.
 3. Raise PROTOCOL_VERSION in network/messaging/protocol.py, because older ranks do not know the name, and run
    `python tests/test_wire_format.py`.

The new format is used when it is asked for by name, with error feedback, like "int8". Only "sparse"
changes how rounds work, and `wire="auto"` chooses among "fp32", "int8" and "sparse"
(controller.py).

The command line imports this module, so it must not load torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Literal, Protocol

from lasgd.errors import unknown_name_error

if TYPE_CHECKING:
    from torch import Tensor

WIRE_FORMATS: dict[str, str | None] = {
    "fp32": None,  # uncompressed
    "int8": "Int8Codec",
    "sparse": "SparseCodec",
}
"""Every wire format, with the name of its class in codec_implementations.py."""

WIRE_OPTIONS = ("auto", *WIRE_FORMATS)
"""The valid values of the `wire` option."""

# msgspec and pydantic validate against this type. Type checkers reject a computed Literal.
if TYPE_CHECKING:
    WireFormat = str
else:
    WireFormat = Literal[tuple(WIRE_FORMATS)]

MIN_INDEX_BITS = 3
MAX_INDEX_BITS = 15
"""The range of `index_bits`. The sparse codec sends one element in 2^index_bits - 1. A denser
format would encode much more slowly."""


class Codec(Protocol):
    """Compresses flat tensors to uint8 `codes` of shape (blocks, block_bytes).

    Each block of elements becomes one row of bytes, and the last block may be short. A row of zero
    bytes must stand for a block of zeros, and decoding a single tensor with the factor 1 must give
    the same bits on every machine and device.
    """

    name: str  # its key in WIRE_FORMATS
    block: int  # the elements per block
    block_bytes: int

    def encode(self, values: Tensor, codes: Tensor) -> None:
        """Compresses `values` into `codes`, and overwrites `values` with the decoded result.

        Finite values must give finite codes. Clamp values that are too large for the format; error
        feedback sends the rest later.
        """
        ...

    def add_decoded(self, codes: Tensor, total: Tensor, factors: Sequence[float] = (1.0,)) -> None:
        """Adds several encoded tensors to `total`, each multiplied by its factor.

        `codes` has the shape (len(factors), blocks, block_bytes). Decoding them in one call matters
        for small models, whose rounds consist mostly of the overhead of operations.
        """
        ...

    def find_defect(self, codes: Tensor, elements: int) -> str | None:
        """Returns why `codes` are invalid, or None if each tensor has `elements` finite values.

        `codes` has the shape (tensors, blocks, block_bytes).
        """
        ...


def check_wire(name: str) -> None:
    """Raises ConfigurationError unless `name` is a valid value of the `wire` option."""
    if name not in WIRE_OPTIONS:
        raise unknown_name_error("wire format", name, WIRE_OPTIONS)


def find_codec(name: str, index_bits: int = MIN_INDEX_BITS) -> Codec | None:
    """Returns the codec of a wire format other than "auto", or None for "fp32".

    Only "sparse" uses `index_bits`.
    """
    class_name = WIRE_FORMATS.get(name)
    if class_name is None:
        return None
    if name == "sparse":
        return _create_codec(class_name, index_bits)
    return _create_codec(class_name)


@cache
def _create_codec(class_name: str, *arguments: int) -> Codec:
    from lasgd.averaging.compression import codec_implementations  # loads torch

    return getattr(codec_implementations, class_name)(*arguments)
