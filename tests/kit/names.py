"""A resolver of host names for tests, which never asks a name server."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.config.types import parse_ip_or_none

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import pytest


def fake_names(monkeypatch: pytest.MonkeyPatch, names: Mapping[str, Sequence[str]]) -> None:
    """Make `socket.getaddrinfo` resolve `names` to their IP addresses, and no other name."""
    real = socket.getaddrinfo

    def resolve(host: str, *arguments: Any, **options: Any) -> list[Any]:
        addresses = names.get(host, ()) if parse_ip_or_none(host) is None else [host]
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [found for each in addresses for found in real(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
