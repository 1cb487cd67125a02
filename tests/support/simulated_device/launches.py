"""How many kernels a real device launches for an operator on lists of tensors."""

import math

from torch import Tensor

from simulated_device.ordering import Span
from simulated_device.state import settings

# The limits of one launch in PyTorch's MultiTensorApply.cuh.
CHUNK_ELEMENTS = 65_536
MAX_CHUNKS = 320
MAX_TENSORS_BY_LISTS = {1: 110, 2: 64, 3: 48, 4: 36, 5: 30}


def for_lists(name: str, lists: list[list[Tensor]]) -> int:
    """Returns the launches of a `_foreach` or `_fused` operator with these lists as arguments."""
    tensors = lists[0]
    if not _is_fused(name, lists):
        return len(tensors)
    chunks = sum(math.ceil(tensor.numel() / CHUNK_ELEMENTS) for tensor in tensors)
    max_tensors = MAX_TENSORS_BY_LISTS[min(len(lists), 5)]
    return max(math.ceil(len(tensors) / max_tensors), math.ceil(chunks / MAX_CHUNKS))


def _is_fused(name: str, lists: list[list[Tensor]]) -> bool:
    if name.startswith("_fused"):
        return True
    if settings.is_mps or any(tensor.is_cpu for tensors in lists for tensor in tensors):
        return False
    dtypes = [{tensor.dtype for tensor in tensors} for tensors in lists]
    if name != "_foreach_copy_":  # the only one that converts between its lists
        dtypes = [set().union(*dtypes)]
    if any(len(each) > 1 for each in dtypes):
        return False
    return all(_have_one_layout(tensors) for tensors in zip(*lists, strict=True))


def _have_one_layout(tensors: tuple[Tensor, ...]) -> bool:
    first = tensors[0]
    if any(tensor.shape != first.shape for tensor in tensors):
        return False
    if all(tensor.is_contiguous() for tensor in tensors):
        return True
    has_gaps = Span.of(first).size != first.nbytes
    return not has_gaps and all(tensor.stride() == first.stride() for tensor in tensors)
