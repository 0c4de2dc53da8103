"""A real Redis for the test run, emptied for each test.

`HOLDFAST_TEST_REDIS` names another database instead; that database is EMPTIED.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Final

import pytest
import redis

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.redis import RedisServer
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import Iterator

GIVEN: Final = "HOLDFAST_TEST_REDIS"


@pytest.fixture(scope="session")
def redis_server() -> Iterator[RedisServer]:
    """Yield the Redis server that the test run shares, or fail the test if it cannot be started."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(RedisServer())
        except (CannotStart, OSError) as error:
            cannot_run("redis", str(error))
        yield server


if os.environ.get(GIVEN):

    @pytest.fixture
    def redis_url() -> Iterator[str]:
        """Yield the URL in `HOLDFAST_TEST_REDIS`, and empty that database afterwards."""
        yield os.environ[GIVEN]
        with redis.Redis.from_url(os.environ[GIVEN]) as client:
            client.flushdb()

else:

    @pytest.fixture
    def redis_url(redis_server: RedisServer) -> str:
        """Return the URL (`redis://...`) of an empty database."""
        redis_server.empty()
        return redis_server.url
