"""A collective between two steps is refused, and one between two epochs is not."""

import pytest

from training_runs import Command, running

SCRIPT = """
import sys, torch, torch.distributed as dist, lasgd

dist.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, weighting="samples")
for place in ("between epochs", "between steps"):
    dist.barrier()
    for step, x in enumerate(averaging.batches(torch.randn(8, 2))):
        if place == "between steps":
            dist.barrier()
        model(x).sum().backward()
        optimizer.step()
        if step == 2:
            break
    if place == "between epochs":
        dist.barrier()
        next(averaging.batches(torch.randn(8, 2)))
        optimizer.step()
        print("so far, so good", file=sys.stderr, flush=True)
averaging.stop()
averaging.finish()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_only_a_collective_within_a_loop_over_batches_is_refused(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    with running(Command("script.py", command=torchrun, cwd=tmp_path)) as command:
        assert command.wait() != 0, command.err
    before, _, after = command.err.rpartition("so far, so good")
    assert "so far, so good" in before and "calls a collective" not in before
    assert "ConfigurationError" in after and "calls a collective" in after
