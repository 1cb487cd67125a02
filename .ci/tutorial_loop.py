"""Runs the tutorial's loop on ranks that torchrun has started, and compares their replicas.

    torchrun --standalone --nproc-per-node 2 .ci/tutorial_loop.py

`.ci/run` does so where the package is installed without an extra. So this imports only torch and
lasgd.
"""

import os
import re
from pathlib import Path

import torch
import torch.distributed as dist

import lasgd

TUTORIAL = Path(__file__).parent.parent / "docs/tutorials/training-loop.md"


def main() -> None:
    """Trains a copy of a tiny model on this rank.

    Raises AssertionError where the ranks end with different ones.
    """
    [diff] = re.findall(r"```diff\n(.*?)```", TUTORIAL.read_text(encoding="utf-8"), re.DOTALL)
    loop = "".join(line[1:] for line in diff.splitlines(keepends=True) if not line.startswith("-"))
    torch.manual_seed(0)  # on every rank, as scripts do
    x = torch.randn(1024, 4)
    data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
    model = torch.nn.Linear(4, 1)
    names = {
        "torch": torch,
        "lasgd": lasgd,
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.01),
        "loss_fn": torch.nn.functional.mse_loss,
        "DataLoader": torch.utils.data.DataLoader,
        "dataset": data,
    }
    # seconds, where the tutorial's budget takes a minute
    exec(re.sub(r"samples=[\d_]+", "samples=100_000", loop), names)

    replica = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    dist.init_process_group("gloo")
    replicas = [torch.empty_like(replica) for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, replica)
    dist.destroy_process_group()
    assert all(torch.equal(other, replica) for other in replicas), replicas
    assert (replica - torch.tensor([1.0, 1, 1, 1, 0])).abs().max() < 1e-3, (
        f"has not learnt the sum: {replica}"
    )
    steps = names["averaging"].stats().own.local_steps
    print(
        f"rank {os.environ['RANK']} of {len(replicas)}: {steps:,} local steps, replicas are "
        "identical",
        flush=True,
    )


if __name__ == "__main__":
    main()
