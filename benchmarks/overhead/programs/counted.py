"""One rank of step_calls.py: counted.py INIT_METHOD LOOP WIDTH STEPS

With SITES=1, it also prints the calls and launches of the last step, by function.
"""

import json
import os
import statistics
import sys
import threading
import weakref
from collections import Counter
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "gpu" / "programs"))

from tasks import Gpt

import lasgd
import simulated_device
from simulated_device import costs, kernels

SETTLING_STEPS = 8
PACKAGE = os.path.dirname(lasgd.__file__)
SIMULATION = (os.path.dirname(simulated_device.__file__), weakref.__file__)
"""The simulation frees its memory in finalizers."""
TOOL = sys.monitoring.PROFILER_ID

init_method, loop = sys.argv[1:3]
width, steps = map(int, sys.argv[3:5])
dist.init_process_group("nccl", init_method, rank=int(os.environ["RANK"]), world_size=2)
torch.manual_seed(0)
module = Gpt(12, width, 50_304 * width // 768, length=1024).cuda()
model = lasgd.DistributedDataParallel(module, gradient_as_bucket_view=True)
if os.environ["LASGD_DDP"] == "off":
    model.register_comm_hook(None, noop_hook)
parameters = list(module.parameters())
groups = [parameters]
if loop == "two optimizers":  # divided as for Muon and AdamW
    hidden = {each for each in module.blocks.parameters() if each.dim() == 2}
    groups = [[each for each in parameters if (each in hidden) == key] for key in (True, False)]
optimizers = [torch.optim.AdamW(group, 1e-4, fused=True) for group in groups]
torch.manual_seed(dist.get_rank())

counts = Counter(calls=0, launches=0, reads=0)
sites = Counter()
spans = [(each.data_ptr(), each.nbytes) for each in parameters]
total_bytes = sum(each.nbytes for each in parameters)


def compute_gradients():
    tokens = torch.randint(100, (1, 2), device="cuda")
    model(tokens).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(parameters, 1.0)


def step():
    if loop == "a closure":
        optimizers[0].step(compute_gradients)
    else:
        compute_gradients()
        for optimizer in optimizers:
            optimizer.step()
    for optimizer in optimizers:
        optimizer.zero_grad()


def walk_stack():
    frame = sys._getframe(2)
    while frame:
        yield frame.f_code
        frame = frame.f_back


def is_training():
    return not threading.current_thread().name.startswith("lasgd")


def count_call(*_):
    """Counts a call, unless the simulation has made it, directly or through PyTorch."""
    for code in walk_stack():
        if code.co_filename.startswith(SIMULATION):
            return
        if code.co_filename.startswith(PACKAGE) or code.co_name in ("step", "compute_gradients"):
            counts["calls"] += is_training()
            sites[code.co_qualname] += is_training()
            return


def count_launches(counter, amount, site):
    if counter == "launches" and is_training():
        counts["launches"] += amount
        sites[f"launches of {site}"] += amount


def count_reads(tensors, *arguments, log_accesses=kernels.log_accesses):
    """Counts the share of the weights that the search for writes reads."""
    if any(code.co_qualname == "Fingerprinter.take" for code in walk_stack()):
        own = [each for each in tensors if is_weight(each.data_ptr())]
        counts["reads"] += sum(each.nbytes for each in own) / total_bytes
    log_accesses(tensors, *arguments)


def is_weight(address):
    return any(0 <= address - begin < size for begin, size in spans)


kernels.log_accesses = count_reads
costs.count = count_launches
sys.monitoring.use_tool_id(TOOL, "step_calls")
sys.monitoring.register_callback(TOOL, sys.monitoring.events.CALL, count_call)
rows = []
for index in range(SETTLING_STEPS + steps):
    if index == SETTLING_STEPS:
        sys.monitoring.set_events(TOOL, sys.monitoring.events.CALL)
    before = counts.copy()
    sites.clear()
    step()
    rows.append({key: counts[key] - before[key] for key in counts})
sys.monitoring.set_events(TOOL, 0)

if os.environ.get("SITES") and dist.get_rank() == 0:
    for site, amount in sites.most_common():
        print(f"{amount:6} {site}", file=sys.stderr)
rows = rows[SETTLING_STEPS:]
result = {key: statistics.median(row[key] for row in rows) for key in counts}
result |= {f"mean {key}": statistics.fmean(row[key] for row in rows) for key in counts}
print("RESULT", json.dumps(result), flush=True)
dist.barrier()
os._exit(0)  # the mean at the end of the run would take longer than all steps
