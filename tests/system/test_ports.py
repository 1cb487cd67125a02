"""A reserved port goes to the server for which it was reserved, and to no other socket."""

import socket
from contextlib import ExitStack
from datetime import timedelta

import pytest
import torch.distributed as dist

from lasgd.system import host
from lasgd.system.tcp import reserve_port

on_linux = pytest.mark.skipif(not host.IS_LINUX, reason="only Linux keeps the port bound")


@on_linux
@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.2"])
def test_the_kernel_assigns_no_reserved_port_to_another_server(address):
    # Without the reservation, about thirty of these servers would get one of the ports.
    with ExitStack() as stack:
        reserved = {stack.enter_context(reserve_port()) for _ in range(100)}
        for _ in range(2000):
            with socket.create_server((address, 0)) as server:
                assert server.getsockname()[1] not in reserved


@on_linux
@pytest.mark.parametrize("use_libuv", [True, False])
def test_a_tcp_store_listens_on_a_reserved_port(use_libuv):
    timeout = timedelta(seconds=20)
    with reserve_port() as port:
        store = dist.TCPStore("127.0.0.1", port, 1, True, timeout, use_libuv=use_libuv)
        assert store.add("counter", 1) == 1


@pytest.mark.parametrize("has_ipv6", [False, socket.has_dualstack_ipv6()])
def test_a_server_listens_on_a_reserved_port(monkeypatch, has_ipv6):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    with reserve_port() as port, socket.create_server(("127.0.0.1", port)):
        socket.create_connection(("127.0.0.1", port), timeout=20).close()
