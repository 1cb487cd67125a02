"""What the programs print at their end."""

import json
import sys
import zlib

import torch
import torch.distributed as dist

STATISTICS = ("averaged_steps", "pauses", "staleness_steps", "wire_bits")


def checksum(module):
    """Returns a number that depends on every bit of the weights. Collective if they are sharded."""
    sums = []
    saved = module.state_dict()
    for name, _ in module.named_parameters():
        tensor = saved[name]
        whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        sums.append(whole.reshape(-1).view(torch.int16).sum(dtype=torch.int64))
    return zlib.crc32(torch.stack(sums).cpu().numpy())


def read_statistics():
    """Returns some statistics of lasgd, if it runs this program."""
    statistics = sys.modules["lasgd"].stats() if "lasgd" in sys.modules else {}
    return {name: statistics[f"lasgd/{name}"] for name in STATISTICS if statistics}


def print_result(**values):
    values.setdefault("rank", dist.get_rank() if dist.is_initialized() else 0)
    # One write, because the ranks of a host share their output.
    sys.stdout.write(f"RESULT {json.dumps(values)}\n")
    sys.stdout.flush()
