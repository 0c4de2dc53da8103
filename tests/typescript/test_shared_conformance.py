"""Runs the conformance cases of shared locks and semaphores on the TypeScript client, alone and beside Python clients.

The cases are those of `tests/conformance/test_shared_locks.py` themselves; only their fixtures differ. A new case there runs here
too, unless `NOT_APPLICABLE` says why it cannot.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import secrets
from typing import Any

import pytest

import holdfast
from holdfast_jepsen.raw_calls import RawResponse
from kit.raw import Raw
from kit.waiting import until

from ..conformance import test_shared_locks as cases
from .remote_client import RemoteClient, start_node

pytestmark = pytest.mark.timeout(150)

NOT_APPLICABLE = {
    "they use the blocking client": (
        "test_blocking_reader_does_not_stop_the_task_for_which_the_writer_waits",
        "test_blocking_nested_reader_passes_a_writer_of_several_keys",
        "test_blocking_clients_share_locks_and_permits",
    ),
    "they need a session that nobody renews": (
        "test_permit_returns_when_the_lease_of_its_holder_ends",
        "test_reader_keeps_its_key_when_shorter_leases_of_earlier_and_later_readers_end",
        "test_writer_does_not_wait_for_the_long_lease_of_a_reader_that_has_left",
    ),
    "they forge requests, which no call of a client sends": (
        "test_shared_hold_cannot_be_released_by_another_holder",
        "test_repeated_acquires_and_releases_act_once",
        "test_request_id_cannot_be_reused_for_another_mode",
        "test_cancel_of_a_granted_acquire_ends_only_that_hold_of_its_session",
    ),
    "`close` of the TypeScript client never frees a lock under its work": (
        "test_closing_a_client_ends_only_its_own_share",
    ),
}
EXCLUDED = {name for names in NOT_APPLICABLE.values() for name in names}
CASES = {name: case for name, case in vars(cases).items() if name.startswith("test_")}
globals().update({name: case for name, case in CASES.items() if name not in EXCLUDED})

LANGUAGES = {
    "http": ("typescript",),
    "stream": ("typescript",),
    "mixed": ("typescript", "python"),
}
"""For each variant, the languages in which a test's clients are made in turn."""
IN_RELEASE_TIER = {"http", "mixed"}


@pytest.fixture(
    params=[
        pytest.param(each, marks=[pytest.mark.release] if each in IN_RELEASE_TIER else [])
        for each in LANGUAGES
    ]
)
def variant(request):
    return request.param


@pytest.fixture
def key():
    return f"conformance/{secrets.token_hex(6)}"


@pytest.fixture
async def observer(endpoint):
    async with holdfast.connect(endpoint) as client:
        yield client


@pytest.fixture
async def clients(project, endpoint, observer, variant):
    """Yield a function that creates a client in the next language of the variant."""
    languages = itertools.cycle(LANGUAGES[variant])
    in_python = []
    async with start_node(project, endpoint, "http" if variant == "http" else "stream") as node:

        def create(ttl=60.0, owner="worker", language=None):
            if (language or next(languages)) == "typescript":
                return RemoteClient(node, observer, ttlMs=round(ttl * 1000), owner=owner)
            in_python.append(holdfast.connect(endpoint, ttl=ttl, owner=owner))
            return in_python[-1]

        yield create
    await asyncio.gather(*(each.aclose() for each in in_python))


@pytest.fixture
def queue_is(observer):
    async def wait(key, length):
        await until(lambda: observer.read_lock(key), lambda lock: lock.queue_length == length)

    return wait


class WaitCanceller(Raw):
    """Takes the task of a waiting acquire for its session, and withdraws the acquire by cancelling that task."""

    async def cancel(self, session, request_id):
        session.cancel()


@pytest.fixture
def raw(observer):
    return WaitCanceller(observer)


class ClientCallers(cases.Callers):
    """Makes each acquire with the public calls of a new client, in place of a request of its own."""

    def __init__(self, raw, queue_is, clients):
        super().__init__(raw, queue_is)
        self._clients = clients
        self._holders = {}

    async def ask(self, terms, *keys):
        try:
            async with self._create_lock(terms, keys)[1]:
                return RawResponse(200, {})
        except (holdfast.Refused, holdfast.NotAcquired) as refusal:
            return RawResponse(409, {"code": refusal.code})

    async def hold(self, terms, *keys, ttl=None):
        if ttl is not None:  # a timer, whose lease must run out
            return await super().hold(terms, *keys, ttl=ttl)
        client, lock = self._create_lock(terms, keys)
        grant = await lock.acquire()
        self._holders[grant.token] = (client, grant)
        self.grants[grant.token] = {"fence": grant.fence}
        return grant.token

    async def enqueue(self, terms, *keys):
        ahead = (await self._raw.client.read_lock(keys[0])).queue_length
        wait = asyncio.create_task(self.hold(terms | {"wait_ms": 30_000}, *keys))
        self.sessions_of_waits[wait] = wait
        await self._queue_is(keys[0], ahead + 1)
        return wait

    async def release(self, *tokens):
        for client, grant in map(self._holders.pop, tokens):
            assert await client.release_lock(grant)

    def _create_lock(self, terms, keys):
        client = self._clients(owner=terms.get("owner", "worker"))
        return client, create_lock(client, list(keys), terms, terms.get("wait_ms", 0) / 1000)


def create_lock(client: Any, keys: list[str], terms: dict[str, Any], wait: float) -> Any:
    if "limit" in terms:
        return client.semaphore(*keys, terms["limit"], wait=wait)
    return client.shared(keys, wait=wait) if "mode" in terms else client.lock(keys, wait=wait)


@pytest.fixture
async def callers(raw, queue_is, clients):
    made = ClientCallers(raw, queue_is, clients)
    yield made
    for wait in made.sessions_of_waits:
        wait.cancel()
    await asyncio.gather(*made.sessions_of_waits, return_exceptions=True)


def test_every_excluded_case_exists():
    assert CASES.keys() >= EXCLUDED


@pytest.mark.parametrize("variant", ["stream"])
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.release) for n in (2, 3))])
async def test_workers_of_both_languages_exclude_each_other_and_are_all_served(clients, key, seed):
    """Each worker notes its lock within its block, so an overlap of the notes is an overlap of the locks."""
    choices = random.Random(seed)  # noqa: S311 - a reproducible workload
    workers = [clients(language=each) for each in ("typescript", "python") * 2]
    limit, inside, fences = 3, {f"{key}/{name}": {} for name in ("a", "b", "permits")}, {}
    *lock_keys, permit_key = inside

    async def work(client, terms, keys, reads):
        async with create_lock(client, keys, terms, wait=60.0) as grant:
            for each in keys:
                inside[each][grant.token] = terms
                if "limit" in terms:
                    assert len(inside[each]) <= limit
                elif len(inside[each]) > 1:
                    assert all(other == cases.READER for other in inside[each].values())
                    assert grant.fence_for(each) == fences[each]
                else:
                    assert grant.fence_for(each) >= fences.get(each, 0)
                    fences[each] = grant.fence_for(each)
            for _ in range(reads):
                await client.read_lock(keys[0])
            for each in keys:
                del inside[each][grant.token]

    async with asyncio.TaskGroup() as jobs:
        for _ in range(100):
            terms = choices.choice([cases.WRITER, cases.READER, cases.READER | {"limit": limit}])
            some_keys = choices.sample(lock_keys, choices.randint(1, 2))
            keys = [permit_key] if "limit" in terms else some_keys
            jobs.create_task(work(choices.choice(workers), terms, keys, choices.randint(0, 2)))
