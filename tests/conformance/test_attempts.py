"""The requests below `once`: repeats after a lost response, stale holders, and agreement with the lock table."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import pytest

from holdfast import wire

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import holdfast
    from conformance.conftest import Raw

    Clients = Callable[..., holdfast.AsyncClient]
    QueueIs = Callable[[str, int], Awaitable[None]]

STORES = ("memory", "sqlite", "postgres", "cluster")
FIRST = {"digest": "d", "recover": False}
RECOVER = {"digest": "d", "recover": True}

pytestmark = pytest.mark.timeout(90)


async def test_repeated_acquire_and_complete_requests_of_a_once_call_are_idempotent(
    raw: Raw, key: str
) -> None:
    """Acquire and release repeat their responses. So does complete, even after its session has ended."""
    session, tokens = await raw.session(), [None]
    for number in (1, 2):
        first, again = [
            (await raw.acquire(session, key, request_id=number, attempt=RECOVER)).body
            for _ in range(2)
        ]
        assert (again["token"], again["previous"]) == (first["token"], first["previous"])
        assert first.get("recovering") == again.get("recovering") == tokens[-1]
        tokens.append(first["token"])
        failed = await raw.call(
            "/locks/release", session=session, token=tokens[1], outcome="failed"
        )
        assert failed.status == 200
    assert (await raw.acquire(session, key, request_id=2, attempt=FIRST)).body["code"] == "conflict"
    hold = {"session": session, "token": tokens[2], "retain_ms": 60_000}
    for _ in range(2):
        assert (await raw.call("/locks/complete", **hold, result="a\0ä")).status == 200
        await raw.call("/sessions/close", session=session)
    assert (await raw.call("/locks/complete", **hold, result="b")).body["code"] == "conflict"
    assert (await raw.call("/locks/read", key=key)).body["closed"]["result"] == "a\0ä"


async def test_holder_whose_lease_expired_cannot_complete_or_reopen_its_in_doubt_key(
    raw: Raw, key: str
) -> None:
    """After its lease, neither complete nor no_effect acts, with or without a successor."""
    other, stale = await raw.session(), await raw.session(ttl=1.0)
    hold = {"session": stale, "token": (await raw.acquire(stale, key, attempt=FIRST)).body["token"]}
    waited = (await raw.acquire(other, key, attempt=FIRST, wait_ms=15_000)).body
    assert (waited["code"], waited["closed"]["ended"]) == ("in_doubt", "expired")

    async def try_to_end() -> None:
        late = await raw.call("/locks/complete", **hold, result="late", retain_ms=60_000)
        assert (late.body["code"], late.body["ended"]) == ("not_held", "expired")
        assert (await raw.call("/locks/release", **hold, outcome="no_effect")).status >= 400

    await try_to_end()
    successor = await raw.acquire(other, key, request_id=9, attempt=RECOVER)
    assert successor.body["recovering"] == hold["token"]
    await try_to_end()
    await raw.cancel(other, 9)
    assert (await raw.call("/locks/read", key=key)).body["closed"] == waited["closed"]


async def test_multi_key_waiter_gets_the_stored_result_without_waiting_for_its_other_key(
    raw: Raw, key: str, queue_is: QueueIs
) -> None:
    """It also leaves the queue of that other key."""
    holder, waiter, customer = await raw.session(), await raw.session(), f"{key}/customer"
    await raw.acquire(holder, customer)
    token = (await raw.acquire(holder, key, attempt=FIRST)).body["token"]
    waiting = asyncio.create_task(
        raw.acquire(waiter, key, customer, attempt=FIRST, wait_ms=wire.WAIT_MS_MAX)
    )
    await queue_is(key, 1)
    await raw.call("/locks/complete", session=holder, token=token, result="r", retain_ms=60_000)
    assert (await waiting).body["closed"]["result"] == "r"
    await queue_is(customer, 0)


async def test_completed_keys_are_listed_by_prefix_with_pagination(
    clients: Clients, key: str
) -> None:
    """The prefix is literal, and only the keys that `complete` names are closed."""
    hf, closed = clients(), [f"{key}/{name}" for name in ("!", "%a", "%b", "%ä", "z")]
    async with hf.lock([*closed, f"{key}/%open"]) as grant:
        await grant.complete("r", retain=60, key=closed)
    first = await hf.closures(f"{key}/%", limit=2)
    last = await hf.closures(f"{key}/%", limit=2, after=first.next, by="done")
    assert [each.key for each in (*first.closed, *last.closed)] == closed[1:4]
    assert last.next is None
    assert not (await hf.closures(key, by="in_doubt")).closed
    assert not (await hf.closures(key, by="delay")).closed


def comparable(value: Any, tokens: list[int]) -> Any:
    """Replace tokens by the order of their grants, and drop times and wording."""
    if not isinstance(value, dict):
        return value
    kept = ("code", "closed", "previous", "by", "ended", "failed", "result", "key")
    return {
        name: tokens.index(each) if name in ("token", "recovering") else comparable(each, tokens)
        for name, each in value.items()
        if name in (*kept, "token", "recovering") or "/" in name
    }


async def random_history(raw: Raw, key: str, seed: int, steps: int) -> list[Any]:
    """Send seeded random requests about three keys, and return the responses."""
    draw = random.Random(seed)  # noqa: S311 - a repeatable test
    keys = [f"{key}/{name}" for name in "abc"]
    session, tokens, log = await raw.session(), list[int](), list[Any]()
    grants: list[tuple[int, int]] = []
    for number in range(1, steps):
        calls = ("acquire", "release", "complete", "cancel", "resolve", "close")
        (call,) = draw.choices(calls, (12, 7, 3, 2, 6, 1)) if grants else ("acquire",)
        request_id, token = draw.choice(grants[-2:] or [(0, 0)])
        some = draw.sample(keys, draw.choice((1, 1, 2)))
        body: dict[str, Any] = {"session": session, "token": token}
        if call == "acquire":
            attempt = draw.choice((None, FIRST, RECOVER, RECOVER, {**RECOVER, "digest": "other"}))
            body = {"session": session, "keys": some, "request_id": number, "attempt": attempt}
        elif call == "release":
            body["outcome"] = draw.choice((None, "failed", "unclean", "no_effect", "unused"))
        elif call == "complete":
            body |= {"result": "r", "retain_ms": 600_000, "keys": draw.choice((None, some))}
        elif call == "cancel":
            body = {"session": session, "request_id": request_id}
        elif call == "resolve":
            closed = (await raw.call("/locks/read", key=some[0])).body["closed"]
            log.append(comparable(closed, tokens))
            body = {"key": some[0], "token": closed["token"] if closed else token}
            body |= {"reason": "r", "operator": "o", "result": draw.choice((None, None, "r"))}
        else:
            await raw.call("/sessions/close", session=session)
            session, keys[0], grants = await raw.session(), f"{key}/{number}", []
            continue
        answer = await raw.call(f"/locks/{call}", **body)
        if call == "acquire" and answer.status == 200:
            tokens.append(answer.body["token"])
            grants.append((number, tokens[-1]))
        elif call == "resolve" and body["result"]:
            closed = (await raw.call("/locks/read", key=some[0])).body["closed"]
            tokens += [closed["token"]] if closed else []
            log.append(answer.body["resolved"])
        log.append((number, call, answer.status, comparable(answer.body, tokens)))
    return log


@pytest.mark.slow
async def test_store_answers_random_requests_exactly_like_the_in_memory_lock_table(
    raw: Raw, clients: Clients, key: str
) -> None:
    """The SQL stores implement the rules a second time, so the table in memory is their reference."""
    reference = type(raw)(clients(f"memory://{key.replace('/', '-')}"))
    for seed in range(3):
        expected = await random_history(reference, f"{key}/{seed}", seed, 100)
        assert await random_history(raw, f"{key}/{seed}", seed, 100) == expected
