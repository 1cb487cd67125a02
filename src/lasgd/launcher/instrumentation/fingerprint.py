"""Records what a program is and what its first step computes, for comparison with the others.

All machines start from one seed, so equivalent programs load the same first batch, including its
augmentation, and compute the same first gradient.
"""

from __future__ import annotations

import contextlib
import numbers
import os
import re
import site
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.launcher.instrumentation.protocol import Fingerprint, Summary
from lasgd.launcher.instrumentation.stage import is_plain
from lasgd.launcher.instrumentation.summaries import summarize
from lasgd.library.core.replica.write_detector import sampling_stride
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

SUMMARIZED_ELEMENTS = 2**16
"""The summary of a larger tensor covers this many evenly spaced elements."""
SUMMARY_PARTS = 4
"""It has a sum for each of this many parts, because a single one could be equal by chance."""
SAMPLED_TENSORS = 32
SAMPLED_ELEMENTS = 8
"""Weights and gradients are compared in this many elements of this many tensors."""
MAX_SOURCE_BYTES = 2**20

CONFIGURATION_SUFFIXES = {".py", ".sh", ".bat", ".ps1", ".yaml", ".yml", ".json", ".toml", ".ini"}
"""Such files are compared if the command names them."""
PACKAGES = (
    *("torch", "numpy", "PIL", "cv2", "torchvision", "albumentations", "datasets", "tokenizers"),
    *("transformers", "accelerate", "peft", "trl", "diffusers", "timm", "ultralytics", "lightning"),
)
"""Their versions are compared, together with those of the packages that define the model."""
_IMPLEMENTATION_OPTIONS = {"foreach", "fused", "capturable", "differentiable"}

# A repository has megabytes of modules, and a pattern is fast only if it starts with a literal.
_COMMENT_LINE = re.compile(rb"\n[ \t]*+#.*")
_TRAILING_COMMENT = re.compile(rb"#(?<=[ \t]#)[^\n\"']*+$", re.MULTILINE)
_QUOTED_PATH = re.compile(rb"""(["'])[\w .:~-]*+[/\\][\w .:~/\\-]*+\1""")


def take_fingerprint(
    command: list[str], optimizer: Optimizer, modules: Sequence[nn.Module], batch: Summary
) -> Fingerprint:
    """Call it before the first `optimizer.step()`, with the summary of the first batch."""
    fingerprint = Fingerprint(command, {}, {}, {}, batch, [], [], is_on_cpu=False)
    # A program can hold anything. What is missing after an error is not compared.
    with contextlib.suppress(Exception):
        parameters = optimizer_parameters([optimizer])
        fingerprint.sources = dict(_digest_sources(command))
        packages = {*PACKAGES, *(type(each).__module__.partition(".")[0] for each in modules)}
        fingerprint.versions = dict(_find_versions(packages))
        fingerprint.options = dict(_describe_options(optimizer.defaults))
        # Frozen weights count too, because they determine the gradient.
        weights = [each for module in modules for each in module.parameters(recurse=False)]
        fingerprint.weights = _sample([*parameters, *weights])
        fingerprint.is_on_cpu = all(each.is_cpu for each in parameters)
    add_gradient(fingerprint, optimizer)
    return fingerprint


def add_gradient(fingerprint: Fingerprint, optimizer: Optimizer) -> None:
    """Records the gradient unless there is one. A closure computes it only within the step."""
    with contextlib.suppress(Exception):
        gradients = [each.grad for each in optimizer_parameters([optimizer])]
        sample = _sample(gradient for gradient in gradients if gradient is not None)
        fingerprint.gradient = fingerprint.gradient or sample


def summarize_batch(batch: Any) -> Summary:
    """Returns a few numbers for each field of a batch. Synchronizes."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    summary = []
    for field in batch if isinstance(batch, list | tuple) else [batch]:
        if isinstance(field, Tensor) and field.layout == torch.strided and field.numel():
            field = field.reshape(-1)[:: sampling_stride(field.numel(), SUMMARIZED_ELEMENTS)]
            field = field.chunk(SUMMARY_PARTS)
        summary.append(summarize(field))
    return summary


def _sample(tensors: Iterable[Tensor]) -> list[float]:
    plain = [tensor for tensor in tensors if is_plain(tensor) and tensor.is_floating_point()]
    values = []
    for tensor in plain[:: 1 + len(plain) // SAMPLED_TENSORS]:
        stride = sampling_stride(tensor.numel(), SAMPLED_ELEMENTS)
        values += tensor.detach().reshape(-1)[::stride].float().tolist()
    return [float(f"{value:.4g}") for value in values]


def _digest_sources(command: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Yields the program's own modules and the files of its command, each with a checksum.

    Comments, blank lines, line endings and quoted paths do not count.
    """
    files = dict(_own_modules())
    paths = [Path(word.rpartition("=")[2]) for word in command]
    paths = [path for path in paths if path.suffix in CONFIGURATION_SUFFIXES]
    files |= {path.name: path for path in paths}
    # The same argument may name another file on each machine.
    files |= {f"file {number} of the command": path for number, path in enumerate(paths, 1)}
    for name, path in files.items():
        with contextlib.suppress(OSError), path.open("rb") as file:
            # The added line break lets `_COMMENT_LINE` match the first line too.
            text = b"\n" + file.read(MAX_SOURCE_BYTES).replace(b"\r", b"")
            for ignored in (_COMMENT_LINE, _TRAILING_COMMENT, _QUOTED_PATH):
                text = ignored.sub(b"", text)
            lines = filter(None, map(bytes.rstrip, text.splitlines()))
            yield name, zlib.crc32(b"\n".join(lines))


def _own_modules() -> Iterator[tuple[str, Path]]:
    """Yields the imported files that belong neither to Python nor to an installed package."""
    folders = [sys.prefix, sys.base_prefix, site.getusersitepackages(), *site.getsitepackages()]
    installed = tuple(os.path.join(os.path.normcase(folder), "") for folder in folders)
    for name, module in list(sys.modules.items()):
        # `getattr` would make a lazy module load itself.
        file = _attributes(module).get("__file__")
        if not isinstance(file, str) or name.partition(".")[0] in ("lasgd", "sitecustomize"):
            continue
        if file.endswith(".py") and not os.path.normcase(file).startswith(installed):
            is_script = name in ("__main__", "__mp_main__")
            yield "the script" if is_script else f"the module {name}", Path(file)


def _find_versions(packages: Iterable[str]) -> Iterator[tuple[str, str]]:
    for name in sorted(packages):
        version = _attributes(sys.modules.get(name)).get("__version__")
        if isinstance(version, str):
            yield name, str(version).partition("+")[0]  # a build for another device is no news


def _attributes(module: object) -> Mapping[str, Any]:
    try:
        return object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}


def _describe_options(defaults: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in defaults.items():
        if name in _IMPLEMENTATION_OPTIONS:
            continue
        if type(value) in (bool, int, str) and name != "lr":
            yield name, value
        elif isinstance(value, numbers.Real):
            yield name, float(value)
        elif name == "betas" and isinstance(value, Sequence):
            yield name, [float(beta or 0) for beta in value]
