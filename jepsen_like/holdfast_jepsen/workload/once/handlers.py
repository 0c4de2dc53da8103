"""The payment handlers under test, written as an application writes them, with a fault injection point between all steps."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast.fencing.idempotency import idempotency_uuid
from holdfast.once.function import ONCE_ATTRIBUTE
from holdfast_jepsen.history.payments import (
    DECLINED,
    NOT_FOUND,
    PENDING,
    PREFIX,
    REVERSED,
    REVERSED_UNBOOKED,
    UNKNOWN,
    Order,
)
from holdfast_jepsen.workload.once.backend import BOOKED, Request
from holdfast_jepsen.workload.once.orders import Receipt
from holdfast_jepsen.workload.once.provider import RATE_LIMITED, TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from sqlalchemy.ext.asyncio import AsyncSession

    from holdfast_jepsen.workload.once.backend import Caller

    OnceHandler = Callable[[Order], Awaitable[Receipt]]
    PaymentHandler = Callable[[Order], Awaitable[holdfast.Outcome]]

KEY_TEMPLATE: Final = PREFIX + "{order.payment}/{order.action}"
RETAIN_SECONDS: Final = 24 * 3600
"""The retention of done records: longer than any run, and within the allowed maximum at any pace."""


class Declined(Exception):
    """The provider refused the order, and no money moved."""


class RateLimited(Exception):
    """Raised when the provider refuses a request because of its rate limit. An earlier request may still be in its queue."""


class HandlerError(Exception):
    """A timeout, a refused ledger write or an injected error. Money may have moved."""


def name_outcome(outcome: holdfast.Outcome) -> str:
    """Return the text by which the backend and the checker know an outcome of `payment`."""
    match outcome:
        case holdfast.Paid(reference):
            return reference
        case holdfast.Declined(reason):
            return {NOT_FOUND: NOT_FOUND, REVERSED: REVERSED_UNBOOKED}.get(reason, DECLINED)
        case holdfast.Processing():
            return PENDING
        case holdfast.Reversed():
            return REVERSED


@dataclass(frozen=True, slots=True)
class Handlers:
    """The payment handlers for one delivered message, or for one pass of `reconcile`.

    `step` is called between a handler's steps and may inject a fault. `latency` is the payment provider's response time in seconds,
    and `check_after` the time after which a pending payment is looked up. `now` returns the harness's time. With `verifies`, the
    handler of reconciled orders has `verify=True`. With `session`, bookings wait for `commit`.
    """

    library: holdfast.AsyncClient
    send: Callable[[Request], Awaitable[str]]
    step: Callable[[str], Awaitable[None]]
    context: str
    wait: float
    latency: float
    check_after: float
    caller: Caller
    now: Callable[[], int]
    verifies: bool
    session: AsyncSession | None = None
    """The application's open transaction. It has no database, because the ledger is behind `send`."""
    _uncommitted: list[Request] = field(default_factory=list)
    _began_at: dict[int, int] = field(default_factory=dict)
    """By token: when the attempt first ran `recover` or the body."""
    _found_at: dict[int, int] = field(default_factory=dict)
    """By token: when `find` returned."""

    @property
    def found_token(self) -> int:
        """The token of the last attempt whose `find` has returned, or 0."""
        return max(self._found_at, default=0)

    def build_payment_handler(self, *, resend_for: float, processing_max: float) -> PaymentHandler:
        """Return a `payment` handler that executes an order, and books each of its outcomes."""

        @self.library.payment(
            KEY_TEMPLATE,
            find=self._find,
            book=self._book_outcome,
            resend_for=resend_for,
            processing_max=processing_max,
            lock="{order.customer}",
            transaction=self.session or False,
        )
        async def handle(order: Order) -> holdfast.Outcome:
            grant = holdfast.current_grant()
            await self.send(Request("insert row", order))
            response = await self._request(order, grant.idempotency_key, grant.token)
            try:
                return self._read_outcome(order, response)
            except HandlerError:  # a timeout
                if grant.token % 2:
                    raise
                return holdfast.Declined(DECLINED)  # a mistake, which `payment` must refuse

        # `payment` has no options for these. The checkers know a call by its context, and the pace multiplies the durations.
        function = getattr(handle, ONCE_ATTRIBUTE)
        build_options = function._options_for

        def build_labelled_options(*args: Any, **flags: bool) -> Any:
            return replace(build_options(*args, **flags), context=self.context, wait=self.wait)

        function._options_for, function.retain_ms = build_labelled_options, RETAIN_SECONDS * 1000
        return handle

    def build_once_function(self, *, is_reconciled: bool, recoverable: bool = True) -> OnceHandler:
        """Return a `once` function that executes and books an order. With `is_reconciled`, the function needs format level 8."""

        @self.library.once(
            KEY_TEMPLATE,
            retain=RETAIN_SECONDS,
            lock="{order.customer}",
            recover=self._recover if recoverable else None,
            verify=is_reconciled and self.verifies,
            no_effect=RateLimited if is_reconciled else Declined,
            final=Declined if is_reconciled else (),
            keep=is_reconciled,
            transaction=self.session or False,
            wait=self.wait,
            context=self.context,
        )
        async def handle(order: Order) -> Receipt:
            grant = holdfast.current_grant()
            reference = await self._execute(order, grant.idempotency_key, grant.token)
            await self._book(order, order.customer, grant.fence)
            return Receipt(reference)

        return handle

    async def with_lock_and_complete(self, order: Order) -> Receipt:
        """Execute and book the order under a plain lock, and then mark the lock's key as done.

        This is the negative control for `once`: despite a fencing token and a stable idempotency key, it can pay twice.
        """
        try:
            async with self.library.lock(order.key, wait=self.wait, context=self.context) as grant:
                idempotency_key = idempotency_uuid(order.payment, order.action)
                reference = await self._execute(order, idempotency_key, grant.token)
                await self._book(order, order.key, grant.fence)
                await grant.complete(reference, retain=RETAIN_SECONDS)
                return Receipt(reference)
        except holdfast.AlreadyDone as done:
            return Receipt(done.result)

    async def commit(self) -> None:
        """Send the bookings of the transaction to the ledger, and commit the session. After an error, roll it back."""
        assert self.session is not None
        await self.step("before commit")
        for booking in self._uncommitted:
            await self._send_booking(booking)
        await self.session.commit()

    async def _find(self, order: Order) -> holdfast.Outcome | holdfast.Unknown | None:
        response = await self._search(order)
        self._found_at[holdfast.current_grant().token] = self.now()
        if response == UNKNOWN:
            return holdfast.UNKNOWN
        return self._read_outcome(order, response) if response else None

    def _read_outcome(self, order: Order, response: str) -> holdfast.Outcome:
        if response == PENDING:
            return holdfast.Processing(self.check_after)
        if response == DECLINED:
            return holdfast.Declined(DECLINED)
        if response == REVERSED:
            return holdfast.Reversed(REVERSED)
        self._raise_unless_paid(order, response)
        return holdfast.Paid(response)

    async def _book_outcome(self, order: Order, outcome: holdfast.Outcome) -> None:
        grant = holdfast.current_grant()
        # A hold that has been lost just now was not left by the library.
        is_held = grant.remaining() > 0 or grant._hold.find_loss() is not None
        booking = Request(
            "book", order, grant.token, order.customer,
            began_at=self._began_at.get(grant.token, self.now()),
            outcome=name_outcome(outcome),
            is_locked=is_held and {order.key, order.customer} <= set(grant.keys),
        )  # fmt: skip
        await self.step("before ledger")
        await self._send_now_or_at_commit(booking)

    async def _search(self, order: Order) -> str:
        grant = holdfast.current_grant()
        self._began_at[grant.token] = self.now()
        await self.step("before search")
        doubt = grant._hold.response.attempt.recovering
        is_deferred = self.session is not None
        request = Request("search", order, grant.token, doubt=doubt, in_transaction=is_deferred)
        previous = grant._hold.response.previous_by_key[order.key]
        is_lost = previous is None or previous.ended in ("expired", "forced")
        response = await self.send(replace(request, lacks_proof=doubt is not None and is_lost))
        await self.step("after search")
        return response

    async def _recover(self, order: Order) -> Receipt | holdfast.NotDone:
        if not (reference := await self._search(order)):
            return holdfast.NOT_DONE
        self._raise_unless_paid(order, reference)
        await self._book(order, order.customer, holdfast.current_grant().fence)
        return Receipt(reference)

    async def _execute(self, order: Order, idempotency_key: str, token: int) -> str:
        response = await self._request(order, idempotency_key, token)
        self._raise_unless_paid(order, response)
        return response

    async def _request(self, order: Order, idempotency_key: str, token: int) -> str:
        began_at = self._began_at.setdefault(token, self.now())
        await self.step("before provider")
        request = Request("execute", order, token, idempotency_key, self.caller, began_at)
        response = await self.send(replace(request, decided_at=self._found_at.get(token, 0)))
        await asyncio.sleep(self.latency)
        await self.step("after provider")
        return response

    def _raise_unless_paid(self, order: Order, response: str) -> None:
        if response == PENDING:
            raise holdfast.Pending(check_after=self.check_after)
        if response == RATE_LIMITED:
            raise RateLimited(order.key)
        if response == DECLINED:
            raise Declined(order.key)
        if response == TIMEOUT:
            raise HandlerError(f"the provider timed out on {order.key}") from TimeoutError()

    async def _book(self, order: Order, key: str, fence: int | None) -> None:
        assert fence is not None  # only the permits of a semaphore have no fence
        await self._send_now_or_at_commit(Request("book", order, fence, key))

    async def _send_now_or_at_commit(self, booking: Request) -> None:
        if self.session is None:
            await self._send_booking(booking)
        else:
            self._uncommitted.append(booking)

    async def _send_booking(self, booking: Request) -> None:
        response = await self.send(booking)
        await self.step("after ledger")
        if response != BOOKED:
            raise HandlerError(f"the ledger refused {booking}: {response}")
