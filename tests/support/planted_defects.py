"""Runs `lasgd selftest` on two local ranks, with a defect in the code of rank 1's worker."""

import atexit
import contextlib
import ctypes
import os
import pkgutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import simulated_device
from lasgd.network.messaging import sockets

TIMEOUT_S = 600
"""Only against hangs. A run takes up to 80 s alone, and five times as long beside other tests."""
QUICK = ("--parameters=20k", "--step-time=0.005")


class Defect(NamedTuple):
    target: str
    replace: Callable[[Callable], object]
    """Returns the replacement of the target, given the original."""
    expected: str
    """A pattern of the report."""
    needs_device: bool = False
    options: Sequence[str] = ()


def nothing(original: Callable) -> Callable:
    return lambda *_, **__: None


def decode_inexactly(original: Callable) -> Callable:
    return lambda codec, codes, total, factors=(1.0,): original(
        codec, codes, total, [factor if total.is_cpu else 1.0001 * factor for factor in factors]
    )


def disturb_the_mean(original: Callable) -> Callable:
    def store(latest, *arguments) -> None:
        original(latest, *arguments)
        latest.values[0] += 1e-3

    return store


def keep_own_weights(original: Callable) -> Callable:
    return lambda tensors, grid: original([tensor.detach().clone() for tensor in tensors], grid)


def ignore_overflow(original: Callable) -> Callable:
    def wait_overflow_shared(reduction, bucket) -> None:
        bucket.buffer().nan_to_num_(0.0, 0.0, 0.0)
        original(reduction, bucket)

    return wait_overflow_shared


class CreatingThread:
    """Takes the thread that creates it for the training thread, even in a gradient hook."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()

    @property
    def is_calling(self) -> bool:
        return threading.get_ident() == self._thread


def abort_at_exit(original: Callable) -> Callable:
    atexit.register(os.abort)
    return original


CODECS = "lasgd.averaging.compression.codecs"
DEFECTS = {
    "a wrong codec": Defect(
        f"{CODECS}.Int8Codec.add_decoded",
        decode_inexactly,
        r"FAILED on rank 1 \(codecs\): the int8 codec does not decode on cuda",
        needs_device=True,
    ),
    "a missing fence": Defect(
        "lasgd.averaging.tensors.stream_fences._EventFences.before_communicator_access",
        nothing,
        r"FAILED on rank 1 \(order of the streams\): a round has read the weights before",
        needs_device=True,
    ),
    "a hung rank": Defect(
        f"{CODECS}.SparseCodec.encode",
        lambda _: lambda *_: time.sleep(3600),
        r"FAILED on rank 1 \(codecs\): no progress.*Rank 1 .*planted_defects.py.*in _encode",
        options=["--timeout=30"],
    ),
    "a crash": Defect(
        "lasgd.averaging.model.replica.Replica.renew_copies",
        lambda _: lambda *_: ctypes.string_at(0),
        r"FAILED on rank 1 \(order of the streams\): .*SIGSEGV.*in hand_over_all",
    ),
    "a lost correction": Defect(
        "lasgd.averaging.tensors.fragment_views.FragmentViews.apply_residual",
        nothing,
        r"FAILED on rank 1 \(order of the streams\): the correction of a round has not reached",
    ),
    "unequal means": Defect(
        "lasgd.averaging.update_rule.latest_mean.LatestMean.store",
        disturb_the_mean,
        r"FAILED on rank 1 \(equal means in fp32 rounds\): the mean of round \d+ differs",
    ),
    "pauses that belong to autograd's thread": Defect(
        "lasgd.ddp.pauses.pausing.ModelReads",
        lambda original: lambda models, pauser, _: original(models, pauser, CreatingThread()),
        r"FAILED on ranks 0, 1 \(equal means in fp32 rounds\): the ranks have different models",
        needs_device=True,
    ),
    "an overflow that is not shared": Defect(
        "lasgd.ddp.wrappers.gradient_hooks.DdpModel._wait_overflow_shared",
        ignore_overflow,
        r"FAILED on ranks 0, 1 \(GradScaler\): this rank has not skipped",
    ),
    "averages on a full GPU": Defect(
        "lasgd.averaging.placement.has_room",
        lambda _: lambda *_: True,
        r"FAILED on rank 1 \(a nearly full GPU\): the averages are in the other place",
        needs_device=True,
    ),
    "a fallback that leaves the replicas apart": Defect(
        "lasgd.ddp.states.equalizing.wait_mean",
        keep_own_weights,
        r"FAILED on ranks 0, 1 \(a fallback to one gradient\): the replicas differ",
    ),
    "a crash at the exit": Defect(
        "lasgd.selftest.checks.Checks.begin_long_round",
        abort_at_exit,
        r"FAILED on rank 1 \(an exit within a round\): the process was killed by SIGABRT",
    ),
}


class Outcome(NamedTuple):
    codes: list[int]
    output: str
    report: str


def run(
    folder: Path, defect: str = "", options: Sequence[str] = QUICK, on_device: bool = False
) -> Outcome:
    """Starts the ranks with Slurm's variables, and returns what the first has printed."""
    if defect:
        options = [*options, *DEFECTS[defect].options]
        on_device |= DEFECTS[defect].needs_device
    with sockets.listen("127.0.0.1", 0) as listener:
        port = listener.getsockname()[1]
    common = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    common |= {"SLURM_NTASKS": "2", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    if on_device:
        common |= simulated_device.environment("cuda", log_file=folder / "hazards")
    with contextlib.ExitStack() as cleanup:
        processes = []
        for rank in range(2):
            own = common | {
                "SLURM_PROCID": str(rank),
                "SLURM_LOCALID": "0",
                "GROUP_RANK": str(rank),
            }
            program = [__file__, defect] if defect and rank else ["-m", "lasgd"]
            command = [sys.executable, *program, "selftest", f"--out={rank}.txt", *options]
            log = cleanup.enter_context(open(folder / f"{rank}.log", "wb"))
            processes.append(subprocess.Popen(command, cwd=folder, env=own, stdout=log, stderr=log))
            cleanup.callback(processes[-1].kill)
        codes = [process.wait(TIMEOUT_S) for process in processes]
    return Outcome(codes, (folder / "0.log").read_text(), (folder / "0.txt").read_text())


if __name__ == "__main__":
    simulated_device.install_from_environment()
    name, *arguments = sys.argv[1:]
    if arguments[0] == "selftest":
        from lasgd.commands import app
        from lasgd.selftest import supervision

        supervision.WORKER = (__file__, name)
        sys.exit(app.main(arguments))

    from lasgd.selftest import worker

    target = DEFECTS[name].target
    mock.patch(target, DEFECTS[name].replace(pkgutil.resolve_name(target))).start()
    worker.main(*arguments)
