"""How ranks without a launcher find each other: through a store that rank 0's process hosts."""

import gc
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.rendezvous import torchrun
from lasgd.network.rendezvous.torchrun import (
    _connect_bootstrap_store,
    _StoreDiscovery,
    wait_peers,
)
from messengers import SECRET, messengers
from ports import free_port
from training_runs import wait_until


@pytest.fixture
def port(monkeypatch) -> int:
    """A free port, which the environment names as that of rank 0's store; of two ranks this process
    is rank 0.
    """
    port = free_port()
    monkeypatch.delenv("TORCHELASTIC_USE_AGENT_STORE", raising=False)
    for name, value in {
        "RANK": 0,
        "WORLD_SIZE": 2,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
    }.items():
        monkeypatch.setenv(name, str(value))
    return port


def discover(store: dist.Store, rank: int, world_size: int, timeout_s: float) -> tuple[str, Secret]:
    return _StoreDiscovery(store, "run", rank, world_size, timeout_s).wait_address_and_secret()


def client(port: int) -> dist.TCPStore:
    return dist.TCPStore(
        "127.0.0.1", port, 2, False, timedelta(seconds=LIMIT_S), wait_for_workers=False
    )


@pytest.mark.posix
def test_the_store_outlives_the_averaging_that_made_it_for_whoever_has_come_for_the_next(port):
    # 1. Rank 0 attaches and finishes.
    # 2. Rank 1 is early and connects to the old server.
    # 3. Rank 0 drops its first averaging, and the server would go with it.
    # 4. Rank 0 attaches again.
    store = _connect_bootstrap_store(0, 2, LIMIT_S)
    early = client(port)
    del store
    gc.collect()
    early.set("rank 1", "is here")
    store = _connect_bootstrap_store(0, 2, LIMIT_S)
    assert store.get("rank 1") == b"is here"


@pytest.mark.slow
def test_a_listener_that_never_answers_is_no_store(port, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setattr(torchrun, "STORE_TIMEOUT_S", 0.5)
    with socket.socket() as mute:
        mute.bind(("127.0.0.1", port))
        mute.listen()
        with pytest.raises(
            PeerError,
            match=f"rank 1 of 2: no answer from rank 0's store at 127.0.0.1:{port} within 0.5",
        ):
            wait_peers(0.5)


def test_a_store_of_the_launcher_that_nobody_hosts_is_called_so(port, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    with pytest.raises(
        PeerError, match=r"rank 0 of 2: no answer from the launcher's store .* Is torchrun on"
    ):
        wait_peers(0.5)


@pytest.mark.slow
def test_rank_0_that_cannot_reach_its_own_store_is_told_so(port, monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "no-such-host.invalid")
    with pytest.raises(
        ConfigurationError,
        match=r"rank 0 of 2: cannot reach its own store at no-such-host\.invalid",
    ):
        wait_peers(0.5)


@pytest.fixture
def discover_on_both(monkeypatch, tmp_path) -> Callable[..., list]:
    """Returns what both ranks learn of their store through torch's, given their environments."""
    for name in (
        "LASGD_SECRET",
        "LASGD_SECRET_FILE",
        "LASGD_STORE",
        "LOCAL_WORLD_SIZE",
        "GLOO_SOCKET_IFNAME",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(torchrun, "_servers", servers := {})
    bootstrap = dist.HashStore()

    def learn(**environment: str) -> tuple[list, dist.Store]:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        return wait_all(
            [lambda rank=rank: discover(bootstrap, rank, 2, LIMIT_S) for rank in range(2)]
        ), bootstrap

    yield learn
    for server_ in servers.values():
        server_.close()


def test_ranks_on_one_host_share_a_secret_that_torchs_store_never_sees(discover_on_both, tmp_path):
    ([address, secret], other), bootstrap = discover_on_both(
        MASTER_ADDR="some-host", LOCAL_WORLD_SIZE="2"
    )
    assert other == (address, secret) and address.startswith("127.0.0.1:")
    assert bootstrap.get("run/store").decode().split() == [address]
    assert Secret((tmp_path / "lasgd" / "secret").read_text()) == secret
    assert (tmp_path / "lasgd" / "secret").stat().st_mode & 0o777 == 0o600


def test_a_multi_host_run_without_a_secret_is_refused_and_publishes_none(discover_on_both):
    errors, bootstrap = discover_on_both(MASTER_ADDR="127.0.0.1", LOCAL_WORLD_SIZE="1")
    for error in errors:
        assert isinstance(error, ConfigurationError)
        assert "export LASGD_SECRET=" in str(error)
    assert not bootstrap.check(["run/store"])


def test_without_torchrun_the_host_names_decide_whether_a_secret_is_required(
    discover_on_both, monkeypatch
):
    monkeypatch.setattr(torchrun, "local_address", lambda towards, interface=None: "127.0.0.1")
    ([address, secret], other), bootstrap = discover_on_both(MASTER_ADDR="first-host")
    assert other == (address, secret) and bootstrap.get("run/store").decode().split() == [address]
    bootstrap.set("run/hostname/1", "second-host")
    with pytest.raises(ConfigurationError, match="needs a shared secret"):
        discover(bootstrap, 0, 2, LIMIT_S)


def test_ranks_that_torchrun_has_started_again_do_not_follow_the_address_of_those_that_died(
    discover_on_both, monkeypatch
):
    bootstrap = discover_on_both(MASTER_ADDR="127.0.0.1", LASGD_SECRET="correct horse battery")[1]
    [old] = torchrun._servers.values()
    old.close()
    torchrun._servers.clear()
    found, is_served = [], torchrun._is_listening
    monkeypatch.setattr(
        torchrun, "_is_listening", lambda text: found.append(is_served(text)) or found[-1]
    )
    with ThreadPoolExecutor() as threads:
        second = threads.submit(discover, bootstrap, 1, 2, LIMIT_S)
        wait_until(lambda: found, "rank 1 has read the old address")
        address, _ = discover(bootstrap, 0, 2, LIMIT_S)
        assert second.result(LIMIT_S)[0] == address != old.address


def test_a_secret_that_is_given_is_never_published(discover_on_both, caplog):
    ([address, secret], other), bootstrap = discover_on_both(
        MASTER_ADDR="127.0.0.1", LASGD_SECRET="correct horse battery"
    )
    assert (address, secret) == other == (address, Secret("correct horse battery"))
    assert bootstrap.get("run/store").decode().split() == [address]
    assert caplog.text == ""


def test_a_rank_that_times_out_waiting_for_rank_0_names_it(discover_on_both):
    with pytest.raises(
        PeerError, match=r"rank 1 of 2: joining: nothing from rank 0 after 0\.\d+ s"
    ):
        discover(dist.HashStore(), 1, 2, 0.05)


@pytest.fixture
def register() -> Callable[..., list]:
    """Returns a function that registers one of three processes, and returns all contacts."""
    with messengers(3) as created:
        client = StoreClient(created[0]._relay_address, SECRET)

        def wait_contacts(process: int, rank: int, world_size: int, timeout_s: float = LIMIT_S):
            store = SharedStore(client, timeout_s)
            return torchrun._wait_contacts(store, "run", created[process], rank, world_size)[0]

        wait_contacts.store = SharedStore(client, LIMIT_S)
        wait_contacts.store.check(["connected"])
        yield wait_contacts
        client.close()


def test_a_rank_that_never_joins_is_named(register):
    with pytest.raises(PeerError, match="rank 0 of 2: nothing from rank 1"):
        register(0, 0, 2, timeout_s=1.0)


def test_a_rank_that_is_taken_is_refused(register):
    first, second = raise_any(wait_all([lambda: register(0, 0, 2), lambda: register(1, 1, 2)]))
    assert first == second and len(set(first)) == 2
    with pytest.raises(ConfigurationError, match="rank 1 of 2: RANK=1 is taken by another"):
        register(2, 1, 2)


def test_world_sizes_that_differ_are_named_on_both_ranks(register):
    for error in wait_all([lambda: register(0, 0, 2), lambda: register(1, 1, 3)]):
        assert isinstance(error, ConfigurationError) and "disagree on WORLD_SIZE" in str(error)


def test_a_rank_with_another_protocol_version_is_named(register):
    register.store.set("run/0", '[999, 2, ["aaaaaaaaaaaaaaaa"]]')
    with pytest.raises(ConfigurationError, match="rank 0 has version 999 of the lasgd protocol"):
        register(1, 1, 2)


@pytest.mark.parametrize(("bytes_per_s", "is_cluster"), [(3e3, False), (67e3, False), (1e6, True)])
def test_a_thin_link_is_no_cluster_although_a_burst_passes_at_once(
    monkeypatch, bytes_per_s, is_cluster
):
    burst_bytes = 16_000
    sent = []
    clock = SimpleNamespace(perf_counter=lambda: max(0, sum(sent) - burst_bytes) / bytes_per_s)
    monkeypatch.setattr(torchrun, "time", clock)
    store = SimpleNamespace(set=lambda key, value: sent.append(len(value)))
    assert torchrun._is_near(store) == is_cluster
    assert clock.perf_counter() < 2
