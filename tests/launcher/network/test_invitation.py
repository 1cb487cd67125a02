"""Invitations, the lighthouse that prints them, and the messages for bad input.

No rank is started.
"""

import io
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace
from typing import get_type_hints

import psutil
import pytest

from lasgd.commands.app import app, main
from lasgd.commands.run import delimit_command
from lasgd.commands.run_options import RunOptions
from lasgd.errors import ConfigurationError, PeerError
from lasgd.launcher.elastic.hosting import Lighthouse
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import EXPIRY_S, TOUCH_INTERVAL_S, LighthouseOptions, Listener
from lasgd.network.messaging.connection import PROXIED_ADDRESS
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_client import StoreClient
from lasgd.system import files
from lasgd.system.terminal import quote_command
from ports import free_port

SECRET = Secret("0123456789abcdef" * 2)
TEXT = Invitation("127.0.0.1:9", SECRET).encode()


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    for name in ("LASGD_SECRET", "LASGD_SECRET_FILE", "LASGD_INVITATION"):
        monkeypatch.delenv(name, raising=False)
    for name in ("all_proxy", "ALL_PROXY", "no_proxy", "NO_PROXY", PROXIED_ADDRESS):
        monkeypatch.setenv(name, "")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("lasgd.launcher.network.invitation.STARTUP_RETRIES", 0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()


def host(**options) -> Lighthouse:
    return Lighthouse(LighthouseOptions(**{"bind": "127.0.0.1", "port": 0} | options), "join {}")


def stored(tmp_path) -> Invitation:
    [file] = (tmp_path / "cache" / "lasgd").iterdir()
    return Invitation.read(str(file))


def refusal(capsys, *arguments: str) -> str:
    """Returns the message of a command that must fail with one line, which does not quote an
    invitation.
    """
    assert main(arguments) in (1, 2)
    [line] = capsys.readouterr().err.splitlines()
    assert TEXT[-40:-10] not in line and "unexpected " not in line
    return line


@pytest.mark.parametrize("address", ["10.0.0.1:29600", "[fd00::1]:1", "gpu.example.org:443"])
@pytest.mark.parametrize("secret", [SECRET, Secret("a passphrase with spaces")])
def test_an_invitation_is_read_back_from_text_from_wrapped_lines_and_from_a_file(
    address, secret, tmp_path
):
    invitation = Invitation(address, secret)
    text = invitation.encode()
    (tmp_path / "file").write_text(f"{text}\r\n")
    assert [
        Invitation.read(each) for each in (text, f"{text[:30]}\n {text[30:].lower()}", "file")
    ] == [invitation] * 3


def test_an_invitation_to_an_ipv4_address_has_at_most_50_characters_and_128_random_bits():
    secrets = [Secret.generate() for _ in range(40)]
    numbers = [int(secret.environment()["LASGD_SECRET"], 16) for secret in secrets]
    assert max(numbers).bit_length() == 128
    for secret in secrets:
        invitation = Invitation("255.255.255.255:65535", secret, system="wsl_mirrored")
        assert len(invitation.encode()) <= 50 and Invitation.read(invitation.encode()) == invitation


@pytest.mark.parametrize("options", ["--join --", "--join -"])
def test_without_a_value_the_invitation_is_read_from_the_input(capsys, monkeypatch, options):
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{TEXT}\n"))
    assert "127.0.0.1:9" in refusal(capsys, "run", "--wait=0", *options.split(), "train.py")


@pytest.mark.linux
def test_an_invitation_does_not_stay_in_the_list_of_processes():
    with socket.create_server(("127.0.0.1", 0)) as server:
        text = Invitation(f"127.0.0.1:{server.getsockname()[1]}", SECRET).encode()
        words = [sys.executable, "-m", "lasgd", "run", "--join", text, "train.py"]
        with subprocess.Popen(words) as process, ExitStack() as stack:
            stack.callback(process.kill)
            server.settimeout(60)
            with server.accept()[0]:
                assert psutil.Process(process.pid).cmdline() == [*words[:4], "train.py"]


@pytest.mark.posix
@pytest.mark.parametrize("option", ["--join", "--invitation-file"])
def test_the_invitation_file_of_another_user_is_refused(capsys, monkeypatch, tmp_path, option):
    files.write_private(tmp_path / "file", TEXT)
    if os.getuid() == 0:
        os.chown(tmp_path / "file", 12345, -1)
    else:
        monkeypatch.setattr(os, "getuid", lambda: 12345)
        monkeypatch.setattr("lasgd.launcher.elastic.hosting.private_folder", lambda: tmp_path)
    assert "belongs to another user" in refusal(
        capsys, "run", "--machines=2", option, "file", "train.py"
    )


def secret_of(invitation: Invitation) -> str:
    return invitation.secret.environment()["LASGD_SECRET"]


@pytest.mark.parametrize(("age_s", "is_kept"), [(EXPIRY_S - 60, True), (EXPIRY_S + 60, False)])
def test_an_invitation_expires_when_it_has_not_been_used_for_a_week(tmp_path, age_s, is_kept):
    file = tmp_path / "file"
    with host(invitation_file=file) as first:
        os.utime(file, 2 * (time.time() - age_s,))
    with host(invitation_file=file) as second:
        assert (secret_of(second.local) == secret_of(first.local)) == is_kept
        assert secret_of(Invitation.read(str(file))) == secret_of(second.local)


def test_a_run_of_more_than_a_week_keeps_its_invitation_valid(tmp_path):
    file = tmp_path / "file"
    listener = Listener(LighthouseOptions(bind="127.0.0.1", port=0), file, "")
    with listener.serve([]):
        os.utime(file, (0, 0))
        listener.tick(time.perf_counter() + 2 * TOUCH_INTERVAL_S)
    for thread in threading.enumerate():
        if thread.name == "lasgd-invitation":
            thread.join(10)
    assert time.time() - file.stat().st_mtime < EXPIRY_S


def test_every_truncation_and_every_changed_character_is_noticed():
    start = TEXT.rindex("-") + 1
    changed = [TEXT[:i] + "AB"[TEXT[i] == "A"] + TEXT[i + 1 :] for i in range(start, len(TEXT) - 1)]
    for text in (*(TEXT[:end] for end in range(len(TEXT))), TEXT[3:], *changed):
        with pytest.raises(ConfigurationError, match="incomplete or mistyped"):
            Invitation.read(text)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (f"run --join {TEXT[:-5]} train.py", "incomplete or mistyped"),
        (f"train --join {TEXT[:-5]}", "incomplete or mistyped"),
        (
            f"run --join {Invitation('127.0.0.1:9', SECRET, version=200).encode()} train.py",
            "version 200 of the lasgd protocol",
        ),
        ("run --wait nan train.py", "--wait should be"),
        (
            f"run --wait 0 --join {TEXT} train.py",
            "the first machine cannot be reached at 127.0.0.1:9 (Connection refused)",
        ),
        (f"run train.py --join {TEXT}", "belongs before the script"),
        (f"run {TEXT} train.py", "belongs before the script"),
        (f"train {TEXT}", "INVITATION"),
        ("run --join= train.py", "incomplete or mistyped"),
        ("run --join . train.py", "--join: . cannot be read: "),
        ("run --join 127.0.0.1:9 train.py", "set LASGD_SECRET"),
        ("run trian.py", "there is no file trian.py"),
        ("run", "the command is missing"),
        ("run --ranks 0 train.py", "at least 1"),
        ("run --machines 2 --address http://x train.py", "HOST or HOST:PORT"),
        ("run --machines 2 --bind 192.0.2.1 train.py", "Check --bind"),
        ("run --machines 2 --bind=192.0.2.1 train.py", "Check --bind"),  # its earlier name
        ("run --machines 2 --invitation-file train.py train.py", "another --invitation-file"),
        ("run --timeout 1 train.py", "a number of seconds from 5 on"),
        ("run --hosts a,,b train.py", "names with commas"),
        ("run --hosts a,b --elastic train.py", "cannot be combined with --hosts"),
        ("run --elastic --timeout 9 train.py", "cannot be combined with --timeout"),
        ("run --hosts a,b --machines 3 train.py", "cannot be combined with --machines"),
        ("run -m torch.distributed.run train.py", "Remove torchrun"),
    ],
    ids=lambda value: value[-30:],
)
def test_bad_input_gets_one_line(capsys, arguments, message):
    assert message in refusal(capsys, *arguments.split())


@pytest.mark.parametrize("command", ["run --machines 2 {} train.py", "lighthouse {}"])
def test_a_port_in_use_is_named(capsys, command):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        line = refusal(capsys, *command.format(f"--bind 127.0.0.1 --port {port}").split())
    assert f"port {port}" in line and "already in use. Choose another --port" in line


def test_the_invitation_of_another_run_is_rejected_without_waiting_for_a_timeout():
    with host() as lighthouse, pytest.raises(ConfigurationError, match="belongs to another run"):
        lighthouse.local._replace(secret=SECRET).wait_checked(timeout_s=1000)


def test_a_machine_waits_briefly_for_a_lighthouse_that_starts_at_the_same_time(monkeypatch):
    monkeypatch.setenv("LASGD_SECRET", "0123456789abcdef" * 2)
    monkeypatch.setattr("lasgd.launcher.network.invitation.STARTUP_RETRIES", 1)
    with ExitStack() as stack:
        port, clock = (
            free_port(),
            SimpleNamespace(sleep=lambda _: stack.enter_context(host(port=port))),
        )
        monkeypatch.setattr("lasgd.launcher.network.invitation.time", clock)
        assert Invitation.wait_given(f"127.0.0.1:{port}")


def test_an_elastic_machine_looks_for_gpus_before_it_connects_as_the_first_one_does(
    capsys, monkeypatch
):
    events = []
    monkeypatch.setattr("lasgd.commands.run.visible_gpus", lambda: events.append("gpus") or [])
    assert "127.0.0.1:9" in refusal(capsys, "run", "--elastic", "--join", TEXT, "train.py")
    assert events == ["gpus"]


def test_a_port_on_which_nothing_answers_is_no_lighthouse():
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(PeerError, match="no run answers"),
    ):
        Invitation(f"127.0.0.1:{silent.getsockname()[1]}", SECRET).wait_checked(timeout_s=0.1)


def test_the_version_of_the_running_lighthouse_counts_even_if_the_invitation_has_ours(
    capsys, monkeypatch
):
    monkeypatch.setattr("lasgd.elastic.lighthouse.membership_service.PROTOCOL_VERSION", 999)
    monkeypatch.setattr("lasgd.launcher.control.machine_registry.PROTOCOL_VERSION", 999)
    options_of_host = LighthouseOptions(bind="127.0.0.1", port=0)
    with Lighthouse(options_of_host, "") as lighthouse:
        monkeypatch.setenv("LASGD_INVITATION", lighthouse.local.encode())
        assert "has version 999 of the lasgd protocol, but this machine has" in refusal(
            capsys, "run", "--elastic", "train.py"
        )


def connect(client: socket.socket, port: int, delay_s: float) -> None:
    """Forwards a connection to a loopback port with a delay, in the background."""

    def copy(source: socket.socket, target: socket.socket) -> None:
        with source, suppress(OSError):
            while data := source.recv(4096):
                time.sleep(delay_s)
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    ends = client, socket.create_connection(("127.0.0.1", port))
    for pair in (ends, ends[::-1]):
        threading.Thread(target=copy, args=pair, daemon=True).start()


def forward(listener: socket.socket, port: int, delay_s: float) -> None:
    """Forwards the connections of `listener`, until it is closed."""
    with suppress(OSError):
        while True:
            connect(listener.accept()[0], port, delay_s)


def serve_socks(listener: socket.socket, ports: dict[bytes, int], requests: list[bytes]) -> None:
    """Acts as a SOCKS5 proxy that knows only the hosts in `ports`, until `listener` is closed."""
    with suppress(OSError):
        while True:
            client = listener.accept()[0]
            client.recv(3)
            client.sendall(b"\5\0")
            requests.append(client.recv(300)[5:-2])
            is_known = requests[-1] in ports
            client.sendall(b"\5%c\0\1" % (0 if is_known else 2) + bytes(6))
            if is_known:
                connect(client, ports[requests[-1]], 0.0)
            else:
                client.close()


@pytest.mark.linux  # ends `accept` with `shutdown`
def test_a_machine_joins_through_the_proxy_in_all_proxy_and_names_one_that_fails(
    capsys, monkeypatch
):
    requests: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as proxy, host() as lighthouse:
        ports = {b"first.invalid": parse_address(lighthouse.local.address)[1]}
        threading.Thread(target=serve_socks, args=(proxy, ports, requests), daemon=True).start()
        monkeypatch.setenv("ALL_PROXY", f"socks5://127.0.0.1:{proxy.getsockname()[1]}/")
        invitation = lighthouse.local._replace(address="first.invalid:1")
        invitation.wait_checked()
        with closing(StoreClient(invitation.address, invitation.secret)) as client:
            assert client.request("check", b"key", timeout_s=60) == [b"0"]
        # The processes of the first machine connect directly.
        with closing(StoreClient(lighthouse.local.address, invitation.secret)) as client:
            client.request("check", b"key", timeout_s=60)
        assert set(requests) == {b"first.invalid"}

        assert "refuses to connect to 127.0.0.1:9" in refusal(
            capsys, "run", "--wait=0", "--join", TEXT, "env"
        )
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        lighthouse.local.wait_checked()
        proxy.shutdown(socket.SHUT_RDWR)
    monkeypatch.setenv("no_proxy", "")
    assert "which ALL_PROXY names, cannot be" in refusal(
        capsys, "run", "--wait=0", "--join", TEXT, "env"
    )
    monkeypatch.setenv("ALL_PROXY", "socks5://user:password@127.0.0.1:1")
    assert "without a user name" in refusal(capsys, "run", "--wait=0", "--join", TEXT, "env")


@pytest.mark.linux  # listens at 127.0.0.2, and ends `accept` with `shutdown`
def test_the_invitation_has_the_announced_address_and_works_through_a_slow_port_mapping(tmp_path):
    with socket.create_server(("127.0.0.2", 0)) as mapped, ExitStack() as stack:
        address = f"127.0.0.2:{mapped.getsockname()[1]}"
        local = stack.enter_context(host(address=address)).local
        threading.Thread(
            target=forward, args=(mapped, parse_address(local.address)[1], 0.1), daemon=True
        ).start()
        stack.callback(mapped.shutdown, socket.SHUT_RDWR)
        assert stored(tmp_path) == local._replace(address=address) != local
        stored(tmp_path).wait_checked()


@pytest.mark.parametrize("is_port_given", [False, True])
def test_a_restart_keeps_the_invitation_and_a_finished_run_does_not(tmp_path, is_port_given):
    port = free_port() if is_port_given else 0
    with host(port=port):
        first = stored(tmp_path)
    with host(port=port) as lighthouse:
        first.wait_checked()
        lighthouse.service.has_ended = True
    with host(port=port):
        assert stored(tmp_path).secret != first.secret


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_gets_the_invitation_and_its_file_is_private(
    tmp_path, capsys, monkeypatch, is_terminal
):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    with host():
        [file] = (tmp_path / "cache" / "lasgd").iterdir()
    invitation = files.read_private(file, 1000)  # raises if another user has access
    output = capsys.readouterr().out
    assert (invitation.strip() in output) == is_terminal
    assert (quote_command(["join", str(file)]) in output) != is_terminal


def test_a_supplied_secret_is_neither_printed_nor_stored(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("LASGD_SECRET", "0123456789abcdef" * 2)
    with host() as lighthouse:
        given = Invitation.wait_given(capsys.readouterr().out.split()[-1])
        assert given == lighthouse.local._replace(system="")
    assert lighthouse.local.secret == SECRET and not list((tmp_path / "cache").glob("*/*"))


@pytest.mark.parametrize(
    "tail", ["--help", "--ranks 9 -m --port=x", "-- -h --m --ma -mx", "a --join b"]
)
def test_everything_after_the_script_belongs_to_it(tail):
    command, options = parse_run(f"--ranks 2 train.py {tail}")
    assert (command, options) == (("train.py", *tail.split()), RunOptions(ranks=2))


@pytest.mark.parametrize(
    "name", [name for name, kind in get_type_hints(RunOptions).items() if kind is bool]
)
def test_a_flag_does_not_take_the_script_for_its_value(name):
    command, options = parse_run(f"--{name.replace('_', '-')} train.py --wait 1")
    assert (command, options) == (("train.py", "--wait", "1"), RunOptions(**{name: True}))


@pytest.mark.parametrize("line", ["--join -- a", "--join --verbose a", "--join - a"])
def test_join_without_an_invitation_asks_for_it(line):
    command, options = parse_run(line)
    assert (command[-1], options.join) == ("a", "-")


def parse_run(line):
    _, bound, _ = app.parse_args(["run", *delimit_command(line.split())], exit_on_error=False)
    return bound.args, bound.kwargs["options"]


def test_an_address_with_an_impossible_port_is_refused(monkeypatch):
    invitation = SimpleNamespace(address="127.0.0.1:29600")
    monkeypatch.setattr(Invitation, "read", lambda text, source: invitation)
    with pytest.raises(ConfigurationError, match=r"--address .* has a port above 65535"):
        Invitation.given("an invitation", "127.0.0.1:99999")
