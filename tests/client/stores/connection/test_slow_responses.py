"""Tests that only consecutive slow responses lengthen the hedge delay, even if other calls take the fast path."""

from __future__ import annotations

import asyncio
import math

import pytest

from holdfast.protocol.bodies import ReleaseBody
from holdfast.protocol.stream_entries import ProblemEntry, ReleasedEntry, ShortReleaseEntry
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.stream.pending_call import PendingCall
from holdfast.stores.connection.transport import NoResponse, Response
from holdfast.testing.clock import VirtualClock, VirtualTime

SESSION = "a-session-of-the-test"
SLOW_SECONDS = 0.45


class Proxy:
    """A fake that is both a transport and its only stream, with a requester. Each call advances time by its latency."""

    endpoint = "proxy"

    def __init__(self):
        self.time = VirtualTime()
        self.clock = VirtualClock(self.time)
        self.connections = {self.endpoint: self}
        endpoints = Endpoints((self.endpoint,), lambda: 0.0)
        self.requester = Requester(self, endpoints, self.clock, lambda: 0.5, is_hedging=True)
        self.has_lost_stream = False

    def distrust_connection(self, endpoint, since):
        self.has_lost_stream = True

    def try_queue_request(self, entry, seconds):
        return self.call

    def abandon_call(self, sent):
        pass

    def _pass_time(self, seconds):
        sent_at = self.clock.now()
        self.time.move_to(sent_at + seconds)
        return sent_at

    async def release_slowly(self):
        response = Response({}, self._pass_time(SLOW_SECONDS), self.endpoint)
        await self.requester.send_and_retry(
            ReleaseBody(1, SESSION), give_up_at=math.inf, first=response
        )

    async def release_on_fast_path(self, result, seconds):
        future = asyncio.get_running_loop().create_future()
        future.set_result(result)
        self.call = PendingCall(self, 1, self._pass_time(seconds), math.inf, math.inf, future)
        await self.requester.try_on_stream(ShortReleaseEntry(0, SESSION, 1), math.inf)

    @property
    def hedge_delay(self):
        return self.requester.hedger.policy.delay(self.clock.now())


async def test_two_elections_with_a_fast_call_between_them_keep_the_hedge_delay_and_the_stream():
    proxy = Proxy()
    await proxy.release_slowly()
    await proxy.release_on_fast_path(ReleasedEntry(1), 0.005)
    await proxy.release_slowly()
    assert (proxy.hedge_delay, proxy.has_lost_stream) == (HEDGE_DELAY_SECONDS, False)


async def test_fast_call_on_the_fast_path_resets_a_raised_hedge_delay():
    proxy = Proxy()
    await proxy.release_slowly()
    await proxy.release_slowly()
    assert proxy.hedge_delay > HEDGE_DELAY_SECONDS
    await proxy.release_on_fast_path(ReleasedEntry(1), 0.005)
    assert proxy.hedge_delay == HEDGE_DELAY_SECONDS


@pytest.mark.parametrize(
    ("result", "seconds"),
    [
        (ReleasedEntry(1), 0.3),
        (ProblemEntry(1, 503, {"code": "overloaded"}), 0.005),
        (NoResponse("connection reset"), 0.005),
    ],
    ids=["slow", "refused", "failed"],
)
async def test_call_that_is_slow_or_fails_does_not_end_a_row_of_slow_responses(result, seconds):
    proxy = Proxy()
    await proxy.release_slowly()
    await proxy.release_on_fast_path(result, seconds)
    await proxy.release_slowly()
    assert proxy.hedge_delay == pytest.approx(2 * SLOW_SECONDS)
    assert proxy.has_lost_stream
