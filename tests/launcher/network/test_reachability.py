"""The diagnosis of a machine that cannot connect to the first one."""

import errno
import platform
import socket

import pytest

from lasgd.launcher.elastic.hosting import Lighthouse
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import LighthouseOptions
from lasgd.launcher.network.reachability import UnreachableError, explain
from lasgd.network.messaging.secret import Secret
from lasgd.system import host
from training_runs import wait_until
from two_hosts import LIMIT_S, two_hosts

PUBLIC = "8.8.8.8:29600"
TIMEOUT = TimeoutError("timed out")


@pytest.mark.parametrize(
    "error, address, system, words",
    [
        (TIMEOUT, PUBLIC, "windows", "drops .*New-NetFirewallRule .* -LocalPort 29600 "),
        (TIMEOUT, PUBLIC, "wsl_mirrored", "drops .*New-NetFirewallHyperVRule .* 29600"),
        (TIMEOUT, PUBLIC, "macos", "drops .* System Settings"),
        (TIMEOUT, PUBLIC, "", "drops .* port 29600 in its firewall"),
        (TIMEOUT, "172.27.1.2:29600", "wsl_nat", "NAT of WSL2.* networkingMode=mirrored"),
        (OSError(errno.ENETUNREACH, "unreachable"), PUBLIC, "linux", "has no route"),
        (PermissionError(errno.EPERM, "denied"), PUBLIC, "linux", "firewall on this machine"),
        (socket.gaierror(-2, "unknown"), "first:29600", "linux", "cannot resolve"),
        (ValueError("it has no port"), "first", "", "cannot resolve"),
    ],
)
def test_the_remedy_fits_the_failure_and_the_system_of_the_first_machine(
    error, address, system, words
):
    with pytest.raises(UnreachableError, match=words):
        raise explain(error, address, system)


@pytest.mark.skipif(not host.IS_LINUX, reason="WSL2 is Linux")
@pytest.mark.parametrize(
    "interface, address, system",
    [("eth0", None, "wsl_nat"), ("eth0", "pc:1", "windows"), ("loopback0", None, "wsl_mirrored")],
)
def test_a_first_machine_behind_the_nat_of_wsl2_warns_and_says_so_in_its_invitation(
    interface, address, system, monkeypatch, tmp_path, capsys
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, interface)])
    file = tmp_path / "invitation"
    options = LighthouseOptions(bind="127.0.0.1", port=0, address=address, invitation_file=file)
    with Lighthouse(options, "join {}"):
        assert Invitation.read(str(file)).system == system
    assert ("behind the NAT of WSL2" in capsys.readouterr().err) == (system == "wsl_nat")


FIREWALL = """nft -f - <<END
table inet filter {
    chain input {
        type filter hook input priority 0
        tcp dport 1001 drop
        tcp dport 1002 reject with icmpx admin-prohibited
    }
}
END"""


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.processes
def test_doctor_and_run_name_the_cause_between_two_hosts(tmp_path):
    with two_hosts(tmp_path) as both:
        first, second = both.hosts
        if first.run(FIREWALL).returncode:
            pytest.skip("nftables is not available")
        file = tmp_path / "invitation"
        cache = {"XDG_CACHE_HOME": str(tmp_path)}
        first.start("-m", "lasgd", "lighthouse", "--invitation-file", str(file), **cache)
        wait_until(file.exists, "the invitation")
        foreign = Invitation.read(str(file))._replace(secret=Secret.generate())
        (tmp_path / "foreign").write_text(foreign.encode())
        (second.folder / "train.py").touch()

        unused = first.address.rpartition(".")[0] + ".251"
        causes = {
            f"{first.address}:1001": "a firewall probably drops the connection",
            f"{first.address}:1002": "or a firewall rejects the connection",
            f"{first.address}:1003": "the run of this invitation has ended",
            f"{unused}:1004": "no machine has that address",
            "192.168.213.7:1005": "outside the networks of this machine",
            "127.0.0.1:1006": "that is a loopback address",
            "first.invalid:1007": "cannot resolve",
        }
        joining = ("-m", "lasgd", "run", "--wait=0", "--join", str(file))
        doctor = ("-m", "lasgd", "doctor", "--join")
        failing = [second.start(*joining, "--address", each, "train.py") for each in causes]
        failing.append(second.start(*doctor, str(file), "--address", f"{first.address}:1001"))
        failing.append(second.start(*doctor, str(tmp_path / "foreign")))
        assert [process.wait(LIMIT_S) for process in failing] == [1] * len(failing)
        second.start(*doctor, str(file)).wait(LIMIT_S)

    lines = second.said.splitlines()
    for address, cause in causes.items():
        assert any(
            f"lasgd: the first machine cannot be reached at {address}" in line and cause in line
            for line in lines
        ), second.said
    assert "error first machine: the first machine cannot be reached" in second.said
    assert "-> If its command is running, open TCP port 1001 there with `sudo ufw" in second.said
    assert "error first machine: the run at" in second.said and "another run" in second.said
    assert "ok    first machine: it is reachable" in second.said
