"""Lets a machine that joins a run reach the first one through the SOCKS5 proxy in ALL_PROXY.

Only connections to the lighthouse take the proxy. A peer that cannot be reached without it gets its
packets through the relay.
"""

from __future__ import annotations

import contextlib
import os
import urllib.parse

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.network.sockets import format_address

PROXIED_ADDRESS = "LASGD_PROXIED_ADDRESS"
"""The environment variable with the one `HOST:PORT` that is reached through the proxy."""
DEFAULT_PORT = 1080


def use_proxy_for(address: str) -> None:
    """Makes this process and its children connect to `address` through the proxy, if there is one.

    Raises ConfigurationError if ALL_PROXY names a SOCKS5 proxy that cannot be used.
    """
    from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

    if _configured_proxy() and not proxy_bypass_environment(address):  # it reads NO_PROXY
        os.environ[PROXIED_ADDRESS] = address
    else:
        os.environ.pop(PROXIED_ADDRESS, None)


def proxy_for(address: str) -> str:
    """Returns the `HOST:PORT` of the proxy through which `address` is reached, or ""."""
    if address != os.environ.get(PROXIED_ADDRESS):
        return ""
    return _configured_proxy()


def _configured_proxy() -> str:
    text = os.environ.get("all_proxy") or os.environ.get("ALL_PROXY", "")  # noqa: SIM112
    if not text.lower().startswith(("socks5://", "socks5h://")):
        return ""
    with contextlib.suppress(ValueError):
        url = urllib.parse.urlsplit(text)
        # The released builds of ZeroMQ cannot authenticate to a proxy.
        if url.hostname and not url.username:
            return format_address(url.hostname, url.port or DEFAULT_PORT)
    raise ConfigurationError(
        "ALL_PROXY should be socks5://HOST:PORT, without a user name or a password. Correct it, or "
        "unset it to connect directly"
    )
