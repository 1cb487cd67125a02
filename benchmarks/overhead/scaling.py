"""Measures how the cost of a step grows with the model, for lasgd and three peers.

Two hosts with one core each and 1 Gbit/s train a transformer with AdamW, without padding. Each run
first times steps without any communication, and then steps with its method. Quality is not
compared, and the methods differ in how often they synchronize:

    ddp        DistributedDataParallel, in every step
    powersgd   the same with PyTorch's PowerSGD hook of rank 4
    diloco     torchft's Streaming DiLoCo, once in 20 steps, in two fragments with a delay of 5
    lasgd      `-m lasgd.ddp`, at the pace that follows its warm-up. It is made to average,
               because for the smallest model it would choose exact DDP

It needs root, torchft 0.2.0 and opentelemetry-exporter-otlp-proto-http 1.39.1.

    python benchmarks/overhead/scaling.py
"""

from __future__ import annotations

import functools
import json
import os
import re
import resource
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import run_on_hosts
from lasgd.core.agreement import round_plan
from lasgd.emulation.cluster.spec import Link
from shared.reporting import make_parser, run_card
from shared.stored_runs import StoredRuns, add_options

NAME = "scaling"
LINK = Link(125e6, 125e6)
TOKENS = 128
REPETITIONS = 5
SIZES = {"0.4": (128, 2), "25": (512, 8), "110": (768, 16)}
"""The width and the depth of each model, by its approximate millions of parameters."""
VOCABULARY = 64
BLOCK_STEPS = {"ddp": 1, "powersgd": 1, "diloco": 10, "lasgd": 6}
"""A timed block contains the same number of synchronizations wherever it begins."""
WARM_UP_BLOCKS = {"ddp": 2, "powersgd": 3, "diloco": 1, "lasgd": 4}
SMALL_MODEL_BLOCKS = 10
"""The blocks of the smallest model are this many times as long, because its steps are short."""
LAUNCH_METHODS = {"powersgd": "powersgd:4", "diloco": "unpatched"}
"""The arguments of ddp/programs/timed.py that differ from the method's name."""
LIGHTHOUSE_PORT = 29510
TIMEOUT = timedelta(minutes=5)


def create_training(size: str) -> tuple[nn.Sequential, torch.optim.Optimizer]:
    """Returns a model that is equal on all ranks, and its optimizer. Seeds this rank's data."""
    torch.manual_seed(0)
    width, depth = SIZES[size]
    layers = [
        nn.TransformerEncoderLayer(width, width // 64, 4 * width, dropout=0.0, norm_first=True)
        for _ in range(depth)
    ]
    model = nn.Sequential(nn.Embedding(VOCABULARY, width), *layers, nn.Linear(width, VOCABULARY))
    torch.manual_seed(1 + dist.get_rank())
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    tokens = torch.randint(VOCABULARY, (TOKENS + 1,))
    nn.functional.cross_entropy(model(tokens[:-1]), tokens[1:]).backward()
    optimizer.step()
    optimizer.zero_grad()


def time_blocks(action: Callable[[], None], steps: int, warm_up_blocks: int) -> dict[str, float]:
    """Returns the median seconds and CPU seconds of a step, and the peak memory so far."""
    step_s = []
    cpu_s = []
    for _ in range(warm_up_blocks + REPETITIONS):
        begin_s = time.perf_counter()
        begin_cpu_s = time.process_time()
        for _ in range(steps):
            action()
        step_s.append((time.perf_counter() - begin_s) / steps)
        cpu_s.append((time.process_time() - begin_cpu_s) / steps)
    return {
        "step_s": statistics.median(step_s[warm_up_blocks:]),
        "cpu_s": statistics.median(cpu_s[warm_up_blocks:]),
        "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
    }


@contextmanager
def diloco(model: nn.Sequential, optimizer: torch.optim.Optimizer) -> Iterator[nn.Module]:
    """Makes each rank a replica group of torchft. Rank 0 also runs the lighthouse."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    first_host = os.environ["MASTER_ADDR"]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((first_host, LIGHTHOUSE_PORT))
        address = probe.getsockname()[0]
    lighthouse = None
    if dist.get_rank() == 0:
        lighthouse = LighthouseServer(f"{address}:{LIGHTHOUSE_PORT}", 2, quorum_tick_ms=10)
    dist.barrier()
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=2,
        use_async_quorum=False,
        init_sync=False,
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{first_host}:{LIGHTHOUSE_PORT}",
        replica_id=f"rank_{dist.get_rank()}",
        hostname=address,
    )
    fragments = [model[: len(model) // 2], model[len(model) // 2 :]]
    outer = [torch.optim.SGD(each.parameters(), 0.7, 0.9, nesterov=True) for each in fragments]
    with DiLoCo(manager, fragments, optimizer, outer, sync_every=20, fragment_sync_delay=5):
        yield model
    assert manager.current_step() >= REPETITIONS, "torchft has not committed its averages"
    dist.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


@contextmanager
def ddp(model: nn.Module, _: torch.optim.Optimizer) -> Iterator[nn.Module]:
    """Wraps the model. ddp/programs/timed.py has added a hook to this class, or replaced it."""
    yield nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)


@mock.patch.object(round_plan, "PACE_RAMP_STEPS", 1)
def run_rank(method: str, size: str) -> None:
    """Prints the cost of steps with the `method` and without it."""
    dist.init_process_group("gloo")
    length = SMALL_MODEL_BLOCKS if size == min(SIZES, key=float) else 1
    plain = time_blocks(functools.partial(step, *create_training(size)), length, warm_up_blocks=2)
    model, optimizer = create_training(size)
    synchronize = diloco if method == "diloco" else ddp
    with synchronize(model, optimizer) as wrapped:
        action = functools.partial(step, wrapped, optimizer)
        results = time_blocks(action, length * BLOCK_STEPS[method], WARM_UP_BLOCKS[method])
    parameters = sum(parameter.numel() for parameter in model.parameters())
    print("RESULT", json.dumps(results | {"plain": plain, "parameters": parameters}), flush=True)


def measure(method: str, size: str) -> dict:
    command = [Path(__file__).resolve(), "--methods", method, "--sizes", size]
    with tempfile.TemporaryDirectory() as folder:
        launch_method = LAUNCH_METHODS.get(method, method)
        variables = {"LASGD_DDP": "averaging"}
        outcome = run_on_hosts(launch_method, command, Path(folder), LINK, variables=variables)
    messages = outcome.timing()["messages"]
    record = json.loads(re.findall("RESULT (.*)", outcome.logs[0])[0])
    return record | {"method": method, "messages": messages}


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--methods", nargs="+", choices=BLOCK_STEPS, default=list(BLOCK_STEPS))
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    arguments = parser.parse_args()
    if "RANK" in os.environ:
        run_rank(arguments.methods[0], arguments.sizes[0])
        return 0
    stored = StoredRuns(NAME, arguments, run_card({"tokens": TOKENS}, [0]), lambda runs: [])
    for size in arguments.sizes[:1] if arguments.quick else arguments.sizes:
        for method in arguments.methods:
            stored.measure({f"{method}, {size} M": functools.partial(measure, method, size)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
