"""Variables, files and lists are read as people and their tools write them."""

import pytest

from lasgd.elastic.progress.config import AveragingConfig
from lasgd.errors import ConfigurationError
from lasgd.launcher.ddp.ssh_hosts import parse_hosts
from lasgd.launcher.network.invitation import Invitation
from lasgd.network.messaging.secret import Secret
from lasgd.system.user_input import split_choices

SECRET = "a secret of\ntwo lines"
INVITATION = Invitation("127.0.0.1:9", Secret(SECRET))
TEXT = INVITATION.encode()

spellings = pytest.mark.parametrize(
    "form", ["{}", "{}\r", " {} ", '"{}"', "'{}'\r", "`{}`", "\u201c{}\u201d", "\ufeff{}"]
)


@spellings
@pytest.mark.parametrize("case", [str.lower, str.upper, str.title])
def test_the_variables_of_the_configuration_are_read(monkeypatch, form, case):
    expected = {"wire": "fp32", "averages_on": "host", "transport": "zeromq"}
    for name, value in expected.items():
        monkeypatch.setenv(f"LASGD_{name.upper()}", form.format(case(value)))
    monkeypatch.setenv("LASGD_LIGHTHOUSE", form.format("127.0.0.1:9"))
    assert AveragingConfig() == AveragingConfig(lighthouse="127.0.0.1:9", **expected)


@spellings
def test_an_empty_variable_is_not_set(monkeypatch, form):
    for name in ("WIRE", "LIGHTHOUSE", "SECRET", "SECRET_FILE", "INVITATION"):
        monkeypatch.setenv(f"LASGD_{name}", form.format(""))
    assert AveragingConfig() == AveragingConfig(wire="auto", lighthouse=None)
    assert Secret.from_environment() is None and Invitation.given(None) is None


@spellings
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_secret_is_the_same_in_a_variable_and_in_a_file(tmp_path, form, newline):
    path = tmp_path / "secret"
    path.write_text(form.format(SECRET) + "\n", encoding="utf-8", newline=newline)
    in_file = Secret.from_environment({"LASGD_SECRET_FILE": form.format(path)})
    in_variable = Secret.from_environment({"LASGD_SECRET": form.format(SECRET)})
    assert in_file == in_variable == Secret(SECRET)


@spellings
@pytest.mark.parametrize(
    "text", [TEXT, f"{TEXT[:30]}\n{TEXT[30:]}", f"Run: lasgd run --join {TEXT} train.py"]
)
def test_an_invitation_is_read_as_an_argument_and_from_a_file(tmp_path, form, text):
    path = tmp_path / "invitation"
    path.write_text(form.format(text), encoding="utf-8")
    assert Invitation.read(form.format(text)) == Invitation.read(form.format(path)) == INVITATION


def test_none_of_two_invitations_is_chosen():
    other = INVITATION._replace(address="127.0.0.1:10").encode()
    with pytest.raises(ConfigurationError, match="incomplete or mistyped"):
        Invitation.read(f"{TEXT}\n{other}")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_the_message_for_a_utf16_file_names_the_encoding(tmp_path, encoding):
    path = tmp_path / "file"
    path.write_text(TEXT, encoding=encoding)
    with pytest.raises(ConfigurationError, match=r"UTF-16.*Save it as UTF-8"):
        Invitation.read(str(path))
    with pytest.raises(ConfigurationError, match=r"UTF-16.*Save it as UTF-8"):
        Secret.from_environment({"LASGD_SECRET_FILE": str(path)})


@pytest.mark.parametrize("text", ["a,b", "A, b\r", "a b", "a;b;", '"a", "b"', "a,b,a,"])
def test_a_list_of_choices_has_any_separator(text):
    assert split_choices(text) == ["a", "b"]


@pytest.mark.parametrize(
    "text", ["a b", "a:8,b:8", "node[01-02]", "node[1,2]", "n{1..2}", "a;b", "a\nb", "./hosts"]
)
def test_hosts_in_the_form_of_another_launcher_get_the_right_form(text):
    with pytest.raises(ConfigurationError, match="as in node01,user@node02"):
        parse_hosts(text)


@pytest.mark.parametrize(
    "host",
    ["lab_1", "me@a-b.example", "me@corp@a", "192.0.2.1", "::1", "me@fe80::1%eth0", "ssh://a:22"],
)
def test_every_destination_of_ssh_is_a_host(monkeypatch, host):
    monkeypatch.setattr("shutil.which", lambda name: name)
    assert parse_hosts(f"first, {host}\r") == ["first", host]
