"""Every way of multiplying the blocks gives the same products, and Triton's kernel compiles."""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest
import torch

import simulated_device
from lasgd.averaging.model import block_products
from lasgd.averaging.model.block_products import BLOCK_ELEMENTS, prepare_products
from simulated_devices import on_devices

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def assert_right_products(device, dtypes, product_dtype, offset=1):
    """Returns the function that has computed them."""
    sizes = [9 * BLOCK_ELEMENTS, 9 * BLOCK_ELEMENTS + offset, 20_000]
    tensors = [torch.randn(offset + size).to(device, dtype) for dtype in dtypes for size in sizes]
    tensors = [tensor[offset:] for tensor in tensors]
    vector = torch.randn(BLOCK_ELEMENTS, dtype=product_dtype)
    matrices = [each for tensor in tensors for each in block_products._as_blocks(tensor.cpu())]
    expected = torch.cat([matrix.double() for matrix in matrices]) @ vector.double()

    memory = torch.full((len(expected) + 2,), 7.0, dtype=product_dtype, device=device)
    write_products = prepare_products(tensors, vector.to(device), model_size=10**6)
    write_products(memory[1:-1])
    first, *products, last = memory.tolist()
    assert first == last == 7.0
    # Each of the terms is about 1, and is rounded once.
    tolerance = BLOCK_ELEMENTS * torch.finfo(product_dtype).eps
    assert products == pytest.approx(expected.tolist(), rel=0, abs=tolerance)
    return write_products


@on_devices("cpu", "cuda", "mps")
@pytest.mark.parametrize("offset", [0, 1])
def test_the_products_are_right_for_any_size_alignment_and_mix_of_dtypes(device, offset):
    write_products = assert_right_products(device, DTYPES[:3], torch.float32, offset)
    uses_kernel = isinstance(write_products.__self__, block_products._AddressedBlocks)
    assert uses_kernel == (device.type == "cuda")


@on_devices("cpu", "cuda")
def test_a_model_with_float64_is_multiplied_in_float64(device):
    assert_right_products(device, DTYPES[2:], torch.float64)


@on_devices("cuda")
def test_a_block_beyond_two_to_the_31_elements_is_read(device):
    is_real = simulated_device.settings.kind is None
    values = torch.zeros(2**31 + 2**20 if is_real else 2**20, dtype=torch.bfloat16, device=device)
    values[-1] = 3.0
    products = torch.empty(len(values) // BLOCK_ELEMENTS, device=device)
    prepare_products([values], torch.ones(BLOCK_ELEMENTS, device=device), len(values))(products)
    assert products[-1].item() == products.sum().item() == 3.0


def test_the_kernel_gets_no_tensor_whose_memory_has_been_released(monkeypatch):
    monkeypatch.setattr(block_products, "_has_kernel", lambda *_: True)
    matrix = torch.ones(2, BLOCK_ELEMENTS)
    assert block_products._suits_kernel(matrix, matrix[0])
    matrix.untyped_storage().resize_(0)  # as FSDP and ZeRO do
    assert not block_products._suits_kernel(matrix, torch.ones(1))


def interpret_kernel():
    block_products._has_kernel = lambda *_: True
    assert_right_products("cpu", DTYPES[:3], torch.float32)
    assert_right_products("cpu", DTYPES[2:], torch.float64)


def compile_kernel():
    import triton
    from triton.backends.compiler import GPUTarget

    from lasgd.averaging.model import triton_products

    signature = {"addresses": "*i64", "vector": "*fp32", "products": "*fp32", "count": "i32"}
    for dtype in DTYPES[1:3]:
        constants = {"ALIGNMENT": 16, "DTYPE": triton_products.DTYPES[dtype]}
        constants |= {"COLUMNS": BLOCK_ELEMENTS, "ROWS": triton_products.ROWS}
        signature |= dict.fromkeys(constants, "constexpr")
        source = triton.compiler.ASTSource(triton_products.multiply_blocks, signature, constants)
        compiled = triton.compile(source, target=GPUTarget("cuda", 80, 32))
        assert compiled.asm["cubin"] and "ld.global.v4" in compiled.asm["ptx"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.processes
@pytest.mark.skipif(not find_spec("triton"), reason="needs Triton")
@pytest.mark.parametrize("check", [interpret_kernel, compile_kernel])
def test_the_kernel_works_without_a_gpu(check, tmp_path):
    variables = {"TRITON_HOME": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)}
    variables["TRITON_INTERPRET"] = str(int(check is interpret_kernel))
    code = f"import runpy, sys; runpy.run_path(sys.argv[1])['{check.__name__}']()"
    subprocess.run([sys.executable, "-c", code, __file__], env=os.environ | variables, check=True)
