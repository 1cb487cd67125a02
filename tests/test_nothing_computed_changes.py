"""Every algorithm gives the same model and the same trace, bit for bit, as when `same_results.json`
was stored.

Restructuring must not touch a number. A change that means to touch one stores the new fingerprints
with

    python tests/test_nothing_computed_changes.py

and its commit says which numbers changed, and why.
"""

import gzip
import hashlib
import json
import tempfile
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import Tensor, nn

from lasgd.algorithms import registry
from lasgd.lab.recipe.settings import SimulationSettings
from lasgd.lab.simulator.recipe_run import run_simulation

STORED = Path(__file__).with_name("same_results.json")

CLUSTER = {
    "data": "digits",
    "model": f"{Path(__file__).stem}:Classifier",
    "ranks": 4,
    "batch_size": 8,
    "samples": 4 * 8 * 30,
    "evaluations": 2,
    "workers": 0,
    "wire": "fp32",
    "lr": 0.05,
    "condition": "link=1mbit,latency=5ms+straggler=last:3x+stall=300ms@5%+step=20ms",
}

RUNS = {name: {"algorithm": name} for name in registry.names()} | {
    "lasgd, whole vector": {"fragments": 1},
    "lasgd, five fragments": {"fragments": 5, "outer_momentum": 0.0},
    "lasgd, int8": {"wire": "int8"},
    "lasgd, sparse": {"wire": "sparse"},
    "lasgd, own momentum": {
        "momentum": 0.3,
        "outer_momentum": 0.5,
        "fragments": 3,
    },
    "lasgd, ranks diverge and recover": {"lr": 0.5, "warmup": 0.0, "batch_size": 2},
}
"""What is run, and in what it differs from `CLUSTER`."""


class Classifier(nn.Module):
    """Two layers and a buffer. Computes in float64 what it holds in float32, which rounds away in
    what order a machine adds up: processors with other vector instructions give the same bits.
    """

    def __init__(self, num_classes: int):
        super().__init__()
        self.first = nn.Parameter(_spread(64, 24) / 4)
        self.last = nn.Parameter(_spread(24, num_classes) / 4)
        self.register_buffer("mean", torch.zeros(64))

    def forward(self, images: Tensor) -> Tensor:
        pixels = images.flatten(1).double()
        if self.training:
            self.mean.copy_(0.9 * self.mean.double() + 0.1 * pixels.detach().mean(0))
        return torch.relu((pixels - self.mean.double()) @ self.first.double()) @ self.last.double()


def _spread(*shape: int) -> Tensor:
    """Values between -0.5 and 0.5 that need no random generator."""
    return (torch.arange(torch.Size(shape).numel()) * 7919 % 1009).float().view(shape) / 1009 - 0.5


def fingerprints(out: Path, changes: dict[str, object]) -> dict[str, str]:
    """Simulates one run in `out`, and returns the SHA-256 of its final model and its trace."""
    out.mkdir()
    assert run_simulation(SimulationSettings.model_validate(CLUSTER | changes), out) == 0
    model = hashlib.sha256()
    for name, tensor in sorted(
        safetensors.torch.load((out / "model.safetensors").read_bytes()).items()
    ):
        model.update(
            name.encode() + tensor.contiguous().view(-1).view(torch.uint8).numpy().tobytes()
        )
    events = json.loads(gzip.decompress((out / "timeline.json.gz").read_bytes()))["traceEvents"]
    trace = sorted(
        (e["pid"], e["ts"], e["dur"], e["name"]) for e in events if e["ph"] == "X" and e["dur"]
    )
    return {
        "model": model.hexdigest(),
        "trace": hashlib.sha256(json.dumps(trace).encode()).hexdigest(),
    }


@pytest.mark.linux  # the stored fingerprints are those of PyTorch's build for Linux
@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() == "DEFAULT",
    reason=(
        "PyTorch multiplies and adds in two roundings here, and in one where the fingerprints come "
        "from"
    ),
)
@pytest.mark.parametrize(
    "name",
    [
        name if name.startswith("lasgd") else pytest.param(name, marks=pytest.mark.slow)
        for name in RUNS
    ],
)
def test_a_run_gives_the_same_model_and_trace_as_ever(name, tmp_path):
    assert fingerprints(tmp_path / "run", RUNS[name]) == json.loads(STORED.read_text())[name]


def test_plain_lasgd_is_lasgd_without_fragments_quantization_and_outer_momentum(tmp_path):
    plain = fingerprints(
        tmp_path / "plain", {"algorithm": "plain_lasgd", "wire": "auto", "ranks": 6}
    )
    reduced = {"fragments": 1, "outer_momentum": 0.0, "steps_per_round": 1.0, "ranks": 6}
    assert plain == fingerprints(tmp_path / "reduced", reduced)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        found = {
            name: fingerprints(Path(folder) / str(at), changes)
            for at, (name, changes) in enumerate(RUNS.items())
        }
    STORED.write_text(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
