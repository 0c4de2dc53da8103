"""The blocking payment ledger, which books each capture, refund and reversal at most once.

A booking is one transaction that (1) checks and records the fence of each key, or raises `Stale`; (2) inserts the payment
under its unique id, or raises `Duplicate`; (3) posts entries that sum to zero. The fence comes first, so a worker that has
lost its lock always learns so.

The ledger needs no connection to the cluster. The database sets the time of each booking, and no decision depends on it.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Final, Self

from sqlalchemy import func, select
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.fencing import refusals_told
from holdfast.fencing.lookups import convert_to_lookup_text
from holdfast.fencing.open_guards import raised_floors
from holdfast.fencing.sql import SqlGuard
from holdfast.runtime.logs import log
from holdfast_ledger.arguments import (
    convert_to_lookup_id,
    resolve_keys_and_fence,
    validate_already_moved,
    validate_amount,
    validate_currency,
    validate_id,
    validate_limit,
    validate_optional_id,
    validate_since,
)
from holdfast_ledger.audit import check_books
from holdfast_ledger.bookings import (
    post_booking,
    post_reversal,
    read_bookings,
    read_page,
    read_page_since,
)
from holdfast_ledger.database import (
    LOCK_WAIT_MS,
    OWN_LOCK_REMEDY,
    Database,
    is_lock_timeout,
)
from holdfast_ledger.location import Target
from holdfast_ledger.rules import find_booking, refundable_amount
from holdfast_ledger.schema import CAPTURE, REFUND, Books, Payment, entries, payments
from holdfast_ledger.times import add_times

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from uuid import UUID

    from sqlalchemy import Connection

    from holdfast.fencing import Stale
    from holdfast_ledger.arguments import FencedGrant


PAGE_SIZE: Final = 1000
"""Default number of bookings per page, which keeps each read transaction short."""


class _LedgerGuard(SqlGuard):
    """The ledger's own guard. Its calls need no record, because its transactions end before the ledger returns."""

    _is_recorded = False

    def locate(self, connection: Connection) -> object:
        """Return the `place` that the calls of other guards have if they lock this guard out."""
        return self._fence_table_accessor(connection).locate()


class Ledger:
    """A double-entry payment ledger in one database. Every method blocks for one transaction.

    Threads may share a ledger, and a forked child opens connections of its own. A child that was forked during a SQLite transaction
    gets `UnsafeFile`. `os.fork` waits up to ten seconds to avoid that; under uWSGI, set `lazy-apps`.

    A write raises `RuntimeError` if it needs a lock that a fence guard has taken in the caller's open transaction: the same key's
    row in the table `fences`, or the same SQLite file. If the ledger cannot tell whose transaction that is, the write times out.

    A capture moves its amount from the account `customers/<id>` to `revenue`. A write takes a grant, or lock keys and a fence. For
    a grant of the HTTP API, pass `grant["keys"]` and `fence=grant["fence"]`.
    """

    def __init__(
        self,
        target: Target,
        *,
        lock_wait_ms: int | timedelta = LOCK_WAIT_MS,
        on_refused: Callable[[Stale], object] | None = None,
    ) -> None:
        """Open the ledger, create its tables if they are missing, and migrate those of an earlier release.

        Args:
            target: The path of a SQLite file, or a SQLAlchemy URL or engine. The ledger opens connections of its own as the
                engine would. On PostgreSQL, `?schema=` names the schema. On a server, `?max_connections=` limits the connections.
                The limit is 14 by default. After waiting 30 s for a connection, a call raises SQLAlchemy's `TimeoutError`.
                `sqlite://` is an empty ledger in memory, for tests. Only an absolute path creates a file, with the mode 600.
            lock_wait_ms: How long a transaction waits for another one. A server gets five seconds more to respond.
            on_refused: Called with every `Stale`, in the thread that is refused.

        Raises:
            UnsafeFile: Other processes could open the SQLite file without seeing the writes of this one, or a relative
                path leads to no file.
            Unsuitable: The role or account may not use or create the tables, or several PostgreSQL schemas could be meant; a
                MySQL server or table cannot keep exact books; SQLite is older than 3.35; or the target is a SQLite file on Windows.
            ValueError: The address is invalid, or a table of the application conflicts with the ledger's.
        """
        if isinstance(lock_wait_ms, timedelta):
            lock_wait_ms = round(lock_wait_ms / timedelta(milliseconds=1))
        self._on_refused = on_refused
        self._database = Database(target, lock_wait_ms=lock_wait_ms)
        try:
            self._guard = _LedgerGuard(self._database.prepare())
            self._place = self._database.read_txn(self._guard.locate)
            if (failure := add_times(self._database)) is not None:
                log.warning("%s", failure)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close all database connections of the ledger."""
        self._database.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    # -- writing ---------------------------------------------------------------------------------------------------------

    def raise_floor(self, key: str | Sequence[str] | FencedGrant, fence: int | None = None) -> None:
        """Refuse all further writes of earlier holders. Call this before reading the ledger or calling a provider.

        Args:
            key: A grant; or the locked key or keys, together with `fence`.
            fence: The fence of `key`. Omit it with a grant.

        Raises:
            Stale: A later holder has raised the floor. Deliver the message again.
            Unsuitable: The MySQL or MariaDB server does not flush each commit. Every other write raises this too.
            CommitUnknown: The response to the commit was lost. Repeat the call.
            TypeError: The grant is None, because the lock was lost; deliver the message again. Or an argument has a wrong type.
        """
        keys, floor = resolve_keys_and_fence(key, fence)
        self._write_fenced(keys, floor, (), lambda _db: None)

    def capture(
        self,
        key: str | Sequence[str] | FencedGrant,
        *,
        payment: str | UUID,
        customer: str | UUID,
        amount: int,
        currency: str,
        fence: int | None = None,
        capture_id: str | UUID | None = None,
        reference: str | UUID | None = None,
        exist_ok: bool = False,
    ) -> Payment:
        """Book a full or partial capture, at most once for each `capture_id` of the payment.

        Args:
            key: A grant; or the locked key or keys, together with `fence`.
            payment: The id of the payment. Like every id, it is text or a UUID, so pass an integer as `str(order.id)`.
            customer: The id of the customer.
            amount: The amount in minor units, such as cents.
            currency: Three capital letters.
            fence: The fence of `key`. Omit it with a grant.
            capture_id: The id of this capture, the same in every delivery, such as the id of a shipment. A payment can have one
                capture without an id.
            reference: The provider's id of this capture, unique among the ledger's captures.
            exist_ok: Return an equal earlier booking, even a reversed one, instead of raising `Duplicate`. Customer, amount and
                currency must match, and the reference if both have one. A booking that has no reference adopts this one.
                Without an id or two references to compare, the lock keys must match too, although one call may have further keys.

        Returns:
            The booking.

        Raises:
            Stale: A later holder has raised the floor. Deliver the message again. This is checked first.
            Duplicate: The payment already has a capture with this id, or another capture has this reference.
            CaptureRefused: The customer or currency differs from an earlier capture of the payment.
            CommitUnknown: The response to the commit was lost. Repeat the call. After any other error nothing has changed.
            TypeError: The grant is None, because the lock was lost; deliver the message again. Or an argument has a wrong type.
            ValueError: An argument has an invalid value.
        """
        keys, fence = resolve_keys_and_fence(key, fence)
        row = Payment(
            validate_id("payment", payment),
            CAPTURE,
            validate_id("customer", customer),
            validate_amount(amount),
            validate_currency(currency),
            fence,
            capture_id=validate_optional_id("capture_id", capture_id),
            reference=validate_optional_id("reference", reference),
        )
        return self._book(keys, row, exist_ok=exist_ok)

    def refund(
        self,
        key: str | Sequence[str] | FencedGrant,
        *,
        payment: str | UUID,
        customer: str | UUID,
        amount: int,
        currency: str,
        fence: int | None = None,
        refund_id: str | UUID | None = None,
        reference: str | UUID | None = None,
        exist_ok: bool = False,
        already_moved: bool = False,
    ) -> Payment:
        """Book a full or partial refund, at most once for each `refund_id` of the payment.

        A refund never exceeds the captures less the other refunds, even if concurrent refunds hold different keys. Reversed
        captures and refunds do not count. Only money that has `already_moved` is booked above this cap.

        Args:
            key: A grant; or the locked key or keys, together with `fence`.
            payment: The id of the captured payment.
            customer: The customer of the capture.
            amount: The amount of this refund in minor units.
            currency: The currency of the capture.
            fence: The fence of `key`. Omit it with a grant.
            refund_id: The id of this refund, the same in every delivery. A payment can have one refund without an id.
            reference: The provider's id of this refund, unique among the ledger's refunds.
            exist_ok: Return an equal earlier booking, even a reversed one, instead of raising `Duplicate`. Customer, amount and
                currency must match, and the reference if both have one. A booking that has no reference adopts this one.
                Without an id or two references to compare, the lock keys must match too, although one call may have further keys.
            already_moved: The provider has paid this refund, or the bank has taken the money, so book it even if it exceeds what
                is left. It needs `reference`. A booking that was reversed before it had a reference is no repeat of it.
                That raises `Duplicate`, so book such a refund under a second id.

        Returns:
            The booking.

        Raises:
            Stale: A later holder has raised the floor. Deliver the message again. This is checked first.
            Duplicate: The payment already has a refund with this id, or another refund has this reference. This is checked second.
            NotCaptured: The payment has no capture.
            NotYetRefundable: The amount exceeds what is left, but a further capture may follow.
            RefundRefused: The amount exceeds what is left, or the customer or currency differs from the capture.
            CommitUnknown: The response to the commit was lost. Repeat the call. After any other error nothing has changed.
            TypeError: The grant is None, because the lock was lost; deliver the message again. Or an argument has a wrong type.
            ValueError: An argument has an invalid value.
        """
        keys, fence = resolve_keys_and_fence(key, fence)
        row = Payment(
            validate_id("payment", payment),
            REFUND,
            validate_id("customer", customer),
            validate_amount(amount),
            validate_currency(currency),
            fence,
            refund_id=validate_optional_id("refund_id", refund_id),
            reference=validate_optional_id("reference", reference),
        )
        already_moved = validate_already_moved(already_moved, row.reference)
        return self._book(keys, row, exist_ok=exist_ok, already_moved=already_moved)

    def reverse_capture(
        self,
        key: str | Sequence[str] | FencedGrant,
        *,
        payment: str | UUID,
        fence: int | None = None,
        capture_id: str | UUID | None = None,
        reference: str | UUID | None = None,
        exist_ok: bool = False,
    ) -> Payment:
        """Undo a whole capture, such as a debit that bounced, by posting the opposite entries.

        The payment's refunds stay booked, so the customer may then owe money. To charge again, use a new `capture_id`.

        Args:
            key: A grant; or the locked key or keys, together with `fence`.
            payment: The id of the payment.
            fence: The fence of `key`. Omit it with a grant.
            capture_id: The id of the capture. None means the one without an id, or the one that has `reference`.
            reference: The provider's id of the capture, not of its reversal. A capture without a reference adopts this one, if the
                capture is named by `capture_id` or is the payment's only capture.
            exist_ok: Return a capture that is already reversed instead of raising `Duplicate`.

        Returns:
            The capture, with `reversed` set.

        Raises:
            Stale: A later holder has raised the floor. Deliver the message again. This is checked first.
            NotBooked: The payment has no such capture yet.
            Duplicate: The capture is already reversed.
            CommitUnknown: The response to the commit was lost. Repeat the call. After any other error nothing has changed.
            TypeError: The grant is None, because the lock was lost; deliver the message again. Or an argument has a wrong type.
            ValueError: An argument has an invalid value.
        """
        return self._reverse(key, fence, payment, CAPTURE, capture_id, reference, exist_ok=exist_ok)

    def reverse_refund(
        self,
        key: str | Sequence[str] | FencedGrant,
        *,
        payment: str | UUID,
        fence: int | None = None,
        refund_id: str | UUID | None = None,
        reference: str | UUID | None = None,
        exist_ok: bool = False,
    ) -> Payment:
        """Undo a whole refund that failed, by posting the opposite entries.

        Its amount becomes refundable again, under a new `refund_id`.

        Args:
            key: A grant; or the locked key or keys, together with `fence`.
            payment: The id of the payment.
            fence: The fence of `key`. Omit it with a grant.
            refund_id: The id of the refund. None means the one without an id, or the one that has `reference`.
            reference: The provider's id of the refund, not of its reversal. A refund without a reference adopts this one, if the
                refund is named by `refund_id` or is the payment's only refund.
            exist_ok: Return a refund that is already reversed instead of raising `Duplicate`.

        Returns:
            The refund, with `reversed` set.

        Raises:
            Stale: A later holder has raised the floor. Deliver the message again. This is checked first.
            NotBooked: The payment has no such refund yet.
            Duplicate: The refund is already reversed.
            CommitUnknown: The response to the commit was lost. Repeat the call. After any other error nothing has changed.
            TypeError: The grant is None, because the lock was lost; deliver the message again. Or an argument has a wrong type.
            ValueError: An argument has an invalid value.
        """
        return self._reverse(key, fence, payment, REFUND, refund_id, reference, exist_ok=exist_ok)

    def _reverse(
        self,
        key: str | Sequence[str] | FencedGrant,
        fence: int | None,
        payment: str | UUID,
        action: str,
        booking_id: str | UUID | None,
        reference: str | UUID | None,
        *,
        exist_ok: bool,
    ) -> Payment:
        keys, floor = resolve_keys_and_fence(key, fence)
        payment = validate_id("payment", payment)
        booking_id = validate_optional_id(f"{action}_id", booking_id)
        reference = validate_optional_id("reference", reference)
        post = partial(
            post_reversal,
            payment=payment,
            action=action,
            booking_id=booking_id,
            reference=reference,
            fence=floor,
            exist_ok=exist_ok,
        )
        return self._write_fenced(keys, floor, (payment, booking_id, reference), post)

    def _book(
        self, keys: Sequence[str], row: Payment, *, exist_ok: bool, already_moved: bool = False
    ) -> Payment:
        post = partial(
            post_booking, row=row, keys=keys, exist_ok=exist_ok, already_moved=already_moved
        )
        ids = row.payment, row.customer, row.booking_id, row.reference
        return self._write_fenced(keys, row.fence, ids, post)

    def _write_fenced[Result](
        self,
        keys: Sequence[str],
        fence: int,
        ids: Sequence[str | None],
        write: Callable[[Connection], Result],
    ) -> Result:
        """Raise the floor and `write` the `ids` in one transaction, unless that would wait for the caller's own guard.

        The ledger cannot rely on that guard's lock, which ends if its connection breaks. Nor can it join the guard's transaction,
        whose rollback would undo a refund that the provider has paid.
        """

        def work(connection: Connection) -> Result:
            self._database.require_durable_commits(connection)
            self._database.require_exact_ids(connection, (*keys, *ids))
            self._guard.raise_floor(connection, keys, fence)
            return write(connection)

        if self._has_open_guard(keys):
            try:  # The guard's transaction may have given way to another one, so the database has the last word.
                with refusals_told(self._on_refused):
                    self._database.brief_txn(lambda db: self._guard.raise_floor(db, keys, fence))
            except DBAPIError as error:
                if not is_lock_timeout(error):
                    raise
                raise RuntimeError(
                    f"the ledger would wait for its own caller: a fence guard has locked the floor of {', '.join(keys)} in a "
                    f"transaction that is still open, and the ledger uses another connection; {OWN_LOCK_REMEDY}"
                ) from error
        with refusals_told(self._on_refused):  # outside the transaction, which suppresses spans
            return self._database.write_txn(work)

    def _has_open_guard(self, keys: Sequence[str]) -> bool:
        """Return whether a guard of this thread or task seems to hold a lock that the ledger needs for `keys`."""
        for raised in raised_floors.get():
            if self._place is None or raised.place != self._place:
                continue
            shared = [key for key in keys if key in raised.keys]
            if (
                is_open := raised.is_open()
            ) is None:  # then its floor shows whether it has committed
                is_open = bool(shared) and (self.floor(shared[0]) or 0) < raised.fence
            if is_open and (shared or self._database.dialect == "sqlite"):
                return True
        return False

    # -- reading ---------------------------------------------------------------------------------------------------------

    def payment(
        self,
        payment: str | UUID,
        action: str = CAPTURE,
        *,
        refund_id: str | UUID | None = None,
        capture_id: str | UUID | None = None,
    ) -> Payment | None:
        """Look up one capture or refund.

        Args:
            payment: The id of the payment.
            action: `CAPTURE` or `REFUND`.
            refund_id: With `REFUND`, the id of the refund. None finds only a refund that was booked without an id.
            capture_id: With `CAPTURE`, the id of the capture. None finds only a capture that was booked without an id.

        Returns:
            The booking, even a reversed one, or None.

        Raises:
            ValueError: An id is invalid, or belongs to the other action.
        """
        ids = {
            CAPTURE: validate_optional_id("capture_id", capture_id),
            REFUND: validate_optional_id("refund_id", refund_id),
        }
        for kind, given in ids.items():
            if given is not None and action != kind:
                raise ValueError(f"{kind}_id: needs action={kind!r}, not {action!r}")
        return find_booking(self._read_bookings(payment), action, ids.get(action))

    def captures(self, payment: str | UUID) -> tuple[Payment, ...]:
        """List the captures of a payment.

        Args:
            payment: The id of the payment.

        Returns:
            The captures, including reversed ones, ordered by fence. An unknown payment has none.
        """
        return tuple(each for each in self._read_bookings(payment) if each.action == CAPTURE)

    def refunds(self, payment: str | UUID) -> tuple[Payment, ...]:
        """List the refunds of a payment.

        Args:
            payment: The id of the payment.

        Returns:
            The refunds, including reversed ones, ordered by fence. An unknown payment has none.
        """
        return tuple(each for each in self._read_bookings(payment) if each.action == REFUND)

    def refundable(self, payment: str | UUID) -> int:
        """Return how much of a payment is left to refund. This reserves nothing; only `refund` enforces the cap.

        Args:
            payment: The id of the payment.

        Returns:
            The `net_amount` of the payment, or zero if that is negative.

        Raises:
            NotCaptured: The payment has no capture.
        """
        return refundable_amount(self._read_bookings(payment))

    def net_amount(self, payment: str | UUID) -> int:
        """Return how much the customer has paid for a payment, after refunds and reversals.

        Args:
            payment: The id of the payment.

        Returns:
            The amount in minor units: zero for an unknown payment, and negative if more has gone back than came in.
        """
        return sum(each.net_amount for each in self._read_bookings(payment))

    def _read_bookings(self, payment: str | UUID) -> tuple[Payment, ...]:
        text = convert_to_lookup_id("payment", payment)
        return self._look_up(text, read_bookings)

    def _look_up[Result](self, text: str, read: Callable[[Connection, str], Result]) -> Result:
        def work(connection: Connection) -> Result:
            self._database.require_exact_ids(connection, [text])
            return read(connection, text)

        return self._database.read_txn(work)

    def bookings(
        self, *, since: datetime | None = None, after: Payment | None = None, limit: int = PAGE_SIZE
    ) -> tuple[Payment, ...]:
        """List one page of the captures and refunds, for a comparison with the provider. Each page is read in its own transaction.

        Args:
            since: An aware datetime. Only the bookings that were made or reversed at this time or later are listed.
            after: The last booking of the previous page.
            limit: The maximum number of bookings.

        Returns:
            The bookings, including reversed ones, ordered by payment, action and id. With `since`, they are ordered by
            `booked_at`, and the older bookings follow in the order of `reversed_at`. The page after the last is empty.
            On PostgreSQL, the order of ids follows the database's collation.

        Raises:
            TypeError, ValueError: `limit` is not a positive integer, `since` is not an aware datetime, or `after` is no booking.
            Unsuitable: `since` is given, but the tables have no times yet, and this role cannot add them now.
        """
        validate_limit(limit)
        if since is None:
            return self._database.read_txn(lambda db: read_page(db, after, limit))
        start = validate_since(since)
        if not self._database.has_times and (failure := add_times(self._database)) is not None:
            raise Unsuitable(f"since: {failure}")
        return self._database.read_txn(lambda db: read_page_since(db, start, after, limit))

    def orders(self) -> frozenset[tuple[str, str]]:
        """List all bookings, including reversed ones; this reads the whole table, so it suits only small ledgers.

        Returns:
            The distinct `(payment, action)` pairs.
        """
        statement = select(payments.c.payment, payments.c.action)
        rows = self._database.scan_txn(lambda db: db.execute(statement).all())
        return frozenset((payment, action) for payment, action in rows)

    def floor(self, key: str) -> int | None:
        """Look up the highest fence that the ledger has seen for a key.

        Args:
            key: The lock key.

        Returns:
            The fence, or None for an unknown key.
        """
        return self._look_up(convert_to_lookup_text("key", key), self._guard.highest)

    def balances(self) -> dict[tuple[str, str], int]:
        """Compute the balance of every account.

        Returns:
            The balances in minor units, keyed by `(account, currency)`. They sum to zero in each currency.
        """
        columns = entries.c.account, entries.c.currency
        statement = select(*columns, func.sum(entries.c.amount)).group_by(*columns)
        rows = self._database.scan_txn(lambda db: db.execute(statement).all())
        # Sorted here, because PostgreSQL's order depends on the collation of the database.
        return {(account, currency): int(total) for account, currency, total in sorted(rows)}

    def check_balanced(self) -> Books:
        """Verify that the ledger balances.

        Each booking and reversal must have exactly two opposite entries of its amount and currency. The refunds of a payment
        that were not reversed must not exceed all that was ever captured, apart from those that `already_moved` let exceed it.

        Returns:
            The counts and turnover of the ledger.

        Raises:
            Unbalanced: A check failed. The message names the first affected payments.
        """
        return self._database.scan_txn(check_books)
