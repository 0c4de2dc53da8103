"""Tests of how lock options are sent to the cluster, and of the details in the errors for refused acquires."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import holdfast

ACQUIRE = "locks/acquire"
CLOSED = {"key": "k", "token": 7, "ended": "expired", "remaining_ms": 1500, "result": None}


async def asked(kit: Any, lock: Any) -> dict[str, Any]:
    """Enter `lock`, and return the body of its acquire request without the fields that every acquire has."""
    async with lock:
        body = dict(kit.cluster.calls(ACQUIRE)[-1].body)
    for name in ("session", "request_id", "wait_ms", "key", "settled", "context"):
        body.pop(name, None)
    return body


async def test_lock_with_default_options_sends_no_optional_request_fields(kit: Any) -> None:
    assert await asked(kit, kit.client().lock("k")) == {}


async def test_mode_limit_and_unclean_options_are_sent_in_request(kit: Any) -> None:
    client = kit.client()
    assert await asked(kit, client.shared("k")) == {"mode": "shared"}
    assert await asked(kit, client.semaphore("k", 3)) == {"mode": "shared", "limit": 3}
    delayed = client.lock("k", on_unclean="delay", delay=1.5, require_clean=True)
    assert await asked(kit, delayed) == {
        "on_unclean": "delay",
        "delay_ms": 1500,
        "require_clean": True,
    }


@pytest.mark.parametrize(
    "keywords",
    [
        {"mode": "read"},
        {"limit": 2},
        {"mode": "shared", "limit": 0},
        {"mode": "shared", "limit": True},
        {"on_unclean": "delay"},
        {"delay": 3.0},
        {"on_unclean": "refuse", "delay": 3.0},
        {"on_unclean": "delay", "delay": 4000.0},
        {"on_unclean": "perhaps"},
        {"context": "x" * 101},
    ],
)
def test_invalid_lock_options_raise_before_any_request(keywords: Any) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        holdfast.connect("http://127.0.0.1:1").lock("k", **keywords)
    with holdfast.connect_sync("http://127.0.0.1:1") as client, pytest.raises(ValueError):  # noqa: PT011
        client.lock("k", **keywords)


async def refused(kit: Any, step: Any, code: str, **extra: Any) -> Any:
    kit.cluster.script(ACQUIRE, step(refuse=code, extra=extra))
    with pytest.raises(holdfast.NotAcquired) as error:
        async with kit.client().lock("k"):
            pytest.fail("the body ran without the lock")
    assert error.value.code == code
    assert error.value.keys == ("k",)
    return error.value


async def test_acquire_of_key_marked_done_raises_already_done_with_the_stored_result(
    kit: Any, step: Any
) -> None:
    done = CLOSED | {"by": "done", "ended": "completed", "result": "psp-77"}
    error = await refused(kit, step, "already_done", closed=done)
    assert isinstance(error, holdfast.AlreadyDone)
    assert (error.result, error.remaining) == ("psp-77", 1.5)


async def test_in_doubt_error_reports_token_of_the_holder_whose_lease_expired(
    kit: Any, step: Any
) -> None:
    doubt = CLOSED | {"by": "in_doubt", "remaining_ms": None}
    error = await refused(kit, step, "in_doubt", closed=doubt)
    assert isinstance(error, holdfast.InDoubt)
    assert (error.closed.token, error.closed.ended, error.closed.remaining) == (7, "expired", None)


async def test_acquire_during_lock_delay_raises_key_closed_with_the_remaining_time(
    kit: Any, step: Any
) -> None:
    error = await refused(kit, step, "closed", closed=CLOSED | {"by": "delay"})
    assert isinstance(error, holdfast.KeyClosed)
    assert error.remaining == 1.5


async def test_deadlock_error_lists_wait_cycle(kit: Any, step: Any) -> None:
    cycle = [
        {"session_ref": "a", "context": "task 1", "owner": None, "key": "k", "token": 1},
        {"session_ref": "b", "context": "task 2", "owner": "bert", "key": "j", "token": None},
    ]
    error = await refused(kit, step, "deadlock", cycle=cycle)
    assert isinstance(error, holdfast.Deadlock)
    assert [(each.context, each.key, each.token) for each in error.cycle] == [
        ("task 1", "k", 1),
        ("task 2", "j", None),
    ]


async def test_semaphore_grant_has_no_fencing_token(kit: Any, step: Any) -> None:
    kit.cluster.script(ACQUIRE, step(extra={"fence": None, "mode": "shared", "limit": 2}))
    async with kit.client().semaphore("k", 2) as grant:
        assert (grant.fence, dict(grant.fences), grant.limit) == (None, {}, 2)
        with pytest.raises(TypeError):
            grant.fence_for("k")


async def test_shared_lock_on_several_keys_has_one_fencing_token_per_key(
    kit: Any, step: Any
) -> None:
    """A shared (read) lock on several keys must give its holder a separate fencing token for each key.

    All concurrent readers of a key use the token of the reader that came first, and that reader can differ between keys.
    """
    kit.cluster.script(ACQUIRE, step(extra={"fence": {"a": 3, "b": 5}, "mode": "shared"}))
    async with kit.client().shared(["a", "b"]) as grant:
        assert grant.fence is None
        assert dict(grant.fences) == {"a": 3, "b": 5}
        assert (grant.fence_for("a"), grant.fence_for("b")) == (3, 5)
        with pytest.raises(KeyError):
            grant.fence_for("c")


async def test_two_tasks_sharing_a_lock_each_release_their_own_grant(kit: Any, step: Any) -> None:
    client = kit.client()
    kit.cluster.script(ACQUIRE, step(extra={"mode": "shared"}))
    async with client.shared("k") as first:
        kit.cluster.script(ACQUIRE, step(extra={"mode": "shared"}))

        async def other() -> int:
            async with client.shared("k") as second:
                return int(second.token)

        token = await asyncio.create_task(other())
        assert token != first.token
    released = [each.body["token"] for each in kit.cluster.calls("locks/release")]
    assert sorted(released) == sorted([first.token, token])


async def context_of(kit: Any) -> str:
    return str(kit.cluster.calls(ACQUIRE)[-1].body["context"])


async def test_each_task_sends_its_own_stable_name_with_its_acquires(kit: Any) -> None:
    client = kit.client()

    async def two_locks() -> tuple[str, str]:
        async with client.lock(f"{id(asyncio.current_task())}"):
            first = await context_of(kit)
            async with client.lock(f"{id(asyncio.current_task())} too"):
                return first, await context_of(kit)

    names = [await asyncio.create_task(two_locks()) for _ in range(3)]
    assert all(first == second for first, second in names)
    assert len({first for first, _ in names}) == 3
    assert names[0][0] == "task 1"


async def test_context_option_is_sent_as_a_prefix_of_the_task_name(kit: Any) -> None:
    """The `context` option labels a caller for the cluster, and the client must append the task's own name to it.

    That keeps two tasks with the same `context` distinct. A task's label must not change while it holds a lock.
    """
    client = kit.client()
    async with client.lock("a", context="collect"):
        assert await context_of(kit) == "collect (task 1)"
        async with client.lock("b", context="refund"):
            assert await context_of(kit) == "collect (task 1)"
    async with client.lock("c"):
        assert await context_of(kit) == "task 1"


async def test_retried_acquire_sends_the_same_task_name_and_request_body(
    kit: Any, step: Any
) -> None:
    kit.cluster.script(ACQUIRE, step(loses_reply=True))
    async with kit.client().lock("k", context="collect"):
        first, second = kit.cluster.calls(ACQUIRE)
        assert first.body == second.body


async def test_shared_lock_cannot_be_reentered_in_exclusive_mode(kit: Any, step: Any) -> None:
    client = kit.client()
    kit.cluster.script(ACQUIRE, step(extra={"mode": "shared"}))
    async with client.shared("k", reentrant=True) as grant:
        async with client.shared("k", reentrant=True) as again:
            assert again.token == grant.token
        with pytest.raises(holdfast.NotAcquired):
            async with client.lock("k", reentrant=True):
                pytest.fail("an upgrade")
        assert grant.remaining() > 0


async def test_rate_limit_error_has_quota_name_and_retry_after(kit: Any, step: Any) -> None:
    extra = {"limit": "quota.acquires_per_second:pay/", "retry_after_ms": 250}
    kit.cluster.script(ACQUIRE, step(refuse="limit_reached", extra=extra))
    with pytest.raises(holdfast.LimitReached) as refused:
        async with kit.client().lock("pay/1"):
            pytest.fail("the body ran without the lock")
    assert (refused.value.limit, refused.value.retry_after) == (extra["limit"], 0.25)
