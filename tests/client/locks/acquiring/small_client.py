"""A client with a small admission capacity on a cluster in virtual time."""

import asyncio

import holdfast
from holdfast.protocol import bodies
from holdfast.protocol.requests import RenewBody
from holdfast.stores.connection.admission import Admission, Capacity
from holdfast.stores.connection.error_responses import response_from_http

CAPACITY = Capacity(places=4, seats=36, holders=10)
TIMEOUT = 15.0
CROWDED_KEY_DETAIL = "very many ended holds of the key are still being removed"


class Shop:
    """A client with a small admission capacity, whose requests are recorded and take `latency` seconds, and a second client.

    The store refuses the client's requests for `crowded_keys`, and all but its renewals while `is_overloaded` is set.
    """

    def __init__(self, cluster, capacity=CAPACITY, **settings):
        self.cluster, self.latency = cluster, 0.1
        self.hf, self.other = cluster.connect(**settings), cluster.connect()
        self.sent, self.open, self.most_open = [], 0, 0
        self.crowded_keys, self.is_overloaded = set(), False
        requester = self.hf._core.requester
        requester.admission = self.admission = Admission(capacity, requester.admission.timeout)
        self._inner, requester.transport = requester.transport, self

    async def send_once(self, endpoint, request, *, seconds):
        self.sent.append(request)
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        try:
            await self.cluster.sleep(self.latency)
            if detail := self._find_refusal(request):
                problem = {"code": "overloaded", "detail": detail, "retry_after_ms": 50}
                return response_from_http(503, problem, self.cluster.now(), endpoint)
            return await self._inner.send_once(endpoint, request, seconds=seconds)
        finally:
            self.open -= 1

    def _find_refusal(self, request):
        if self.is_overloaded and type(request) is not RenewBody:
            return "the node is overloaded"
        if type(request) is bodies.AcquireBody:
            keys = request.keys or [request.key]
        else:
            keys = [request.key] if type(request) is bodies.ForceReleaseBody else []
        return None if self.crowded_keys.isdisjoint(keys) else CROWDED_KEY_DETAIL

    async def aclose(self):
        await self._inner.aclose()

    @property
    def acquired(self):
        return [each.key for each in self.sent if type(each) is bodies.AcquireBody]

    async def cycle(self, key, seconds=0.0, **options):
        """Hold `key` for `seconds`. Return `(None, time of the grant)`, or `(error, time of the error)` on failure."""
        try:
            async with self.hf.lock(key, **options):
                granted_at = self.cluster.now()
                await self.cluster.sleep(seconds)
        except holdfast.HoldfastError as error:
            return error, self.cluster.now()
        return None, granted_at

    async def start(self, calls):
        tasks = [asyncio.ensure_future(each) for each in calls]
        await self.cluster.settle()
        return tasks

    async def run(self, calls):
        return await self.cluster.run(asyncio.gather(*calls))

    def require_all_free(self):
        admission, capacity = self.admission, self.admission.capacity
        idle = Admission(capacity)
        for name in (
            "places",
            "seats",
            "next_seats",
            "holder_seats",
            "turns",
            "crowded_key_permits",
        ):
            assert getattr(admission, name).free == getattr(idle, name).free
        assert admission.seated == len(admission.long_turns) == 0
        assert admission.lines == admission.held_back == admission.places.queued == {}
