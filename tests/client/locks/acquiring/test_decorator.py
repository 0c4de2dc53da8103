"""Tests of the `locked` decorator, its key templates and reentrant locks, in the async and blocking APIs."""

from __future__ import annotations

import asyncio
import enum
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


@dataclass
class Order:
    id: int
    customer: str


class Plain:
    """A class with the default repr, which contains the object's memory address."""


class Kind(enum.Enum):
    CARD = "card"


def collect(customer_id: int, amount: int = 1, *more: int, note: str = "", **rest: int) -> None:
    """A function with every kind of argument."""


class TestTemplates:
    """Tests of how `KeyTemplates` derives lock keys from the arguments of a call."""

    def test_key_template_resolves_positional_keyword_default_and_dotted_arguments(self) -> None:
        keys = KeyTemplates(collect, ["customer:{customer_id}:collect", "{amount}/{note}"])
        assert keys((7,), {"note": "x"}) == ["customer:7:collect", "1/x"]
        assert keys((), {"customer_id": 7, "amount": 2, "note": "y"}) == [
            "customer:7:collect",
            "2/y",
        ]
        dotted = KeyTemplates(lambda order: order, "{order.customer}/{order.id}")
        assert dotted((Order(3, "c"),), {}) == ["c/3"]
        assert KeyTemplates(collect, "a fixed key {{in braces}}")((7,), {}) == [
            "a fixed key {in braces}"
        ]

    @pytest.mark.parametrize(
        ("template", "told"),
        [
            ("customer:{custmer_id}", "no argument 'custmer_id'"),
            ("{}", "must be an argument's name"),
            ("{0}", "must be an argument's name"),
            ("{customer_id[0]}", "must be an argument's name"),
            ("{customer_id.__class__}", "must be an argument's name"),
            ("{customer_id!r}", "rendered by str"),
            ("{customer_id:05d}", "rendered by str"),
            ("{more}", "a collection"),
            ("{rest}", "a collection"),
            ("{customer_id", "expected '}'"),
            ([], "no template"),
        ],
    )
    def test_invalid_lock_key_template_raises_value_error_at_decoration(
        self, template: Any, told: str
    ) -> None:
        with pytest.raises(ValueError, match=told.replace("(", r"\(")):
            KeyTemplates(collect, template)

    @pytest.mark.parametrize("value", [None, "", "a\nb", "a\x00", "\x7f", "\x85", Plain()])
    def test_argument_unusable_in_a_lock_key_raises_value_error_when_called(
        self, value: Any
    ) -> None:
        """An argument that fills a lock key must be refused if it is None, empty, unprintable or an arbitrary object.

        Such a value could give two payments the same lock, or one payment a different lock in each process. The error must
        not contain the value, which may be personal data.
        """
        with pytest.raises(ValueError, match="customer_id") as refused:
            KeyTemplates(collect, "customer:{customer_id}")((value,), {})
        assert repr(value) not in str(refused.value) or value in (None, "")

    def test_key_template_formats_numbers_enums_and_text_with_str(self) -> None:
        keys = KeyTemplates(collect, "{customer_id}")
        assert keys((Kind.CARD,), {}) == ["Kind.CARD"]
        assert keys((1.5,), {}) == ["1.5"]
        assert keys(("zäh/ß",), {}) == ["zäh/ß"]

    def test_call_with_missing_argument_raises_type_error_naming_the_argument(self) -> None:
        with pytest.raises(TypeError, match="customer_id"):
            KeyTemplates(collect, "{customer_id}")((), {})


class TestAsync:
    """Tests of `locked` on the asynchronous client."""

    async def test_async_function_runs_under_lock_keyed_by_its_arguments(self, kit: Any) -> None:
        hf = kit.client()

        @hf.locked("customer:{customer_id}:collect")
        async def capture(customer_id: int, amount: int) -> tuple[int, list[str]]:
            """Take the money."""
            return holdfast.current_grant().fence + amount, list(kit.cluster.holds)

        assert await capture(7, amount=100) == (101, ["customer:7:collect"])
        assert await capture(customer_id=8, amount=100) == (102, ["customer:8:collect"])
        assert kit.cluster.holds == {}
        assert (capture.__name__, capture.__doc__) == ("capture", "Take the money.")
        with pytest.raises(LookupError):
            holdfast.current_grant()

    async def test_on_held_option_selects_whether_async_call_raises_skips_or_waits(
        self, kit: Any
    ) -> None:
        hf, ran = kit.client(), []

        async def work(key: str) -> str:
            ran.append(key)
            return "done"

        kit.cluster.take("k")
        with pytest.raises(holdfast.NotAcquired):
            await hf.locked("{key}")(work)("k")
        assert await hf.locked("{key}", on_held="skip")(work)("k") is None
        assert ran == []
        bounded = asyncio.create_task(hf.locked("{key}", on_held="skip", wait=5.0)(work)("k"))
        await until(lambda: len(kit.cluster.waiters) == 1)
        kit.cluster.time_out(kit.cluster.waiters[0])
        kit.clock._now += 10.0
        assert await bounded is None
        waiting = asyncio.create_task(hf.locked("{key}", on_held="wait")(work)("k"))
        await until(lambda: len(kit.cluster.waiters) == 1)
        kit.cluster.give("k")
        assert await waiting == "done"
        assert ran == ["k"]

    async def test_call_skipped_because_previous_holder_crashed_is_logged_as_in_doubt(
        self, holdfast_cluster: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        """If a lock is refused because its last holder crashed with its work unresolved, the client must log that.

        The caller gets only None or False, as if another worker were busy, so the log is the only sign that nobody is.
        """
        dying, hf = holdfast_cluster.connect(), holdfast_cluster.connect()
        holdfast_cluster.expire(await dying.lock("k", on_unclean="refuse").acquire())

        @hf.locked("k", on_held="skip")
        async def work() -> None:
            pytest.fail("ran")

        for attempt in (work(), hf.acquire_lock("k")):
            caplog.clear()
            assert not await attempt
            assert "'k' is in doubt" in caplog.text

    async def test_not_acquired_raised_inside_decorated_function_propagates_despite_skip_option(
        self, kit: Any
    ) -> None:
        """`@hf.locked(..., on_held="skip")` must skip a call only if the decorator's own lock is held.

        If the decorated function fails to get a second lock, it has failed halfway, and the caller must see the exception.
        """
        hf = kit.client()
        kit.cluster.take("inner")

        @hf.locked("outer", on_held="skip")
        async def work() -> None:
            async with hf.lock("inner"):
                pytest.fail("entered")

        with pytest.raises(holdfast.NotAcquired, match="inner"):
            await work()

    async def test_async_decorator_rejects_plain_functions_and_generators(self, kit: Any) -> None:
        """The async client's `locked` decorator must reject plain functions and generators.

        They can return an awaitable or an iterator whose code would run only after the lock has been released.
        """
        hf = kit.client()

        async def later() -> AsyncIterator[int]:
            yield 1

        for wrong in (lambda: None, later, functools.partial(print)):
            with pytest.raises(TypeError, match="async def"):
                hf.locked("k")(wrong)

    async def test_options_are_checked_at_decoration(self, kit: Any) -> None:
        hf = kit.client()
        for wrong in ({"wait": -1}, {"ttl": 0}, {"max_hold": 0}, {"on_held": "ignore"}):
            with pytest.raises(ValueError, match=next(iter(wrong))):
                hf.locked("k", **wrong)
        with pytest.raises(ValueError, match="without a time limit"):
            hf.locked("k", on_held="wait", wait=3.0)
        with pytest.raises(TypeError):
            hf.locked("k", tll=3.0)

    async def test_losing_the_lock_cancels_the_function(self, kit: Any) -> None:
        hf = kit.client(ttl=9.0)

        @hf.locked("k", max_hold=2.0)
        async def work() -> None:
            kit.clock.advance(2.1)
            await asyncio.Event().wait()

        with pytest.raises(holdfast.LockLost):
            await work()

    async def test_concurrent_calls_each_see_their_own_current_grant(self, kit: Any) -> None:
        hf = kit.client()

        @hf.locked("{key}")
        async def work(key: str) -> bool:
            await asyncio.sleep(0)
            return holdfast.current_grant().key == key

        assert all(await asyncio.gather(*(work(f"k{n}") for n in range(10))))


class TestBlocking:
    """Tests of `locked` on the blocking client."""

    @pytest.fixture
    def hf(self, threaded_cluster: Any) -> Iterator[holdfast.Client]:
        with holdfast.connect_sync(threaded_cluster.urls, timeout=5.0) as client:
            yield client

    def test_blocking_function_and_method_run_under_lock(
        self, hf: Any, threaded_cluster: Any
    ) -> None:
        class Worker:
            @hf.locked(["customer:{customer_id}", "order:{order.id}"])
            def collect(self, customer_id: int, order: Order) -> tuple[int, list[str]]:
                return holdfast.current_grant().fence, sorted(threaded_cluster.holds)

        assert Worker().collect(7, Order(3, "c")) == (1, ["customer:7", "order:3"])
        assert threaded_cluster.holds == {}

    def test_blocking_call_on_held_lock_raises_by_default_and_returns_none_with_skip(
        self, hf: Any, threaded_cluster: Any
    ) -> None:
        threaded_cluster.take("k")
        with pytest.raises(holdfast.NotAcquired):
            hf.locked("k")(pytest.fail)("ran")
        assert hf.locked("k", on_held="skip")(pytest.fail)("ran") is None

    def test_sync_decorator_rejects_coroutine_and_generator_functions(self, hf: Any) -> None:
        """The blocking client's `locked` decorator must reject coroutine functions and generator functions.

        A call to one of them returns before its code starts, so that code would run without the lock.
        """

        async def coroutine() -> None: ...

        def generator() -> Iterator[int]:
            yield 1

        for wrong in (coroutine, generator):
            with pytest.raises(TypeError, match="after the lock was released"):
                hf.locked("k")(wrong)

    def test_thread_reenters_lock_with_same_grant(self, hf: Any, threaded_cluster: Any) -> None:
        @hf.locked("tree/{depth}", reentrant=True)
        def walk(depth: int, again: bool) -> int:
            token = holdfast.current_grant().token
            assert not again or walk(depth, False) == token
            assert "tree/1" in threaded_cluster.holds
            return token

        assert walk(1, True) == 1
        assert threaded_cluster.holds == {}


class TestKeywordPlaceholders:
    """Tests of placeholders that `locked` reads from `**kwargs`."""

    @pytest.fixture
    def hf(self) -> Iterator[holdfast.Client]:
        with holdfast.connect_sync("memory://") as client:
            yield client

    def test_blocking_placeholders_come_from_parameters_and_from_kwargs(self, hf: Any) -> None:
        @hf.locked("{shop}/{pk}/{order.id}")
        def work(shop: str, **rest: Any) -> tuple[str, list[str]]:
            return holdfast.current_grant().key, list(rest)

        assert work("s", pk=1, order=Order(3, "c")) == ("s/1/3", ["pk", "order"])

    async def test_async_placeholder_comes_from_kwargs(self, kit: Any) -> None:
        @kit.client().locked("accounts/{pk}")
        async def work(*args: int, **kwargs: int) -> str:
            return holdfast.current_grant().key

        assert await work(pk=1) == "accounts/1"
        asked = len(kit.cluster.seen)
        with pytest.raises(TypeError, match="keyword argument 'pk'"):
            await work(1)
        assert len(kit.cluster.seen) == asked

    @pytest.mark.parametrize("on_held", ["raise", "skip"])
    def test_call_without_the_keyword_raises_type_error_before_any_lock_is_requested(
        self, hf: Any, on_held: str
    ) -> None:
        work = hf.locked(["held", "accounts/{pk}"], on_held=on_held)(lambda **_: pytest.fail("ran"))
        with hf.lock("held"), pytest.raises(TypeError, match=r"'pk'.* has id; pass pk= by name"):
            work(id=1)

    def test_value_from_kwargs_is_checked_like_any_other(self, hf: Any) -> None:
        with pytest.raises(ValueError, match="pk is None"):
            hf.locked("accounts/{pk}")(lambda **_: pytest.fail("ran"))(pk=None)

    def test_function_without_kwargs_is_refused_at_decoration(self, hf: Any) -> None:
        with pytest.raises(ValueError, match="no argument 'pk'"):
            hf.locked("accounts/{pk}")(lambda request, *args: None)

    def test_once_and_payment_do_not_read_placeholders_from_kwargs(self, hf: Any) -> None:
        for decorate in (
            hf.once("accounts/{pk}"),
            hf.once("fixed", lock="accounts/{pk}"),
            hf.payment("accounts/{pk}", find=None, book=lambda *_, **__: None, resend_for=0),
        ):
            with pytest.raises(ValueError, match="no argument 'pk'"):
                decorate(lambda **_: None)


class TestReentry:
    """Tests of `reentrant=True`, which the client implements without involving the cluster."""

    async def test_same_task_reenters_with_the_same_token(self, kit: Any) -> None:
        hf = kit.client()
        async with hf.lock(["a", "b"]) as outer:
            asked = len(kit.cluster.seen)
            async with hf.lock("a", reentrant=True) as inner:
                assert inner.token == outer.token
            assert set(kit.cluster.holds) == {"a", "b"}
            assert len(kit.cluster.seen) == asked
            with pytest.raises(holdfast.NotAcquired):
                async with hf.lock(["a", "c"], reentrant=True):
                    pytest.fail("half of the keys are held already")
        assert kit.cluster.holds == {}

    async def test_another_task_cannot_reenter_lock(self, kit: Any) -> None:
        hf = kit.client()

        async def other() -> None:
            async with hf.lock("a", reentrant=True):
                pytest.fail("entered")

        async with hf.lock("a"):
            with pytest.raises(holdfast.NotAcquired):
                await asyncio.create_task(other())

    async def test_reentered_lock_is_held_until_the_last_with_block_exits(self, kit: Any) -> None:
        hf = kit.client()
        outer, inner = hf.lock("a"), hf.lock("a", reentrant=True)
        await outer.__aenter__()
        grant = await inner.__aenter__()
        await outer.__aexit__(None, None, None)
        assert "a" in kit.cluster.holds
        assert not grant.is_lost
        await inner.__aexit__(None, None, None)
        assert kit.cluster.holds == {}

    async def test_lock_taken_with_acquire_lock_can_be_reentered_by_a_with_block(
        self, kit: Any
    ) -> None:
        hf = kit.client()
        assert await hf.acquire_lock("a")
        async with hf.lock("a", reentrant=True):
            pass
        assert "a" in kit.cluster.holds
        assert await hf.release_lock("a")
        assert kit.cluster.holds == {}

    async def test_lock_loss_in_nested_blocks_raises_lock_lost_once(self, kit: Any) -> None:
        hf = kit.client(ttl=9.0)
        with pytest.raises(holdfast.LockLost):  # noqa: PT012
            async with hf.lock("a"), hf.lock("a", reentrant=True):
                hf._core.sessions._shared.end("for a test")
                await asyncio.Event().wait()
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0
        await asyncio.sleep(0)

    async def test_reentrant_acquire_of_a_lost_lock_gets_a_new_grant(self, kit: Any) -> None:
        hf = kit.client(ttl=9.0)
        assert await hf.acquire_lock("a")
        hf._core.sessions._shared.end("for a test")
        kit.cluster.expire()
        async with hf.lock("a", reentrant=True) as grant:
            assert grant.token == 2
