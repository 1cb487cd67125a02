"""Runs functions as ranks, and a lighthouse, on a network that a `--condition` describes. Requires
root.

with emulated_run("link=5mbit,latency=50ms,loss=1%,nat+rank=3:up=500kbit", ranks=4) as run:
    for rank in range(4):
        run.start(train, folder, rank)  # a module-level function, which calls lasgd.attach
    run.wait_finished()
    sent_bytes, received_bytes = run.traffic(3)
"""

import contextlib
import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Self

from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.spec import parse_condition
from lasgd.lab.emulation.network_namespaces import (
    ShapedNetwork,
    namespaces_unavailable_reason,
    token_bucket_bytes,
)
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.tcp import reserve_port
from rank_processes import RankProcesses, fork_server

NOBODY = 65534
_CLONE_NEWNET = 0x40000000
_PR_SET_KEEPCAPS = 8
_CAPABILITY_VERSION = 0x20080522
_CAP_DAC_READ_SEARCH = 2


class LighthouseRun(RankProcesses):
    """The processes of one run, whose lighthouse is a process too. On loopback it needs no root."""

    def __init__(self, host: str, ranks: int, is_unprivileged: bool):
        self.secret, self.lighthouse = Secret.generate(), None
        self._ranks, self._is_unprivileged = ranks, is_unprivileged
        self._stack = contextlib.ExitStack()
        self.lighthouse_address = (host, self._stack.enter_context(reserve_port()))
        super().__init__(fork_server(), self._variables)
        self.members = self._context.RawValue("i")
        """Its `value` is the number of members according to the lighthouse."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.kill_lighthouse()
        self._stack.close()

    def _variables(self, rank: int) -> dict[str, str]:
        return self.secret.environment() | {
            "LASGD_LIGHTHOUSE": "{}:{}".format(*self.lighthouse_address)
        }

    def start(self, function: Callable[..., None], *arguments: Any) -> Any:
        """Starts `function(*arguments)` as the next rank, and returns its process."""
        return super().start(_run_in, None, self._is_unprivileged, {}, function, arguments)

    def start_lighthouse(self, is_new: bool = False) -> None:
        """Starts the lighthouse, or restarts it on the same port, and waits until it listens."""
        is_listening = self._context.Event()
        arguments = (
            self.lighthouse_address,
            self.secret.environment(),
            self._ranks,
            is_new,
            is_listening,
            self.members,
        )
        self.lighthouse = self._context.Process(
            target=_serve, args=(*arguments, self._is_unprivileged)
        )
        self.lighthouse.start()
        if not is_listening.wait(120):
            raise RuntimeError("the lighthouse did not start")

    def kill_lighthouse(self) -> None:
        """Sends SIGKILL to the lighthouse, if there is one."""
        if self.lighthouse is not None:
            self.lighthouse.kill()
            self.lighthouse.join()


class EmulatedRun(LighthouseRun):
    """The processes of one run on an emulated network. The lighthouse's own link is not limited."""

    def __init__(self, network: ShapedNetwork, ranks: int, is_elastic: bool, is_unprivileged: bool):
        super().__init__(network.host_address, ranks, is_unprivileged)
        self.network, self._is_elastic = network, is_elastic

    def _variables(self, rank: int) -> dict[str, str]:
        if self._is_elastic:
            return super()._variables(rank) | self.network.environment(0)
        static = {
            "RANK": str(rank),
            "WORLD_SIZE": str(self._ranks),
            "MASTER_ADDR": self.network.rank_address(0),
        }
        return (
            static
            | {"MASTER_PORT": "29500"}
            | self.secret.environment()
            | self.network.environment(0)
        )

    def start(
        self,
        function: Callable[..., None],
        *arguments: Any,
        link: int | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> Any:
        """Starts `function(*arguments)` behind the next link, or behind `link`, and returns its
        process.

        An elastic run numbers its ranks in the order of their arrival, which need not be the order
        of the links.
        """
        namespace = self.network.namespace(f"r{len(self.processes) if link is None else link}")
        place = (namespace, self._is_unprivileged, environment or {})
        return RankProcesses.start(self, _run_in, *place, function, arguments)

    def traffic(self, link: int | None) -> tuple[int, int]:
        """Returns the bytes, with headers, that a link has sent and received so far.

        None is the lighthouse's link.
        """
        device = "host" if link is None else f"r{link}"
        [found] = json.loads(self.ip("hub", f"-j -s link show {device}"))
        return found["stats64"]["rx"]["bytes"], found["stats64"]["tx"]["bytes"]

    def set_bandwidth(self, bytes_per_s: float) -> None:
        """Changes the rate of all ranks' links in both directions.

        The links must be ones without a router.
        """
        burst, limit = token_bucket_bytes(bytes_per_s)
        tbf = f"root handle 1: tbf rate {round(8 * bytes_per_s)}bit burst {burst}b limit {limit}b"
        for rank in range(self._ranks):
            for role, device in (("hub", f"r{rank}"), (f"r{rank}", "link0")):
                self.ip(
                    role,
                    f"netns exec {self.network.namespace(role)} tc qdisc change dev {device} {tbf}",
                )

    def ip(self, role: str, arguments: str) -> str:
        """Runs `ip` in the namespace of `role`, such as `hub`, `r0` or `router0`, and returns its
        output.
        """
        command = [
            self.network.command_prefix(0)[0],
            "-n",
            self.network.namespace(role),
            *arguments.split(),
        ]
        return subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=30
        ).stdout


@contextlib.contextmanager
def emulated_run(
    condition: str,
    ranks: int,
    *,
    joining_ranks: int = 0,
    is_elastic: bool = True,
    is_unprivileged: bool = False,
) -> Iterator[EmulatedRun]:
    """Yields a run without ranks yet, and kills what is left of it afterwards.

    Only the links of `condition` apply.

    With `is_unprivileged`, all processes run as `nobody`, so the folders that they write must allow
    that. Raises ConfigurationError if this machine cannot emulate the links.
    """
    spec = parse_condition(condition)
    links = spec.links(ranks) + [spec.link] * joining_ranks
    if (reason := namespaces_unavailable_reason(links)) is not None:
        raise ConfigurationError(f"{condition} cannot be emulated: {reason}")
    with (
        ShapedNetwork(links) as network,
        EmulatedRun(network, ranks, is_elastic, is_unprivileged) as run,
    ):
        if is_elastic:
            run.start_lighthouse(is_new=True)
        yield run


def enter_namespace(namespace: str) -> None:
    """Moves the calling thread, and the threads and sockets that it creates later, into a network
    namespace.
    """
    with open(f"/run/netns/{namespace}") as file:
        _call("setns", file.fileno(), _CLONE_NEWNET)


def _call(name: str, *arguments: Any) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name} failed")


def _drop_privileges() -> None:
    """Becomes `nobody`, who may still read every file, because Python may be installed in root's
    home directory.
    """
    if os.geteuid() != 0:
        return
    _call("prctl", _PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    may_read = 1 << _CAP_DAC_READ_SEARCH
    _call(
        "capset",
        (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0),
        (ctypes.c_uint32 * 6)(may_read, may_read),
    )


def _run_in(
    namespace: str | None,
    is_unprivileged: bool,
    environment: Mapping[str, str],
    function: Callable[..., None],
    arguments: Any,
) -> None:
    os.environ.update(environment)
    if namespace is not None:
        enter_namespace(namespace)
    if is_unprivileged:
        _drop_privileges()
    function(*arguments)


def _serve(
    address: tuple[str, int],
    secret: dict[str, str],
    ranks: int,
    is_new: bool,
    is_listening: Any,
    members: Any,
    is_unprivileged: bool,
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if is_unprivileged:
        _drop_privileges()
    service, parent = MembershipService(ranks, is_new=is_new), multiprocessing.parent_process()
    with StoreServer(*address, Secret(secret["LASGD_SECRET"]), [service]):
        is_listening.set()
        while parent is not None and parent.is_alive():
            members.value = len(service.present)
            parent.join(0.05)
