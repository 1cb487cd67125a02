"""Ranks that live and die together: real processes, but with a fake rank that only says where it is
and how it ends.
"""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from fake_ranks import FAKE
from lasgd.errors import DataError, LasgdError, PeerError
from lasgd.lab.emulation import network_namespaces
from lasgd.lab.recipe.launch import launch
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.lab.recipe.stored_settings import read_settings
from lasgd.launcher.processes.supervisor import ProcessSupervisor
from lasgd.records.folder.run_info import read_run
from lasgd.system.host import usable_cores
from portable_processes import KILLED
from training_runs import Command, running

pytestmark = pytest.mark.processes


def test_ranks_that_end_well_return_zero_and_know_their_rank(fakes, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    fakes.behave(other="end")
    assert fakes.launch(3) == 0
    lines = fakes.lines(3)
    cores = usable_cores()
    for rank in range(3):
        line = lines[str(rank)]
        assert line.rest() == []
        assert line.argv == [str(fakes.out), "none", "new"]
        place = {
            name: line.environment[name]
            for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
        }
        assert place == {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": "3",
            "LOCAL_WORLD_SIZE": "3",
        }
        assert line.environment["MASTER_ADDR"] == "127.0.0.1"
        assert line.environment["LASGD_STORE"].startswith("127.0.0.1:")
        assert line.environment["OMP_NUM_THREADS"] == str(max(1, cores // 3))
    for name in ("LASGD_STORE", "LASGD_SECRET", "MASTER_PORT"):
        assert len({line.environment[name] for line in lines.values()}) == 1
    stored = read_settings(fakes.out / "settings.json")
    assert stored == TrainSettings(ranks=3).model_dump(mode="json")


def test_an_exception_in_one_rank_ends_all_and_is_named_with_its_log(fakes):
    fakes.behave(rank_2="raise", other="wait")
    with pytest.raises(LasgdError, match=r"rank 2 failed: boom\nSee .*rank-2\.log$") as caught:
        fakes.launch(4)
    for line in fakes.lines(4).values():
        assert "interrupted" not in line.rest()
    assert "boom" in (fakes.out / "logs" / "rank-2.log").read_text()
    run = read_run(fakes.out)
    assert run.status == "failed"
    assert run.error == str(caught.value)


def test_an_error_of_our_own_keeps_its_class_and_its_message(fakes):
    fakes.behave(rank_1="raise ours", other="wait")
    with pytest.raises(DataError, match=r"^rank 1: a folder is missing\.\nSee "):
        fakes.launch(2)


def test_a_killed_rank_ends_all_and_its_signal_is_named(fakes):
    fakes.behave(rank_1="killed", other="wait")
    with pytest.raises(LasgdError, match=f"rank 1 {KILLED}"):
        fakes.launch(2)
    for line in fakes.lines(2).values():
        line.rest()
    assert read_run(fakes.out).status == "failed"


def test_an_exit_code_without_a_reason_points_to_the_log(fakes):
    fakes.behave(rank_1="code", other="wait")
    with pytest.raises(LasgdError, match=r"(?s)rank 1 exited with code 3.*rank-1\.log"):
        fakes.launch(2)
    assert "some last words" in (fakes.out / "logs" / "rank-1.log").read_text()


@pytest.mark.posix  # the fake rank forks
def test_the_workers_of_a_killed_rank_are_killed_too(fakes):
    fakes.behave(rank_1="killed with worker", other="wait")
    with pytest.raises(LasgdError, match="rank 1"):
        fakes.launch(2)
    lines = fakes.lines(3)
    assert lines["worker"].rest() == []


@pytest.mark.slow
def test_the_culprit_is_named_and_not_the_rank_that_only_blamed_a_peer_first(fakes):
    fakes.behave(rank_0="blame", rank_1="raise after the blame", other="wait")
    with pytest.raises(LasgdError, match=r"rank 1 failed: boom"):
        fakes.launch(3)


@pytest.mark.slow
def test_where_all_only_blame_a_peer_the_blame_is_the_error(fakes):
    fakes.behave(rank_1="blame", other="wait")
    with pytest.raises(PeerError, match="somebody is silent"):
        fakes.launch(2)


def test_a_rank_that_ignores_sigterm_is_killed_after_the_grace_period(fakes):
    fakes.behave(rank_0="deaf", other="wait")
    with fakes.parent(2, grace_s=0.5) as parent:
        lines = fakes.lines(2)
        assert lines["0"].next() == "ready"
        os.kill(lines["1"].pid, signal.SIGKILL)
        assert lines["0"].rest() == ["terminated"]
        assert parent.wait(30) == 1
    assert "rank 1 was killed by SIGKILL" in parent.err


def test_ctrl_c_reaches_every_rank_exactly_once_and_waits_for_the_clean_end(fakes):
    fakes.behave(other="wait")
    with fakes.parent(3) as parent:
        lines = fakes.lines(3)
        assert [line.next() for line in lines.values()] == ["ready"] * 3
        parent.signal(signal.SIGINT)
        assert [line.rest() for line in lines.values()] == [["interrupted"]] * 3
        assert parent.wait(30) == 130
    assert read_run(fakes.out).status == "interrupted"


def test_ranks_are_groups_of_their_own_in_the_parents_session(fakes):
    fakes.behave(other="wait")
    with fakes.parent(2) as parent:
        for line in fakes.lines(2).values():
            assert line.next() == "ready"
            assert os.getsid(line.pid) == parent.process.pid, (
                "a session of its own is another share of the cores"
            )
            assert os.getpgid(line.pid) == line.pid


def test_sigterm_to_the_parent_is_a_ctrl_c(fakes):
    fakes.behave(other="wait")
    with fakes.parent(2) as parent:
        lines = fakes.lines(2)
        assert [line.next() for line in lines.values()] == ["ready"] * 2
        parent.signal(signal.SIGTERM)
        assert [line.rest() for line in lines.values()] == [["interrupted"]] * 2
        assert parent.wait(30) == 130


def test_a_second_ctrl_c_kills_at_once(fakes):
    fakes.behave(other="deaf")
    with fakes.parent(2, grace_s=1000.0) as parent:
        lines = fakes.lines(2)
        assert [line.next() for line in lines.values()] == ["ready"] * 2
        parent.signal(signal.SIGINT)
        assert [line.next() for line in lines.values()] == ["interrupted"] * 2
        parent.signal(signal.SIGINT)
        assert [line.rest() for line in lines.values()] == [[], []]
        assert parent.wait(30) == 130
    assert read_run(fakes.out).status == "interrupted"


def test_ctrl_c_before_a_rank_trains_ends_all_without_a_traceback(fakes):
    fakes.behave(rank_0="not yet training", other="deaf")
    with fakes.parent(2, grace_s=0.5) as parent:
        lines = fakes.lines(2)
        assert [line.next() for line in lines.values()] == ["ready"] * 2
        parent.signal(signal.SIGINT)
        assert lines["0"].rest() == []
        assert lines["1"].rest() == ["interrupted", "terminated"]
        assert parent.wait(30) == 130
    assert parent.err == ""


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's parent-death signal is Linux's")
def test_ranks_do_not_outlive_a_killed_parent(fakes):
    fakes.behave(other="deaf")
    with fakes.parent(3) as parent:
        lines = fakes.lines(3)
        assert [line.next() for line in lines.values()] == ["ready"] * 3
        parent.signal(signal.SIGKILL)
        assert [line.rest() for line in lines.values()] == [[], [], []]


def test_a_failure_leaves_what_rank_0_wrote_in_run_json_and_adds_the_cause(fakes, monkeypatch):
    fakes.behave(rank_1="raise", other="end")
    written = {
        "status": "failed",
        "error": "rank 0: somebody is silent",
        "algorithm": "lasgd",
        "condition": "fast",
    }
    written |= {"settings": {}, "environment": {}, "world_size": 2, "samples": 77}

    def wait_ended(supervisor, **options):
        outcome = original(supervisor, **options)
        (fakes.out / "run.json").write_text(json.dumps(written))
        return outcome

    original = ProcessSupervisor.wait_ended
    monkeypatch.setattr(ProcessSupervisor, "wait_ended", wait_ended)
    with pytest.raises(LasgdError, match="boom"):
        fakes.launch(2)
    run = read_run(fakes.out)
    assert run.samples == 77
    assert "rank 1 failed: boom" in (run.error or "")


class FakeNetwork:
    """A `ShapedNetwork` that shows in the ranks' environment what it was asked for."""

    host_address = "127.0.0.1"

    def __init__(self, links):
        self.bandwidth_bytes_per_s = links[0].up_bytes_per_s

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def command_prefix(self, rank):
        return ["env", f"NAMESPACE={rank}"]

    def rank_address(self, rank):
        return f"127.0.0.{2 + rank}"

    def environment(self, rank):
        return {"GLOO_SOCKET_IFNAME": f"veth{rank}", "RATE": str(self.bandwidth_bytes_per_s)}


def use_network(monkeypatch, why_not: str | None) -> None:
    monkeypatch.setattr(network_namespaces, "namespaces_unavailable_reason", lambda links: why_not)
    monkeypatch.setattr(network_namespaces, "ShapedNetwork", FakeNetwork)


@pytest.mark.posix  # the fake network uses `env`
def test_a_shaped_link_puts_each_rank_into_its_namespace(fakes, monkeypatch):
    use_network(monkeypatch, None)
    fakes.behave(other="end")
    assert (
        launch(
            TrainSettings(ranks=2, condition="link=20mbit"),
            fakes.out,
            resumes=True,
            command=FAKE,
        )
        == 0
    )
    for rank, line in fakes.lines(2).items():
        assert line.environment["NAMESPACE"] == rank
        assert line.environment["GLOO_SOCKET_IFNAME"] == f"veth{rank}"
        assert float(line.environment["RATE"]) == 2.5e6
        assert line.argv == [str(fakes.out), "namespaces", "resume"]


def test_without_namespaces_the_reason_is_printed_once_and_the_ranks_throttle_themselves(
    fakes, monkeypatch, capfd
):
    use_network(monkeypatch, "not root")
    fakes.behave(other="end")
    assert launch(TrainSettings(ranks=2, condition="link=20mbit"), fakes.out, command=FAKE) == 0
    assert [line.argv[1] for line in fakes.lines(2).values()] == ["user space"] * 2
    assert capfd.readouterr().err.count("not root") == 1


RENDEZVOUS = """
import os, torch, torch.distributed as dist
from lasgd.network.rendezvous.torchrun import wait_peers
from lasgd.network.transport.selection import TransportSelector
group = TransportSelector()(wait_peers(50.0), 50.0)
x = torch.ones(1) * (1 + group.rank)
group.wait_all_reduce(torch.zeros(1), x, 50.0)
assert x.item() == 3, x
host, port = os.environ["LASGD_STORE"].split(":")
port = f"{int(port):04X}"
if host == "127.0.0.1" and os.path.exists("/proc/net/tcp6"):
    tables = [open(f"/proc/net/{name}").readlines()[1:] for name in ("tcp", "tcp6")]
    rows = [row.split() for table in tables for row in table]
    listening = [row[1] for row in rows if row[3] == "0A" and row[1].endswith(":" + port)]
    assert listening == ["0100007F:" + port], listening
group.leave()
dist.init_process_group("gloo")  # as other libraries do it
dist.all_reduce(x)
assert x.item() == 6, x
dist.destroy_process_group()
"""


LAUNCH = """
import sys
from pathlib import Path
from lasgd.lab.recipe.launch import launch
from lasgd.lab.recipe.settings import TrainSettings
command = ("-m", "lasgd.launcher.processes.rank_main", "rendezvous_rank")
sys.exit(launch(TrainSettings(ranks=2, condition=sys.argv[1]), Path("out"), command=command))
"""


def rendezvous(folder: Path, condition: str) -> None:
    (folder / "rendezvous_rank.py").write_text(RENDEZVOUS)
    with running(Command(condition, cwd=folder, command=("-c", LAUNCH))) as launched:
        assert launched.wait() == 0, launched.err


def test_ranks_find_each_other_at_a_store_that_only_this_machine_reaches(tmp_path):
    rendezvous(tmp_path, "fast")


@pytest.mark.slow
@pytest.mark.root
def test_ranks_find_each_other_across_shaped_links(tmp_path):
    why_not = network_namespaces.namespaces_unavailable_reason()
    if why_not is not None:
        pytest.skip(why_not)
    rendezvous(tmp_path, "link=20mbit")
