"""Unedited programs on emulated hosts that share one GPU, the most telling ones first.

Without a GPU, they run on the simulated device, in a smaller size.
"""

import math
from importlib.util import find_spec

import pytest

from gpu.card import find_obstacle, has_card, mbit, run_on_card
from simulated_devices import needs_simulated_device

IS_REAL = has_card()

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.linux, pytest.mark.root]
pytestmark.append(pytest.mark.gpu if IS_REAL else needs_simulated_device)
needs_nccl = pytest.mark.skipif(not IS_REAL, reason="lasgd run creates NCCL's own backend")

# Sizes and links are such that an all-reduce takes several steps.
LAYERS, WIDTH, STEPS = (4, 256, 120) if IS_REAL else (1, 64, 24)
LINK = mbit(400 if IS_REAL else 1)
GPT = ["--gpt", LAYERS, WIDTH, 256, "--length", 64 if IS_REAL else 8, "--lr", 0.5 / WIDTH]
FORCED = {"LASGD_DDP": "averaging"}


@pytest.fixture(autouse=True)
def hosts():
    if obstacle := find_obstacle(is_simulated=not IS_REAL):
        pytest.skip(obstacle)


def run(method, command, variables=FORCED, layout=(2, 1), link=LINK, **options):
    options.setdefault("is_simulated", not IS_REAL)
    return run_on_card(method, command, link, layout, variables, **options)


def train(*options, method="lasgd", **settings):
    command = ["train.py", *GPT, "--steps", STEPS, "--validate-every", STEPS // 2, *options]
    return run(method, command, **settings)


def assert_one_model(finished, ranks=2):
    """All ranks have averaged until the end, and have evaluated and saved the same weights."""
    results, logs = finished
    assert len(results) == ranks, logs
    for result in results:
        assert result["averaged_steps"] >= 0.7 * STEPS, logs
        assert result["pauses"] >= 1, logs
    assert "continuing as" not in logs[0]
    for key in ("checksum", "loss", "validations"):
        assert len({str(result.get(key)) for result in results}) == 1, (key, results)


def assert_learned(finished, ranks=2):
    assert_one_model(finished, ranks)
    # Knowing how often each letter occurs gives 0.6 of the first loss.
    first = finished.results[0]
    assert first["loss"] < (0.55 if IS_REAL else 0.8) * first["first_loss"]


def test_ddp_under_torchrun_finds_the_slow_link_and_learns_as_much_as_exact_ddp():
    finished = train(variables={}, uses_torchrun=True)
    assert_learned(finished)
    assert "on the GPU" in finished.logs[0]
    exact = train(method="unpatched", link=mbit(10_000)).results[0]
    assert finished.results[0]["loss"] < 1.1 * exact["loss"]


def test_compressed_gradients_give_one_model_that_learns():
    results, logs = train(variables={"LASGD_DDP": "compressed"}, layout=(3, 1))
    assert f"{STEPS} had compressed gradients" in logs[0]
    assert len({result["checksum"] for result in results}) == 1
    assert results[0]["loss"] < (0.55 if IS_REAL else 0.8) * results[0]["first_loss"]


def test_ddp_under_lasgd_run():
    assert_learned(train(method="run"))


@pytest.mark.parametrize("layout", [(2, 1), (2, 2)], ids=str)
def test_fsdp2(layout):
    assert_learned(train("--wrap", "fsdp", layout=layout), math.prod(layout))


@pytest.mark.parametrize("method", ["lasgd", pytest.param("run", marks=needs_nccl)])
def test_two_ranks_per_host(method):
    assert_learned(train(method=method, layout=(2, 2)), ranks=4)


@pytest.mark.parametrize(
    ("name", "library", "precision"),
    [("trainer", "transformers", "bf16"), ("lightning", "lightning", "fp16")],
)
def test_a_public_trainer(name, library, precision):
    if not find_spec(library):
        pytest.skip(f"needs {library}")
    command = ["trainers.py", name, LAYERS, WIDTH, STEPS, precision]
    # The trainers use more of CUDA than the simulated device has, so they rehearse on the CPU.
    finished = run("lasgd", command, uses_torchrun=True, is_simulated=False)
    assert_one_model(finished)
    assert finished.results[0]["loss"] < (0.5 if IS_REAL else 0.95) * math.log(128)


@pytest.mark.parametrize("mode", ["reduce-overhead", "default"] if IS_REAL else ["aot_eager"])
def test_a_compiled_model(mode):
    assert_learned(train("--compile", mode))


@pytest.mark.parametrize("wire", ["int8", "sparse", "fp32"])
def test_a_fragment_of_over_two_gibibytes(wire):
    rows = 600_000 if IS_REAL else 800  # the last eighth lies beyond 2^31 bytes
    command = ["one_fragment.py", rows, wire]
    first, second = run("unpatched", command, link=mbit(50_000)).results
    assert first["checksum"] == second["checksum"]
    lowest, highest = first["extremes"]
    assert lowest > 0 and lowest == pytest.approx(highest, rel=1e-4)
    for result in (first, second):
        assert min(result["latest_parts"]) > 0.2 * max(result["latest_parts"]) > 0


@pytest.mark.parametrize("place", ["device", pytest.param("host", marks=pytest.mark.smoke)])
def test_the_program_may_capture_a_cuda_graph_during_a_round(place):
    assert_learned(train("--captures", variables=FORCED | {"LASGD_AVERAGES_ON": place}))


@pytest.mark.parametrize("precision", ["fp16", "pure-bf16"])
def test_sixteen_bits(precision):
    assert_learned(train("--precision", precision))


@pytest.mark.parametrize("place", ["host", "device"])
@pytest.mark.parametrize("wire", ["int8", "sparse", "fp32"])
def test_each_wire_format_in_each_place(wire, place):
    finished = train(variables=FORCED | {"LASGD_WIRE": wire, "LASGD_AVERAGES_ON": place})
    assert_learned(finished)
    assert {"host": "on the host", "device": "on the GPU"}[place] in finished.logs[0]


@pytest.mark.skipif(not find_spec("timm"), reason="needs timm")
def test_a_resnet_with_channels_last_and_batch_normalization():
    name = "resnet18" if IS_REAL else "test_resnet"
    command = ["train.py", "--timm", name, "--side", 32, "--steps", STEPS, "--batch", 32]
    assert_learned(run("lasgd", [*command, "--validation-batch", 64], link=mbit(1000)))
