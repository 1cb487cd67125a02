"""Connects the ranks of a program, and creates its store and its process groups.

A group that spans machines uses lasgd's encrypted connections. A group within one machine uses
PyTorch's own backends.
"""

from __future__ import annotations

import multiprocessing.util
import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lasgd.network.backend.collectives import END_CHANNEL, Members
from lasgd.network.backend.functions import BACKEND, GroupRequest, group_request
from lasgd.network.backend.process_group import EncryptedProcessGroup
from lasgd.network.backend.rank_environment import Launch
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.network.messaging.messenger import Contact
from lasgd.network.messaging.protocol import decode_all, encode
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import StoreClient
from lasgd.network.transport.selection import create_messenger
from lasgd.system import devices


class EncryptedStore(dist.Store):
    """The store of a program's process groups, which the first machine's launcher serves.

    Its methods raise DistStoreError after its timeout. Keep a Python reference to the store for as
    long as C++ code may use it.
    """

    timeout: timedelta

    def __init__(self, client: StoreClient, prefix: str, timeout: timedelta):
        super().__init__()
        self._client = client
        self._prefix = prefix
        self.set_timeout(timeout)

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value."""
        self._request("set", key, value)

    def get(self, key: str) -> bytes:
        """Waits until the key exists, and returns its value."""
        return self._request("get", key)

    def add(self, key: str, value: int) -> int:
        """Adds to a counter that begins at 0, and returns the sum."""
        return int(self._request("add", key, str(value)))

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> bytes:
        """Replaces the key's value if it is `expected_value`, and returns the resulting value."""
        return self._request("swap", key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        """Deletes the key, and returns whether it existed."""
        return self._request("delete", key) == b"1"

    def check(self, keys: Sequence[str]) -> bool:
        """Returns whether all keys exist."""
        return all(self._request("check", key) == b"1" for key in keys)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Waits until all keys exist."""
        for key in keys:
            self._request("get", key, timeout=timeout)

    def num_keys(self) -> int:
        """Returns the number of keys, including those with which the ranks have connected."""
        return int(self._request("count", ""))

    # The names by which C++ code calls these methods.
    deleteKey = delete_key
    getNumKeys = num_keys

    def _request(
        self, operation: str, key: str, *values: str | bytes, timeout: timedelta | None = None
    ) -> bytes:
        fields = [f"{self._prefix}/{key}", *values]
        arguments = [field.encode() if isinstance(field, str) else field for field in fields]
        timeout_s = (timeout or self.timeout).total_seconds()
        try:
            return b"".join(self._client.request(operation, *arguments, timeout_s=timeout_s))
        except TimeoutError as error:
            raise dist.DistStoreError(f"timed out waiting for the key {key!r}") from error


class GroupFactory:
    """Creates the process groups that follow one call of `init_process_group`.

    The connections between the ranks last until the process exits.
    """

    def __init__(self, launch: Launch, own_backend: str | None, timeout: timedelta):
        """Waits for all ranks, and registers lasgd's backend with PyTorch.

        `own_backend` is the backend that the program has asked for.
        """
        secret = Secret(os.environ["LASGD_SECRET"])
        client = StoreClient(launch.relay, secret)
        # A command may initialize several times, in one process or in successive processes.
        counters = EncryptedStore(client, str(launch.attempt), timeout)
        self._prefix = f"{launch.attempt}-{counters.add(str(launch.rank), 1)}"
        self.store = EncryptedStore(client, self._prefix, timeout)
        self._launch = launch
        self._own_backend = own_backend
        self._bound_device: torch.device | None = None
        # C++ code may hold the last reference to a group, which would lose its Python methods.
        self._groups: list[dist.ProcessGroup] = []

        self._messenger = create_messenger(launch.relay, secret, launch.address)
        self._messenger.forgets_peers = False
        self.store.set(f"address of rank {launch.rank}", encode(self._messenger.contact))
        self._world = list(range(len(launch.hosts)))
        payloads = [self.store.get(f"address of rank {rank}") for rank in self._world]
        self._names = []
        self._ended: set[str] = set()
        for contact in decode_all(payloads, self._world, "its address", schema=Contact):
            self._messenger.add(contact)
            self._names.append(contact.name)
        multiprocessing.util.Finalize(None, self._close, exitpriority=-1)
        dist.Backend.register_backend(BACKEND, self._create, True, ["cpu", "cuda"])

    def bind_default_group(
        self, device: torch.device | int | None, on_timeout_change: Callable[[timedelta], None]
    ) -> None:
        """Completes the default group, to which PyTorch does not pass on its `device_id`."""
        if isinstance(device, int):
            device = torch.device(devices.accelerator_type() or "cpu", device)
        self._bound_device = device
        group: Any = dist.group.WORLD
        group.on_timeout_change = on_timeout_change
        self._bind(group)

    def _bind(self, group: Any) -> None:
        if self._bound_device is not None and hasattr(group, "bound_device_id"):
            group.bound_device_id = self._bound_device

    def _create(self, options: Any, _: Any) -> Any:
        ranks = options.global_ranks_in_group or self._world
        return self._new_group(ranks, timeout=options.timeout, group_name=options.group_id)

    def _new_group(self, ranks: list[int], timeout: timedelta, group_name: str, **_: Any) -> Any:
        launch = self._launch
        if launch.rank not in ranks:
            return None
        request = group_request.get()
        channel = request.channel or group_name
        if len({launch.hosts[rank] for rank in ranks}) == 1:
            group = self._new_local_group(ranks, timeout, channel, request)
            group._set_group_name(group_name)
            if self._bound_device and not devices.accelerator_type():
                # PyTorch asks for the backend of the `device_id`, even if there is no such device.
                gloo = group._get_backend(torch.device("cpu"))
                group._register_backend(self._bound_device, group.BackendType.GLOO, gloo)
            return group
        timeout_s = timeout.total_seconds()
        members = Members(
            launch, self._messenger, self._names, ranks, channel, timeout_s, self._ended
        )
        group: Any = EncryptedProcessGroup(members, group_name)
        self._bind(group)
        # From 2.13 on, PyTorch calls this for every new group, whichever backend it should have.
        group.new_group = self._new_group
        self._groups.append(group)
        return group

    def _new_local_group(
        self, ranks: list[int], timeout: timedelta, channel: str, request: GroupRequest
    ) -> Any:
        """Returns a group with Gloo on loopback, and with the program's backend for its GPUs.

        That is the backend of the `request`, if the program has passed one to `new_group`.
        """
        c10d: Any = dist  # its stubs lack most of these names
        store = dist.FileStore(os.path.join(self._launch.folder, f"{self._prefix}-{channel}"), -1)
        arguments = store, ranks.index(self._launch.rank), len(ranks)
        group = c10d.ProcessGroup(*arguments)
        kinds = group.BackendType

        options = c10d.ProcessGroupGloo._Options()
        options._timeout = timeout
        options._devices = [c10d.ProcessGroupGloo.create_device(hostname=LOOPBACK)]
        gloo = c10d.ProcessGroupGloo(*arguments, options)
        group._set_default_backend(kinds.GLOO)
        group._register_backend(torch.device("cpu"), kinds.GLOO, gloo)

        device = torch.device(devices.accelerator_type() or "cpu")
        native = devices.distributed_backend(device).upper()
        create = getattr(dist, f"ProcessGroup{native}", None)  # only for NCCL and XCCL
        backend = request.backend
        if backend in (None, BACKEND):
            backend = self._own_backend
        choices = str(backend).lower().split(",")  # such as "cpu:gloo,cuda:nccl"
        if create is None or "gloo" in choices or f"{device.type}:gloo" in choices:
            group._register_backend(device, kinds.GLOO, gloo)
            return group

        options = create.Options()
        options._timeout = timeout
        options.global_ranks_in_group = ranks
        options.group_name = channel
        if create is getattr(dist, "ProcessGroupNCCL2", None):
            # This class connects at once, and by default on the GPU of the rank within the group.
            # The program may not have set its current device yet, so we choose as PyTorch does.
            gpu = request.device or self._bound_device or devices.local_device(device.type)
            group.bound_device_id = gpu  # registering a backend binds it to the group's device
            gpu_backend = create(*arguments, options, gpu)
        else:  # it connects at the first collective, on the device of the tensors
            gpu_backend = create(*arguments, options)
        group._register_backend(device, getattr(kinds, native), gpu_backend)
        return group

    def _close(self) -> None:
        # The finalizer that calls this method also keeps the store and the groups alive.
        for name in self._names:
            if name not in self._ended:
                self._messenger.send(name, END_CHANNEL, "", b"")
        self._messenger.close()
