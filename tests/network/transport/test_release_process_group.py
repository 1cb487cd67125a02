"""A process group is let go of while a collective is on its way: the process must go on."""

import threading
from unittest.mock import Mock

import pytest

from lasgd.network.transport.gloo_process_group import GlooProcessGroup, release_process_group
from training_runs import Command, running

# Rank 1 never takes part, so the collective ends by its time-out of four seconds, on Gloo's thread,
# after the group was let go of.
SCRIPT = """
import tempfile, threading, time
from datetime import timedelta
import torch
import torch.distributed as dist
from lasgd.network.transport.gloo_process_group import release_process_group

store = dist.FileStore(tempfile.mktemp(), 2)
groups = [None, None]

def make(rank):
    gloo = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=4))
    group = dist.ProcessGroup(store, rank, 2)
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    groups[rank] = [gloo, group]

threads = [threading.Thread(target=make, args=(rank,)) for rank in range(2)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
held = groups.pop(0)
ddp = torch.nn.parallel.DistributedDataParallel(
    torch.nn.Linear(2, 2), process_group=held[1], init_sync=False
)
held += [vars(ddp).pop(name, None) for name in ("process_group", "logger", "reducer")]
# A backward pass does this too: a collective keeps the thread's state.
torch._C._stash_obj_in_tls("mine", object())
held[0].allreduce([torch.ones(1000)])
begin_s = time.perf_counter()
release_process_group(held)
assert time.perf_counter() - begin_s < 3.9, "it waited for the collective"
time.sleep(5)
print("it goes on")
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_interpreter_goes_on_while_a_group_ends_whose_collective_is_on_its_way(tmp_path):
    with running(Command(command=("-c", SCRIPT), cwd=tmp_path)) as script:
        assert script.wait() == 0, script.err
        assert "it goes on" in script.out


def test_a_group_is_released_although_an_exit_handler_may_start_no_thread(monkeypatch):
    refusal = RuntimeError("can't create new thread at interpreter shutdown")
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=refusal))
    group = Mock()
    release_process_group([group])
    group.abort.assert_called_once_with()


def test_a_thread_that_starts_a_collective_is_never_left_to_destroy_the_group():
    """Gloo's destructor waits for the collective, which the other ranks may never join."""
    destroyed_on = []

    class Gloo:
        def abort(self):
            pass

        def __del__(self):
            destroyed_on.append(threading.current_thread().name)

    group = GlooProcessGroup.__new__(GlooProcessGroup)
    group._lock, group.gloo = threading.RLock(), Gloo()
    leaving = threading.Thread(target=group.leave)

    def leave_meanwhile(gloo):
        leaving.start()
        leaving.join(0.05)  # which is in vain if it waits for this call

    group.start(leave_meanwhile, "a collective", timeout_s=1.0)
    leaving.join()
    assert destroyed_on == ["lasgd-release-group"]
