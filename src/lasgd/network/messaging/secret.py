"""The shared secret that authenticates the ranks of a run, and the encryption keys derived from it.

The store and point-to-point messages use ZeroMQ's CURVE mechanism: both ends of a connection prove
that they hold a key derived from the secret, and every message is encrypted and authenticated.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from lasgd.errors import ConfigurationError
from lasgd.system import files
from lasgd.system.user_input import NOT_UTF8, read_text, read_variable, trim

MIN_LENGTH = 16
"""Minimum number of characters in a secret. Recorded traffic allows offline guessing, so a short
password is too weak."""

MAX_LENGTH = 4096

_GENERATE_HINT = 'Generate one with: python -c "import secrets; print(secrets.token_hex(32))"'


class KeyPair(NamedTuple):
    """A public and a private key for ZeroMQ's CURVE encryption, each as 40 Z85 characters."""

    public: bytes
    private: bytes


class Secret:
    """The shared secret that authenticates the ranks of a run. `repr` does not reveal it."""

    def __init__(self, text: str, source: str = "the secret"):
        """Raises ConfigurationError if `text` is too short or too long.

        `source` names the secret's origin in the error message.
        """
        text = trim(text)
        if not MIN_LENGTH <= len(text) <= MAX_LENGTH:
            raise ConfigurationError(
                f"{source} has {len(text)} characters and should have {MIN_LENGTH} to "
                f"{MAX_LENGTH}, chosen at random. {_GENERATE_HINT}"
            )
        self._text = text

    @staticmethod
    def generate() -> Secret:
        """Returns a new secret of 128 random bits, which suits the strength of Curve25519."""
        return Secret(secrets.token_hex(16))

    @staticmethod
    def from_environment(environment: Mapping[str, str] = os.environ) -> Secret | None:
        """Reads the secret from LASGD_SECRET or the file named by LASGD_SECRET_FILE.

        Returns None if neither is set. Raises ConfigurationError if the file is unreadable or the
        secret is invalid.
        """
        if text := read_variable("LASGD_SECRET", environment):
            return Secret(text, "LASGD_SECRET")
        path = read_variable("LASGD_SECRET_FILE", environment)
        if not path:
            return None
        try:
            text = read_text(os.path.expanduser(path), MAX_LENGTH + 2)
            return Secret(text, f"the file {path} (LASGD_SECRET_FILE)")
        except (OSError, UnicodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else NOT_UTF8
            raise ConfigurationError(
                f"cannot read the secret in {path} (LASGD_SECRET_FILE): {reason}"
            ) from error

    @staticmethod
    def from_user_file() -> Secret:
        """Returns this user's secret for single-host runs, from a private file in the cache.

        The file is created on first use. Raises ConfigurationError if that is not possible.
        """
        problems = []
        for folder in _user_folders():
            try:
                return _read_or_create(folder / "secret")
            except OSError as error:
                problems.append(f"{folder}: {error.strerror or error}")
        raise ConfigurationError(
            f"cannot create a private secret file ({'; '.join(problems)}). Set LASGD_SECRET. "
            f"{_GENERATE_HINT}"
        )

    def environment(self) -> dict[str, str]:
        """Returns the environment variable that passes the secret to a child process."""
        return {"LASGD_SECRET": self._text}

    def derive_key(self, purpose: str) -> bytes:
        """Derives a 32-byte key from the secret.

        Different values of `purpose` give independent keys.
        """
        return hashlib.blake2b(purpose.encode(), key=self._master_key, digest_size=32).digest()

    @functools.cached_property
    def server_keys(self) -> KeyPair:
        """The CURVE key pair of listening sockets."""
        return self._derive_key_pair("curve server")

    @functools.cached_property
    def client_keys(self) -> KeyPair:
        """The CURVE key pair of connecting sockets, which all ranks share."""
        return self._derive_key_pair("curve client")

    @functools.cached_property
    def _master_key(self) -> bytes:
        """The key from which all other keys are derived.

        A passphrase is stretched with scrypt to slow down guessing.
        """
        if re.fullmatch("([0-9a-f]{32}){1,2}", self._text):  # a generated secret already is a key
            return bytes.fromhex(self._text)
        # The salt is fixed, because ranks share nothing but the secret before they connect.
        return hashlib.scrypt(
            self._text.encode(), salt=b"lasgd secret", n=2**15, r=8, p=1, maxmem=2**26
        )

    def _derive_key_pair(self, purpose: str) -> KeyPair:
        import zmq
        from zmq.utils import z85

        private = z85.encode(self.derive_key(purpose))
        return KeyPair(zmq.curve_public(private), private)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and secrets.compare_digest(
            self._text.encode(), other._text.encode()
        )

    def __hash__(self) -> int:
        return hash(self._text)

    def __repr__(self) -> str:
        return "Secret(...)"


def private_folder() -> Path:
    """Returns a folder for secrets that only this user can change, and creates it.

    Raises ConfigurationError.
    """
    for folder in _user_folders():
        with contextlib.suppress(OSError):
            files.create_private_folder(folder)
            return folder
    raise ConfigurationError(
        f"cannot create the private folder {_user_folders()[0]}. Set XDG_CACHE_HOME"
    )


def _user_folders() -> tuple[Path, Path]:
    return files.cache_folder(), files.temporary_folder()


def _read_or_create(path: Path) -> Secret:
    """Reads the secret file, creating it if necessary.

    Raises OSError unless only the current user can access it.
    """
    files.create_private_folder(path.parent)
    if not path.exists():
        # Ranks that start together must read the same secret, so the first file stays.
        files.write_private(path, secrets.token_hex(32), overwrites=False)
    return Secret(files.read_private(path, MAX_LENGTH + 2), str(path))
