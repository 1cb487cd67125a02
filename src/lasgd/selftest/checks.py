"""What must work on every device. All ranks run each check together.

A check raises CheckError if it fails. It returns the reason if it does not apply, and else nothing.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import threading
import time
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.averaging.averager import Averager
from lasgd.averaging.compression.codecs import MAX_INDEX_BITS, MIN_INDEX_BITS, Codec, find_codec
from lasgd.averaging.interface.requests import AllReduceMean, AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.ddp.states.averaged import AveragedState
from lasgd.ddp.wrappers.data_parallel import DistributedDataParallel
from lasgd.ddp.wrappers.registration import current_coordinator
from lasgd.errors import LasgdError
from lasgd.selftest.workload import Busy, Training
from lasgd.system import devices

PARAMETERS = 50_000
BLOCK_STEPS = 20
MIN_STEPS = 60
MIN_ROUNDS = 12
PAUSE_S = 0.005
"""The pause after a step, without which so small a model would starve the background threads."""
MAX_LOSS_RATIO = 0.7
"""The largest ratio of the final to the initial loss that passes."""
CODEC_ELEMENTS = 1_000_003
MAX_ENCODING_DIFFERENCE = 0.01
"""Devices may round differently when they encode, but only at a few elements."""
DELAY_S = 0.05
LONG_ROUND_S = 10.0
FULL_SHARE = 0.97
NO_GPU = "a rank has no GPU"


class CheckError(LasgdError):
    """A check has found a wrong result."""


class Checks:
    """The checks of one rank. `on_progress` is called after each step."""

    def __init__(self, device: torch.device, is_shared: bool, on_progress: Callable[[], None]):
        """`is_shared` says whether several ranks may use the same GPU."""
        self._device = device
        self._is_shared = is_shared
        self._on_progress = on_progress
        self._busy = Busy(device)
        self._may_use_device = devices.can_average_on(device)
        self.by_name: dict[str, Callable[[], str | None]] = {
            "codecs": self.codecs,
            "order of the streams": self.streams,
            **{
                f"equal means in {wire} rounds": functools.partial(self.equal_means, wire)
                for wire in ("fp32", "int8", "sparse")
            },
            "averages on the host": functools.partial(self.averages_on, "host"),
            "averages on the device": functools.partial(self.averages_on, "device"),
            "GradScaler": self.scaler,
            "bfloat16": lambda: self._train(self._create(dtype=torch.bfloat16)),
            "torch.compile": self.compiled,
            "a nearly full GPU": self.nearly_full,
            "a fallback to one gradient": self.fallback,
        }

    # Without communication

    def codecs(self) -> None:
        """Compares each codec on the device with the CPU, and with what it has encoded."""
        values = torch.randn(CODEC_ELEMENTS, generator=torch.Generator().manual_seed(0))
        codecs = [find_codec("sparse", bits) for bits in (MIN_INDEX_BITS, MAX_INDEX_BITS)]
        for codec in filter(None, [find_codec("int8"), *codecs]):
            on_cpu, _ = _encode(codec, values.clone())
            encoded, codes = _encode(codec, values.to(self._device, copy=True))
            name = f"the {codec.name} codec"
            is_close = (encoded.cpu() - on_cpu).norm() <= MAX_ENCODING_DIFFERENCE * on_cpu.norm()
            _expect(is_close, f"{name} encodes other values on the device than on the CPU")
            _expect((values - on_cpu).norm() < values.norm(), f"{name} loses the values")
            # All ranks add the same codes to their latest mean, which must keep the same bits.
            for device in (devices.CPU, self._device):
                total = values.to(device, copy=True)
                codec.add_decoded(codes.to(device).unsqueeze(0), total)
                is_exact = torch.equal(total.cpu(), values + encoded.cpu())
                _expect(is_exact, f"{name} does not decode on {device.type} what it has encoded")

    def streams(self) -> None:
        """Passes values between the two streams, each of which is delayed before it writes."""
        for on_host in {self._device.type != "cpu", False}:
            weights = nn.Parameter(torch.zeros(PARAMETERS, device=self._device))
            model = nn.ParameterList([weights])
            replica = Replica(
                model,
                RankCounters(1),
                keeps_mean=True,
                averages_on_host=on_host,
                sends_from_device=True,
            )
            replica.hand_over_all()
            self._busy(DELAY_S)
            weights.data.fill_(1.0)
            replica.renew_copies()
            fragment = replica.next_fragment()
            sent = replica.snapshot_of_copy(fragment)
            with replica.fences.side_stream():
                has_arrived = bool(sent.values.eq(1).all())
                self._busy(DELAY_S)
                mean = sent.values + 2
            _expect(has_arrived, "a round has read the weights before they arrived")
            replica.correct(fragment, sent, AllReduceResult(mean))
            replica.merge()
            _expect(weights.eq(3).all(), "the correction of a round has not reached the weights")

    # Trainings

    def equal_means(self, wire: str) -> None:
        """Trains in one wire format."""
        self._train(self._create(wire=wire))

    def averages_on(self, place: str) -> str | None:
        """Trains with the averages in one place."""
        if any(_gathered(self._device.type == "cpu")):
            return NO_GPU
        if place == "device" and not all(_gathered(self._may_use_device)):
            return "a device cannot compute means"
        self._train(self._create(place=place), is_on_host=place == "host")
        return None

    def scaler(self) -> None:
        """Trains in float16. The gradient of the last rank overflows once."""
        training = self._create()
        training.scaler = torch.GradScaler(self._device.type, init_scale=1024.0)
        training.autocast = torch.autocast(self._device.type, torch.float16)
        self._train(training)
        is_last = dist.get_rank() == dist.get_world_size() - 1
        scale = training.scaler.get_scale()
        training.step(loss_factor=math.inf if is_last else 1.0)
        _expect(training.scaler.get_scale() < scale, "this rank has not skipped an overflow")

    def compiled(self) -> None:
        """Trains a compiled model. On a CPU or if Inductor cannot work here, it is only traced."""
        backend = "aot_eager"
        if self._device.type != "cpu":
            with contextlib.suppress(Exception):  # it needs Triton, a C compiler and a recent GPU
                torch.compile(torch.sin)(torch.ones(2, device=self._device))
                backend = "inductor"
            self._on_progress()
        training = self._create()
        training.model = torch.compile(training.model, backend=backend)
        self._train(training)

    def nearly_full(self) -> str | None:
        """Begins to train while other tensors take nearly all memory."""
        if any(_gathered(self._device.type == "cpu")):
            return NO_GPU
        training = self._create()
        memory = devices.read_memory(self._device)
        if any(_gathered(self._is_shared or memory is None)) or memory is None:
            return "ranks share a GPU, or its memory is unknown"
        n_bytes = max(0, int(FULL_SHARE * memory.capacity_bytes) - memory.reserved_bytes)
        ballast = torch.empty(n_bytes, dtype=torch.uint8, device=self._device)
        self._train(training, is_on_host=True)
        del ballast
        return None

    def fallback(self) -> None:
        """Changes from averaging to the safe state, which must make the replicas equal."""
        training = self._create()
        self._train(training)
        for _ in range(BLOCK_STEPS):  # the evaluation has made the replicas equal
            training.step()
        with training.model.join():  # whose end would broadcast the weights, and so hide a fault
            for _ in range(BLOCK_STEPS):
                training.step()
            weights = nn.utils.parameters_to_vector(training.network.parameters())
        _expect(weights.isfinite().all(), "the weights are not finite after the fallback")
        _expect(len(set(_gathered(_checksum(weights)))) == 1, "the replicas differ afterwards")

    def begin_long_round(self) -> Training:
        """Returns a training whose communicator has just begun to compute for several seconds."""
        training = self._create()
        has_begun = threading.Event()

        def compute() -> None:
            end_s = time.perf_counter() + LONG_ROUND_S
            has_begun.set()
            while time.perf_counter() < end_s:
                torch.ones(PARAMETERS).sum()

        # The averager exists after the backward pass, and begins its rounds after this hook.
        training.optimizer.register_step_pre_hook(lambda *_: observe_rounds(compute))
        training.step()
        # A last pause would let the round end first. A program that fails exits without one.
        _background().pauses.close()
        if _averager().is_member:
            has_begun.wait()  # the supervisor detects a hang
        return training

    def _create(
        self, wire: str = "int8", place: str = "auto", dtype: torch.dtype = torch.float32
    ) -> Training:
        os.environ.update(LASGD_WIRE=wire, LASGD_AVERAGES_ON=place)
        wrap = functools.partial(DistributedDataParallel, mode="averaging")
        return Training(self._device, PARAMETERS, wrap, dtype)

    def _train(self, training: Training, is_on_host: bool | None = None) -> None:
        """Checks that the loss falls, and that all ranks have the same means and the same model."""
        first_loss = training.evaluate()
        training.step()
        averager = _averager()
        replica = averager.replica
        means: dict[int, int] = {}
        reasons = set()

        def record_round() -> None:
            assert replica.latest_mean is not None
            means[averager.run_state.round] = _checksum(replica.latest_mean.values)
            if not replica.is_healthy:
                reasons.add(replica.recovery.reason.description)

        observe_rounds(record_round)
        steps = 0
        while steps < MIN_STEPS or any(_gathered(averager.is_member and len(means) < MIN_ROUNDS)):
            earlier_rounds = len(means)
            for _ in range(BLOCK_STEPS):
                training.step()
                time.sleep(PAUSE_S)
            steps += BLOCK_STEPS
            _averager()  # which raises after a fallback
            if (
                steps <= MIN_STEPS or len(means) > earlier_rounds
            ):  # without rounds, this loop counts as a hang
                self._on_progress()

        own_means = sorted(means.copy().items())
        first_means = dict(_gathered(own_means, list[tuple[int, int]])[0])
        for number, checksum in own_means:
            is_equal = first_means.get(number, checksum) == checksum
            _expect(is_equal, f"the mean of round {number + 1} differs from that of rank 0")
        _expect(not reasons, f"this rank {min(reasons, default='')}")
        loss = training.evaluate()
        _expect(_have_one_model(training), "the ranks have different models after a pause")
        has_learned = loss < MAX_LOSS_RATIO * first_loss  # false for NaN
        _expect(has_learned, f"the loss has gone from {first_loss:.3g} to {loss:.3g}")
        is_misplaced = averager.is_member and is_on_host not in (None, replica.fences.is_on_host)
        _expect(not is_misplaced, "the averages are in the other place")


def _expect(condition: Any, problem: str) -> None:
    if not condition:
        raise CheckError(problem)


def _background() -> AveragedState:
    averaged = current_coordinator().step.switch.averaged
    if averaged is None:
        raise CheckError("the training is not being averaged")
    return averaged


def _averager() -> Averager:
    return _background().averager


def observe_rounds(observe: Callable[[], None]) -> None:
    """Makes the communicator call `observe` whenever a mean has arrived, before its correction."""
    rounds = _averager().communicator.rounds
    wait_mean = rounds.wait_mean

    def wait_and_observe(request: AllReduceMean) -> AllReduceResult | FailedResponse:
        mean = wait_mean(request)
        observe()
        return mean

    rounds.wait_mean = wait_and_observe


def _gathered(value: Any, schema: Any = None) -> list[Any]:
    return current_coordinator().run.cluster.wait_gathered("a check", value, schema or type(value))


def _have_one_model(training: Training) -> bool:
    weights = nn.utils.parameters_to_vector(training.network.parameters())
    return len(set(_gathered(_checksum(weights.float())))) == 1


def _checksum(values: Tensor) -> int:
    return zlib.crc32(values.detach().cpu().numpy().data)


def _encode(codec: Codec, values: Tensor) -> tuple[Tensor, Tensor]:
    """Returns what counts as sent of `values`, in their memory, and its codes."""
    shape = math.ceil(len(values) / codec.block), codec.block_bytes
    codes = values.new_zeros(shape, dtype=torch.uint8)
    codec.encode(values, codes)
    return values, codes
