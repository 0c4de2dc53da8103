"""Requests that bypass a client's sessions, so that a test can repeat a call or leave a lease unrenewed."""

from __future__ import annotations

import itertools
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.raw_calls import RawResponse, raw_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    import holdfast

PATIENCE_SECONDS: Final = 20.0


@dataclass
class Raw:
    """Sends requests directly through a client's transport, without renewals or retries. `session()` opens a session."""

    client: holdfast.AsyncClient
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    async def call(self, path: str, **body: Any) -> RawResponse:
        endpoint = self.client._settings.endpoints[0]
        return await raw_call(self.client._transport, endpoint, path, body, PATIENCE_SECONDS)

    async def session(self, ttl: float = 60.0) -> str:
        session = secrets.token_hex(16)
        answer = await self.call("/sessions", session=session, ttl_ms=int(ttl * 1000))
        assert answer.status == 201, answer
        return session

    async def acquire(
        self, session: str, *keys: str, request_id: int | None = None, **more: Any
    ) -> RawResponse:
        named = {"key": keys[0]} if len(keys) == 1 else {"keys": list(keys)}
        number = next(self.numbers) if request_id is None else request_id
        return await self.call(
            "/locks/acquire", session=session, request_id=number, **named, **more
        )

    async def release(self, session: str, token: int) -> RawResponse:
        return await self.call("/locks/release", session=session, token=token)

    async def cancel(self, session: str, request_id: int) -> RawResponse:
        return await self.call("/locks/cancel", session=session, request_id=request_id)
