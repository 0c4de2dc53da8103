"""Tests of the requests that `once` sends: retries, stale holders, and each store's agreement with the lock table."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import pytest

from holdfast import wire
from holdfast.fencing.idempotency import idempotency_uuid

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import holdfast
    from conformance.conftest import Raw

    Clients = Callable[..., holdfast.AsyncClient]
    QueueIs = Callable[[str, int], Awaitable[None]]

STORES = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster")
FIRST = {"digest": "d", "recover": False}
RECOVER = {"digest": "d", "recover": True}
LOOKUP = {**RECOVER, "lookup": True}
KEPT = '{"card":"4242 größe"}'
HOUR_MS = 3_600_000

pytestmark = [pytest.mark.slow, pytest.mark.timeout(90)]


async def begin(
    raw: Raw, key: str, attempt: dict[str, Any], ttl: float = 60.0, **more: Any
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Start an attempt in a new session, and return the hold's session and token, and the body of the grant."""
    session = await raw.session(ttl)
    grant = await raw.acquire(session, key, request_id=1, attempt=attempt, **more)
    assert grant.status == 200, grant.body
    return {"session": session, "token": grant.body["token"]}, grant.body


async def send(raw: Raw, call: str, hold: dict[str, Any], **body: Any) -> None:
    answer = await raw.call(f"/locks/{call}", **hold, **body)
    assert answer.status == 200, answer.body


async def fail(raw: Raw, key: str, attempt: dict[str, Any] = FIRST, **more: Any) -> int:
    """Leave a key in doubt, and return the token of the attempt."""
    hold, _ = await begin(raw, key, attempt, **more)
    await send(raw, "release", hold, outcome="failed", error="TimeoutError")
    return int(hold["token"])


async def refusal_of(raw: Raw, key: str, attempt: dict[str, Any] | None) -> Any:
    answer = await raw.acquire(await raw.session(), key, attempt=attempt)
    assert answer.status >= 400, answer.body
    return answer.body


async def read_closed(raw: Raw, key: str) -> Any:
    return (await raw.call("/locks/read", key=key)).body["closed"]


async def list_closed(raw: Raw, prefix: str, by: str | None = None) -> Any:
    return (await raw.call("/closed/read", prefix=prefix, by=by)).body["closed"]


async def resolve(raw: Raw, key: str, token: int, **more: Any) -> bool:
    body = {"key": key, "token": token, "reason": "r", "operator": "o", **more}
    return bool((await raw.call("/locks/resolve", **body)).body["resolved"])


async def test_prefix_of_a_result_or_a_note_is_stored_without_spaces_and_escapes(
    raw: Raw, key: str
) -> None:
    error = '\n{ "\\u0024holdfast" : [ "$error" , "X",{}]}'
    hold, _ = await begin(raw, key, FIRST)
    for _ in range(2):  # a repeat is recognized
        await send(raw, "complete", hold, result=error, retain_ms=HOUR_MS)
    assert await resolve(raw, f"{key}/2", await fail(raw, f"{key}/2"), result=error)
    for each in (key, f"{key}/2"):
        refusal = await refusal_of(raw, each, FIRST)
        assert refusal["code"] == "declined"
        assert refusal["closed"]["result"] == wire.build_error_result("X")
    hold, _ = await begin(raw, f"{key}/3", {**RECOVER, "payment": True})
    note = '{"$holdfast": ["$payment", {}]}'
    await send(raw, "mark", hold, mark="pending", check_after_ms=0, note=note)
    await send(raw, "release", hold)
    assert (await read_closed(raw, f"{key}/3"))["doubt"]["note"] == note.replace(" ", "")


async def test_attempt_that_has_waited_is_granted_with_the_idempotency_key(
    raw: Raw, key: str, queue_is: QueueIs
) -> None:
    hold, first = await begin(raw, key, FIRST)
    waiting = asyncio.create_task(begin(raw, key, RECOVER, wait_ms=20_000))
    await queue_is(key, 1)
    await send(raw, "release", hold, outcome="failed")
    _, second = await waiting
    assert first["idempotency_key"] == second["idempotency_key"] == idempotency_uuid(key, "once")


async def test_repeated_acquire_and_complete_requests_of_a_once_call_are_idempotent(
    raw: Raw, key: str
) -> None:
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
    closed = await read_closed(raw, key)
    assert {name: closed[name] for name in waited["closed"]} == waited["closed"]
    assert closed["doubt"]["later_attempts"] == 0


async def test_multi_key_waiter_gets_the_stored_result_without_waiting_for_its_other_key(
    raw: Raw, key: str, queue_is: QueueIs
) -> None:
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
    hf, closed = clients(), [f"{key}/{name}" for name in ("!", "%a", "%b", "%ä", "z")]
    async with hf.lock([*closed, f"{key}/%open"]) as grant:
        await grant.complete("r", retain=60, key=closed)
    first = await hf.closures(f"{key}/%", limit=2)
    last = await hf.closures(f"{key}/%", limit=2, after=first.next, by="done")
    assert [each.key for each in (*first.closed, *last.closed)] == closed[1:4]
    assert last.next is None
    assert not (await hf.closures(key, by="in_doubt")).closed
    assert not (await hf.closures(key, by="delay")).closed


async def test_doubt_keeps_its_first_attempt_and_counts_the_later_ones(raw: Raw, key: str) -> None:
    """The store must keep the details of the first attempt with an unknown outcome, even if later attempts fail too.

    Later attempts are counted separately. The stored token changes only for an attempt that may have run the work again,
    and not for one that only asked the payment provider what happened.
    """
    token = await fail(raw, key, {**FIRST, "arguments": KEPT}, owner="first", context="task")
    first = await read_closed(raw, key)
    assert (first["owner"], first["context"], first["token"]) == ("first", "task", token)
    assert first["ended_wall_ms"] > 0
    for count, attempt in enumerate((LOOKUP, RECOVER), 1):
        hold, grant = await begin(raw, key, attempt, owner="later")
        assert (grant["recovering"], grant.get("doubt_later_attempts", 0)) == (token, count - 1)
        await send(raw, "release", hold, outcome="failed", error="OSError")
        (closed,) = await list_closed(raw, key, "in_doubt")
        assert closed["token"] == (token if attempt is LOOKUP else hold["token"])
        assert (closed["owner"], closed["ended_wall_ms"]) == ("first", first["ended_wall_ms"])
        doubt = closed["doubt"]
        assert (doubt["error"], doubt["arguments"]) == ("TimeoutError", KEPT)
        assert (doubt["later_attempts"], doubt["later_error"]) == (count, "OSError")
        assert doubt["later_wall_ms"] >= first["ended_wall_ms"]
    assert "doubt" not in (await refusal_of(raw, key, FIRST))["closed"]


async def test_no_effect_leaves_an_inherited_doubt_and_frees_any_other_key(
    raw: Raw, key: str
) -> None:
    hold, _ = await begin(raw, key, FIRST)
    await send(raw, "release", hold, outcome="no_effect")
    token = await fail(raw, key)
    hold, _ = await begin(raw, key, RECOVER)
    await send(raw, "release", hold, outcome="no_effect", error="RateLimited")
    closed = await read_closed(raw, key)
    assert (closed["token"], closed["doubt"]["later_error"]) == (token, "RateLimited")


@pytest.mark.parametrize("end", ["release", "close"])
async def test_lookup_of_an_unused_key_leaves_nothing_and_claims_no_digest(
    raw: Raw, key: str, end: str
) -> None:
    hold, _ = await begin(raw, key, {**LOOKUP, "arguments": KEPT})
    assert (await refusal_of(raw, key, {"digest": "other"}))["code"] == "held"
    if end == "release":
        await send(raw, "release", hold)
    else:
        await raw.call("/sessions/close", session=hold["session"])
    assert not await list_closed(raw, key)
    _, grant = await begin(raw, key, {"digest": "other"})
    assert (grant["previous"], grant.get("recovering")) == (None, None)


async def test_expired_lease_begins_a_doubt_only_if_the_body_may_have_run(
    raw: Raw, key: str, is_free: Callable[[str], Awaitable[None]]
) -> None:
    """An expired lease must be recorded as a new unknown outcome only if its holder may have been doing the work.

    Four holders let their leases expire:

    1. One only asks the payment provider about a key that was never tried. Nothing must be recorded.
    2. One only asks about an earlier failed attempt. That attempt must stay the recorded one.
    3. One asks, and then runs the work again. It must become the recorded attempt.
    4. One has reported that the provider will decide later. Its key must stay pending.
    """
    unused, recover, body, pending = keys = [f"{key}/{number}" for number in range(4)]
    tokens = {each: await fail(raw, each) for each in (recover, body)}
    marks = {unused: [], recover: ["lookup"], body: ["lookup", "body", "lookup"], pending: []}
    holds = {}
    for each in keys:
        holds[each], _ = await begin(raw, each, LOOKUP if each == unused else RECOVER, ttl=2.0)
        for mark in marks[each]:
            await send(raw, "mark", holds[each], mark=mark)
    await send(raw, "mark", holds[pending], mark="pending", check_after_ms=HOUR_MS)
    await is_free(pending)
    assert [
        (each["key"], each["by"], each["token"], each["ended"], each["doubt"]["later_error"])
        for each in await list_closed(raw, key)
    ] == [
        (recover, "in_doubt", tokens[recover], "released", "expired"),
        (body, "in_doubt", holds[body]["token"], "expired", "expired"),
        (pending, "pending", holds[pending]["token"], "expired", None),
    ]
    late = (await raw.call("/locks/mark", **holds[recover], mark="body")).body
    assert (late["code"], late["ended"]) == ("not_held", "expired")
    assert await resolve(raw, recover, tokens[recover])
    assert (await begin(raw, unused, {"digest": "other"}))[1]["previous"] is None


async def test_any_digest_takes_over_a_doubt_and_leaves_its_digest(raw: Raw, key: str) -> None:
    token, other = await fail(raw, key), {**RECOVER, "digest": "other"}
    assert (await refusal_of(raw, key, other))["code"] == "payload_mismatch"
    hold, grant = await begin(raw, key, {**other, "any_digest": True})
    assert grant["recovering"] == token
    await send(raw, "complete", hold, result="r", retain_ms=HOUR_MS)
    assert (await refusal_of(raw, key, FIRST))["code"] == "already_done"
    assert (await refusal_of(raw, key, other))["code"] == "payload_mismatch"


async def leave_pending(raw: Raw, key: str, check_after_ms: int, **note: str) -> None:
    hold, _ = await begin(raw, key, {**RECOVER, "payment": True})
    await send(raw, "mark", hold, mark="pending", check_after_ms=check_after_ms, **note)
    await send(raw, "release", hold)


async def list_due(raw: Raw, prefix: str, due: str) -> list[str]:
    """List the due closed keys under `prefix` with one key per page, and return them sorted, without the prefix."""
    found, after = [], None
    for _ in range(20):
        answer = await raw.call("/closed/read", prefix=prefix, due=due, limit=1, after=after)
        assert answer.status == 200, answer.body
        found += [each["key"].removeprefix(prefix) for each in answer.body["closed"]]
        if (after := answer.body["next"]) is None:
            return sorted(found)
    raise AssertionError(f"the listing does not end: {found}")


async def test_due_listings_separate_doubts_from_checks_and_omit_keys_that_can_wait(
    raw: Raw, key: str
) -> None:
    longest = "l" * (wire.KEY_BYTES_MAX - len(f"{key}/"))
    await fail(raw, f"{key}/unknown")
    await fail(raw, f"{key}0/outside")
    await leave_pending(raw, f"{key}/unbooked", 0, note="paid")
    await leave_pending(raw, f"{key}/unbooked-later", HOUR_MS, note="paid")
    await leave_pending(raw, f"{key}/later", HOUR_MS)
    for name in (longest, "overdue", "in-lookup"):
        await leave_pending(raw, f"{key}/{name}", 0)
    await begin(raw, f"{key}/in-lookup", {**LOOKUP, "payment": True})
    await begin(raw, f"{key}/running", FIRST)
    hold, _ = await begin(raw, f"{key}/done", FIRST)
    await send(raw, "complete", hold, result="r", retain_ms=HOUR_MS)
    assert await list_due(raw, f"{key}/", "doubts") == ["unbooked", "unknown"]
    assert await list_due(raw, f"{key}/", "checks") == ["in-lookup", longest, "overdue"]
    assert (await raw.call("/closed/read", due="checks", by="pending")).body["field"] == "due"


@pytest.mark.parametrize(("check_after_ms", "listed"), [(HOUR_MS, "pending"), (0, "in_doubt")])
async def test_pending_key_admits_only_a_lookup_and_is_listed_in_doubt_when_overdue(
    raw: Raw, key: str, check_after_ms: int, listed: str
) -> None:
    hold, _ = await begin(raw, key, FIRST)
    await send(raw, "mark", hold, mark="pending", check_after_ms=check_after_ms)
    await send(raw, "release", hold, outcome="failed", error="Pending")
    for by in ("pending", "in_doubt", "done"):
        assert [each["by"] for each in await list_closed(raw, key, by)] == [by] * (by == listed)
    for attempt in (None, FIRST, RECOVER):
        refusal = await refusal_of(raw, key, attempt)
        assert (refusal["code"], refusal["closed"]["by"]) == ("in_doubt", "pending")
    hold, grant = await begin(raw, key, LOOKUP)
    assert check_after_ms / 2 <= grant["doubt_check_after_ms"] <= check_after_ms
    for mark in ("body", "not_done"):
        assert (await raw.call("/locks/mark", **hold, mark=mark)).body["field"] == "mark"
    await send(raw, "complete", hold, result="r", retain_ms=HOUR_MS)
    assert (await refusal_of(raw, key, FIRST))["code"] == "already_done"


async def test_declined_key_has_its_own_refusal_and_is_listed_among_the_done(
    raw: Raw, key: str
) -> None:
    hold, _ = await begin(raw, key, {**FIRST, "arguments": KEPT})
    await send(raw, "complete", hold, result=wire.build_error_result("Card"), retain_ms=HOUR_MS)
    assert (await refusal_of(raw, key, RECOVER))["code"] == "declined"
    (closed,) = await list_closed(raw, key, "done")
    assert (closed["by"], closed.get("doubt")) == ("declined", None)


async def test_doubt_stays_listed_and_unresolvable_until_its_lookup_marks_it_not_done(
    raw: Raw, key: str
) -> None:
    token = await fail(raw, key)
    hold, _ = await begin(raw, key, LOOKUP)
    (closed,) = await list_closed(raw, key, "in_doubt")
    assert (closed["token"], closed["doubt"]["recovering"]) == (token, True)
    assert not await resolve(raw, key, token)
    assert not await resolve(raw, key, token, result="r")
    for _ in range(2):
        await send(raw, "mark", hold, mark="not_done")
    assert not await list_closed(raw, key)
    await send(raw, "release", hold, outcome="no_effect")
    previous = (await begin(raw, key, FIRST))[1]["previous"]
    assert (previous["token"], previous["resolved"]) == (token, True)


async def test_mark_is_refused_for_a_plain_hold_and_not_done_for_a_running_body(
    raw: Raw, key: str
) -> None:
    hold, _ = await begin(raw, key, FIRST)
    assert (await raw.call("/locks/mark", **hold, mark="not_done")).body["field"] == "mark"
    plain = (await raw.acquire(hold["session"], f"{key}/plain", request_id=2)).body["token"]
    answer = await raw.call("/locks/mark", **hold | {"token": plain}, mark="body")
    assert answer.body["field"] == "token"


async def test_generation_outlasts_later_attempts_and_reaches_a_repeated_grant(
    raw: Raw, key: str
) -> None:
    generation = await fail(raw, key)
    assert await resolve(raw, key, generation, new_idempotency_key=True)
    assert await resolve(raw, key, await fail(raw, key))
    token = await fail(raw, key)
    hold, grant = await begin(raw, key, LOOKUP)
    assert (grant["generation"], grant["recovering"]) == (generation, token)
    again = (await raw.acquire(hold["session"], key, request_id=1, attempt=LOOKUP)).body
    assert again.keys() == grant.keys()
    assert {name for name in grant if grant[name] != again[name]} <= {
        "remaining_ms",
        "doubt_age_ms",
    }
    for attempt in (RECOVER, {**LOOKUP, "any_digest": True}):
        changed = await raw.acquire(hold["session"], key, request_id=1, attempt=attempt)
        assert changed.body["code"] == "conflict"


async def test_waiter_with_another_digest_is_granted_after_a_lookup_without_effect(
    raw: Raw, key: str, queue_is: QueueIs
) -> None:
    hold, _ = await begin(raw, key, LOOKUP)
    waiting = asyncio.create_task(begin(raw, key, {"digest": "other"}, wait_ms=15_000))
    await queue_is(key, 1)
    await send(raw, "mark", hold, mark="body")
    await send(raw, "release", hold, outcome="no_effect")
    assert (await waiting)[0]["token"] > hold["token"]


def comparable(value: Any, tokens: list[int]) -> Any:
    """Normalize a response for comparison across stores: replace tokens by their grant order, and drop times and messages."""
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


async def test_store_answers_random_requests_exactly_like_the_in_memory_lock_table(
    raw: Raw, clients: Clients, key: str
) -> None:
    """A store must answer a random sequence of requests exactly as the `memory://` store does.

    The SQL stores have their own implementation of the locking rules, and `memory://` serves as the reference for it.
    """
    reference = type(raw)(clients(f"memory://{key.replace('/', '-')}"))
    for seed in range(3):
        expected = await random_history(reference, f"{key}/{seed}", seed, 100)
        assert await random_history(raw, f"{key}/{seed}", seed, 100) == expected
