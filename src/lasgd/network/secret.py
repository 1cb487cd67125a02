"""The secret that all ranks of a run share, and the keys that are made from it.

Whoever knows the secret can take part in the run; nobody else can read or write what ranks tell each other. ZeroMQ's
CURVE asks for it: both sides of a connection prove that they hold a key which only the secret gives, and every message
is encrypted and authenticated.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import secrets
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from lasgd.errors import ConfigurationError

SHORTEST = 16
"""Characters that a secret needs. Whoever records the traffic can try secrets at leisure, so a password is too weak."""

LONGEST = 4096

ADVICE = "Make one with: python3 -c 'import secrets; print(secrets.token_hex(32))'"


class KeyPair(NamedTuple):
    """Keys for CURVE, in the 40 characters of Z85 that ZeroMQ takes."""

    public: bytes
    private: bytes


class Secret:
    """A secret text. Its representation does not show it."""

    def __init__(self, text: str, source: str = "the secret"):
        """Raises ConfigurationError, which calls the text `source`, if it is too short or too long."""
        text = text.strip()
        if not SHORTEST <= len(text) <= LONGEST:
            raise ConfigurationError(
                f"{source} has {len(text)} characters and should have {SHORTEST} to {LONGEST}, chosen by chance. "
                f"{ADVICE}"
            )
        self._text = text

    @staticmethod
    def generate() -> Secret:
        """A new secret, of 256 random bits."""
        return Secret(secrets.token_hex(32))

    @staticmethod
    def from_environment(environment: Mapping[str, str] = os.environ) -> Secret | None:
        """The secret in LASGD_SECRET, or else in the file that LASGD_SECRET_FILE names; None if neither is set.

        Raises ConfigurationError if it cannot be used.
        """
        if text := environment.get("LASGD_SECRET"):
            return Secret(text, "LASGD_SECRET")
        if not (path := environment.get("LASGD_SECRET_FILE")):
            return None
        try:
            with Path(path).open("rb") as file:
                found = file.read(LONGEST + 2)
            return Secret(found.decode(), f"the file {path} (LASGD_SECRET_FILE)")
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is not text"
            raise ConfigurationError(f"cannot read the secret in {path} (LASGD_SECRET_FILE): {reason}") from error

    @staticmethod
    def from_user_file() -> Secret:
        """The secret that all processes of this user on this machine find, in a file that nobody else can read.

        Whoever comes first makes it. Raises ConfigurationError if there is no safe place for it.
        """
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser())
        problems = []
        for folder in (cache / "lasgd", Path(tempfile.gettempdir()) / f"lasgd-{os.getuid()}"):
            try:
                return _kept_in(folder / "secret")
            except OSError as error:
                problems.append(f"{folder}: {error.strerror or error}")
        raise ConfigurationError(
            f"no place for a secret that only this user can read ({'; '.join(problems)}). Set LASGD_SECRET. {ADVICE}"
        )

    def environment(self) -> dict[str, str]:
        """The variable by which a process that this one starts gets the secret. Only its own user can read it there."""
        return {"LASGD_SECRET": self._text}

    def shell_prefix(self) -> str:
        """`LASGD_SECRET=... `, for a command that is shown to the user and to be run on another host."""
        return "".join(f"{name}={value} " for name, value in self.environment().items())

    def derived(self, purpose: str) -> bytes:
        """32 bytes that only this secret gives, different for every purpose."""
        key = hashlib.blake2b(self._text.encode(), digest_size=64, person=b"lasgd secret").digest()
        return hashlib.blake2b(purpose.encode(), key=key, digest_size=32).digest()

    @functools.cached_property
    def server_keys(self) -> KeyPair:
        """The keys of whoever listens."""
        return self._keys("curve server")

    @functools.cached_property
    def client_keys(self) -> KeyPair:
        """The keys of whoever connects. All ranks have the same."""
        return self._keys("curve client")

    def _keys(self, purpose: str) -> KeyPair:
        import zmq
        from zmq.utils import z85

        private = z85.encode(self.derived(purpose))
        return KeyPair(zmq.curve_public(private), private)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and secrets.compare_digest(self._text.encode(), other._text.encode())

    def __hash__(self) -> int:
        return hash(self.derived("hash"))

    def __repr__(self) -> str:
        return "Secret(...)"


def _kept_in(path: Path) -> Secret:
    """The secret in the file, which is made if it is missing. Raises OSError unless it is this user's alone."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not path.exists():
        with tempfile.NamedTemporaryFile("w", dir=path.parent) as file:  # mode 0600
            file.write(secrets.token_hex(32))
            file.flush()
            with contextlib.suppress(FileExistsError):  # another rank was faster
                os.link(file.name, path)
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as file:
        status = os.fstat(file.fileno())
        if status.st_uid != os.getuid() or status.st_mode & 0o077:
            raise PermissionError(f"{path} belongs to somebody else, or others can read it")
        return Secret(file.read(LONGEST + 2), str(path))
