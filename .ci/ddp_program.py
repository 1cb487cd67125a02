"""An ordinary DDP program, which checks that `lasgd run` has averaged it and left one model.

`.ci/try_wheel` runs it on two machines with LASGD_DDP=averaging.
"""

import torch
import torch.distributed as dist

import lasgd

STEPS = 300


def main() -> None:
    """Learns the sum of four numbers, and raises AssertionError if anything is amiss."""
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(STEPS):
        x = torch.randn(32, 4)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
        optimizer.step()

    weights = torch.cat([tensor.flatten() for tensor in model.state_dict().values()])
    replicas = [torch.empty_like(weights) for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, weights)
    averaged_steps = lasgd.stats()["lasgd/averaged_steps"]
    assert len(replicas) == 2
    assert averaged_steps > 0, "the run has stayed exact"
    assert torch.equal(*replicas), replicas
    error = (weights - torch.tensor([1.0, 1, 1, 1, 0])).abs().max()
    assert error < 0.1, f"has not learnt the sum: {weights}"
    print(
        f"rank {dist.get_rank()}: {averaged_steps:.0f} averaged steps, one model, error {error:.1g}"
    )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
