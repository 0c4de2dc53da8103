"""Fixtures that provide clients for a fake production address, which `check_handler` must never contact."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import pytest

import holdfast

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def production() -> Iterator[str]:
    """Yield the address of a local socket that stands for production, and fail the test if anything connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(BlockingIOError):
            listener.accept()[0].close()


@pytest.fixture
def hf(production: str) -> Iterator[holdfast.Client]:
    with holdfast.connect_sync(production, timeout=1) as client:
        yield client
