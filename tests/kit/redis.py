"""A real Redis for the tests: `redis_url` is the address of an empty one.

Rules: the server (`holdfast_jepsen.servers.redis`) is started once in a test run, and is ended with it.
`HOLDFAST_TEST_REDIS` names another server's database instead, which is EMPTIED.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Final

import pytest
import redis

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.redis import RedisServer
from kit.absent import cannot_run

if TYPE_CHECKING:
    from collections.abc import Iterator

GIVEN: Final = "HOLDFAST_TEST_REDIS"


@pytest.fixture(scope="session")
def redis_server() -> Iterator[RedisServer]:
    """The server of this test run; a test that needs it fails, loudly, where it cannot be started."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(RedisServer())
        except (CannotStart, OSError) as error:
            cannot_run("redis", str(error))
        yield server


@pytest.fixture
def redis_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL (`redis://...`) of an empty database."""
    given = os.environ.get(GIVEN)
    if given:
        yield given
        with redis.Redis.from_url(given) as client:
            client.flushdb()
        return
    server: RedisServer = request.getfixturevalue("redis_server")
    server.empty()
    yield server.url
