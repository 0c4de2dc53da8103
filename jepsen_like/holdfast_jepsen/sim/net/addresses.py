"""The HTTP addresses of simulated hosts. They are IP literals, so that no client asks a resolver."""

from __future__ import annotations

from typing import Final

PROXY: Final = "proxy"
HTTP_PORT: Final = 7601
_NETWORK: Final = "127.0.0."
_PROXY_NUMBER: Final = "100"


def url_of(host: str) -> str:
    """Return the base URL of a node, such as `n2`, or of the proxy."""
    number = _PROXY_NUMBER if host == PROXY else host.removeprefix("n")
    return f"http://{_NETWORK}{number}:{HTTP_PORT}"


def host_of(address: str) -> str:
    """Return the name of the host that has this IP address or URL."""
    number = address.partition(_NETWORK)[2].partition(":")[0]
    return PROXY if number == _PROXY_NUMBER else f"n{number}"
