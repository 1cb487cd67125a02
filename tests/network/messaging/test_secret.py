"""Loading the shared secret, keeping it out of messages, and deriving keys from it."""

import hashlib
import tempfile

import pytest

from lasgd.errors import ConfigurationError
from lasgd.network.messaging.secret import Secret


def test_it_comes_from_the_environment_or_from_a_file_or_from_nowhere(tmp_path):
    (tmp_path / "secret").write_text("in a file, 16 characters\n")
    in_file = {"LASGD_SECRET_FILE": str(tmp_path / "secret")}
    assert Secret.from_environment({}) is None
    assert Secret.from_environment(in_file) == Secret("in a file, 16 characters")
    assert Secret.from_environment(in_file | {"LASGD_SECRET": "in the environment"}) == Secret(
        "in the environment"
    )
    fresh = Secret.generate()
    assert Secret.from_environment(fresh.environment()) == fresh != Secret.generate()


@pytest.mark.posix  # modes; the access control lists are tested in tests/system
def test_a_users_secret_is_only_taken_from_a_file_that_no_other_user_can_read(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    first = Secret.from_user_file()
    assert first == Secret.from_user_file()
    (tmp_path / "cache" / "lasgd" / "secret").chmod(0o644)
    second = Secret.from_user_file()
    assert second == Secret.from_user_file() != first
    [other] = tmp_path.glob("lasgd-*/secret")
    other.unlink()
    other.symlink_to(tmp_path / "cache" / "lasgd" / "secret")
    with pytest.raises(
        ConfigurationError, match=r"cannot create a private secret .*others can read it.*symbolic"
    ):
        Secret.from_user_file()


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        (
            {"LASGD_SECRET": "password"},
            "LASGD_SECRET has 8 characters and should have 16 .*secrets.token_hex",
        ),
        (
            {"LASGD_SECRET_FILE": "/none"},
            r"cannot read the secret in /none \(LASGD_SECRET_FILE\): No such file",
        ),
        pytest.param(
            {"LASGD_SECRET_FILE": "/dev/zero"},
            "in /dev/zero .* its encoding is not UTF-8",
            marks=pytest.mark.posix,
        ),
        ({"LASGD_SECRET_FILE": "/"}, "Is a directory|Permission denied"),
    ],
)
def test_one_that_cannot_be_used_is_refused(environment, message):
    with pytest.raises(ConfigurationError, match=message) as refused:
        Secret.from_environment(environment)
    assert "password" not in str(refused.value)


def test_a_passphrase_is_stretched_once_and_a_generated_secret_is_not(monkeypatch):
    memory_bytes = []
    monkeypatch.setattr(
        hashlib, "scrypt", lambda text, n, r, **_: memory_bytes.append(128 * n * r) or bytes(64)
    )
    for secret in (Secret("correct horse battery staple"), Secret.generate()):
        assert secret.server_keys != secret.client_keys
        assert memory_bytes == [32 * 2**20]


def test_it_does_not_show_and_gives_other_keys_for_every_purpose():
    secret = Secret("correct horse battery staple")
    assert "horse" not in f"{secret} {secret!r}"
    keys = {
        *secret.server_keys,
        *secret.client_keys,
        *Secret("correct horse battery stapler").server_keys,
    }
    assert len(keys) == 6 and {len(key) for key in keys} == {40}
    assert secret.derive_key("one") != secret.derive_key("two")
