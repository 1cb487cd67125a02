"""Starts a function as real ranks on loopback, either as a fixed set or around a lighthouse."""

import contextlib
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.tcp import reserve_port

TIMEOUT_S = 1800.0


def fork_server() -> Any:
    """Returns a multiprocessing context whose processes need not import torch again."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        ["torch._dynamo", "lasgd.api", "lasgd.elastic.recording.recorder"]
    )
    return context


class RankProcesses:
    """The processes of one launch.

    `environment` returns the variables of a rank, given its index.
    """

    def __init__(self, context: Any, environment: Callable[[int], Mapping[str, str]]):
        self._context, self._environment, self.processes = context, environment, []

    def start(self, function: Callable[..., None], *arguments: Any) -> Any:
        """Starts `function(*arguments)` as the next rank, and returns its process."""
        environment = dict(self._environment(len(self.processes)))
        self.processes.append(
            self._context.Process(target=_run, args=(environment, function, arguments))
        )
        self.processes[-1].start()
        return self.processes[-1]

    def wait_until(self, is_true: Callable[[], Any]) -> None:
        """Waits for a condition.

        Raises RuntimeError if a rank fails or all exit first, or after a timeout.
        """
        deadline_s = time.monotonic() + TIMEOUT_S
        while (codes := [process.exitcode for process in self.processes]) and not is_true():
            if (
                None not in codes
                or any(code and code > 0 for code in codes)
                or time.monotonic() > deadline_s
            ):
                raise RuntimeError(
                    f"the ranks did not get as far as expected; their exit codes are {codes}"
                )
            time.sleep(0.01)

    def wait_finished(self) -> None:
        """Waits until every rank that was not killed has exited successfully."""
        self.wait_until(
            lambda: all(each.exitcode is not None and each.exitcode <= 0 for each in self.processes)
        )

    def kill(self) -> None:
        """Sends SIGKILL to all ranks."""
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.join()


def _run(
    environment: Mapping[str, str], function: Callable[..., None], arguments: tuple[Any, ...]
) -> None:
    import torch

    os.environ.update(environment)
    # for data loader workers, as in a new interpreter
    multiprocessing.set_start_method("fork", force=True)
    torch.set_num_threads(1)
    function(*arguments)


@contextlib.contextmanager
def launch(context: Any, ranks: int, is_elastic: bool) -> Iterator[RankProcesses]:
    """Yields a launch whose first generation has `ranks` members, and kills what is left of it
    afterwards.
    """
    secret = Secret.generate()
    with contextlib.ExitStack() as stack:
        if is_elastic:
            server = stack.enter_context(
                StoreServer("127.0.0.1", 0, secret, [MembershipService(ranks, is_new=True)])
            )
            shared = {"LASGD_LIGHTHOUSE": server.address}
        else:
            port = stack.enter_context(reserve_port())
            shared = {
                "WORLD_SIZE": str(ranks),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
            }
        shared |= secret.environment()
        processes = RankProcesses(
            context, lambda rank: shared if is_elastic else shared | {"RANK": str(rank)}
        )
        stack.callback(processes.kill)
        yield processes
