"""Fill a store, a ledger or a history through the public API of the Holdfast in PYTHONPATH. `data_fixtures.py` runs this program.

    data_writer.py store|ledger|history ADDRESS

It prints as JSON the values that only the release can know: fences, idempotency keys and times of bookings. It leaves out what the
release lacks; `FIRST_RELEASES` in tests/upgrade/frozen_data.py says independently what each release must have written.

Add cases as the product gains stored data. Never change a key, an argument or a result, because one test reads all releases.
"""

import asyncio
import contextlib
import dataclasses
import enum
import inspect
import json
import os
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import pydantic

import holdfast
from holdfast_ledger import Ledger

HOLDER_TTL_SECONDS: Final = 3_600.0
CRASHING_TTL_SECONDS: Final = 10.0
TIMEOUT_SECONDS: Final = 60.0
HISTORY_HOLDS: Final = 140
"""Enough grants and releases to fill a block of the history, which has 256 events and then gets a hash."""
RETAIN_SECONDS: Final = 30 * 86_400.0
CHECK_AFTER_SECONDS: Final = 1.0
"""So short that every pending key is already due when it is frozen. A test then sees the same state in any year."""
UNSUPPORTED: Final = (holdfast.Unsuitable, holdfast.BadRequest, holdfast.Refused)
"""The errors with which a release refuses a call that its store lacks."""


class Carrier(enum.Enum):
    POST = "post"


@dataclasses.dataclass(frozen=True)
class Parcel:
    recipient: str
    value: Decimal


@dataclasses.dataclass(frozen=True)
class Label:
    id: UUID
    carrier: Carrier
    parcel: Parcel
    printed_at: datetime
    barcode: bytes
    stops: tuple[str, ...]


class Invoice(pydantic.BaseModel):
    total: Decimal
    due: date
    lines: list[str]


class AddressRefused(Exception):
    """A final error."""


class BooksClosed(Exception):
    """The failure of a booking."""


PARCEL: Final = Parcel("Zoë 🙂", Decimal("19.90"))
LABEL: Final = Label(
    UUID(int=7), Carrier.POST, PARCEL, datetime(2020, 1, 31, tzinfo=UTC), b"\x00\xff", ("a", "b")
)
PLAIN_RESULTS: Final = {
    "nothing": None,
    "text": "größe \\x00 \x00 '\"",
    "mixed": {
        "sum": Decimal("0.10"),
        "day": date(2020, 1, 31),
        "tags": {1, 2},
        "pair": (1.0, True),
    },
}


class Writer:
    """Runs the handlers of a shop on one store, and collects what `main` prints."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._client = self._connect(HOLDER_TTL_SECONDS)
        self._crashing = self._connect(CRASHING_TTL_SECONDS)
        self._stalled: asyncio.Queue[None] = asyncio.Queue()
        self._calls: list[asyncio.Future[object]] = []
        self.fences: dict[str, int] = {}
        self.idempotency_keys: dict[str, str] = {}

    def _connect(self, ttl: float) -> Any:
        return holdfast.connect(self._address, ttl=ttl, timeout=TIMEOUT_SECONDS, owner="writer")

    async def write_locks(self) -> None:
        """Leave locks that are released, held, shared and forced."""
        client = self._client
        async with client.lock("locks/released") as grant:
            self.fences["released"] = grant.fence
        await self._hold("held", client.lock("locks/held", context="größe"))
        await self._hold("several", client.lock(["locks/several/a", "locks/several/ü"]))
        with contextlib.suppress(*UNSUPPORTED):
            for holder in (client, self._connect(HOLDER_TTL_SECONDS)):
                await self._hold("read", holder.shared("locks/read"))
                await self._hold("permits", holder.semaphore("locks/permits", 2))
        await self._hold("expired", self._crashing.lock("locks/expired"))
        # A client of its own, because some releases end the whole session of a forced holder.
        await self._hold("forced", self._connect(HOLDER_TTL_SECONDS).lock("locks/forced"))
        with contextlib.suppress(*UNSUPPORTED):
            await client.force_release("locks/forced", reason="it hangs", operator="olga")

    async def _hold(self, name: str, lock: Any) -> None:
        async def hold() -> None:
            async with lock as grant:
                self.fences[name] = grant.fence
                await self._stall()

        await self._start_and_stall(hold())

    async def write_once_records(self) -> None:
        """Leave keys of `once` that are done, declined, in doubt and pending."""
        client = self._client
        has_reconciler = hasattr(client, "reconcile")
        options = {"keep": True, "final": AddressRefused} if has_reconciler else {}

        async def print_label(order: str, parcel: Parcel) -> Label:
            self._note_idempotency_key()
            if order == "crashed":
                await self._stall()
            if order == "refused":
                raise AddressRefused("no such street", 404)
            if order == "pending":
                raise holdfast.Pending(check_after=CHECK_AFTER_SECONDS)
            if order != "münchen":
                raise TimeoutError
            return LABEL

        async def compute(name: str) -> Any:
            return PLAIN_RESULTS[name]

        async def write_invoice(order: str) -> Invoice:
            return Invoice(total=Decimal("19.90"), due=date(2020, 1, 31), lines=["größe"])

        async def collect(order: str, amount: int) -> str:
            if order != "old":
                raise TimeoutError
            return f"once-{order}"

        for name in PLAIN_RESULTS:
            await client.once("plain/{name}", retain=RETAIN_SECONDS)(compute)(name)
        await client.once("invoices/{order}", retain=RETAIN_SECONDS)(write_invoice)("done")
        payer = client.once("payments/{order}", retain=RETAIN_SECONDS)(collect)
        await payer("old", 5)
        for order in ("timeout", "resolved"):
            await _expect(TimeoutError, payer(order, 5))
        await self._resolve("payments/resolved", result='"by hand"', retain=RETAIN_SECONDS)

        printer = client.once("labels/{order}", retain=RETAIN_SECONDS, **options)(print_label)
        await printer("münchen", PARCEL)
        await _expect(TimeoutError, printer("timeout", PARCEL))
        crashing = self._crashing.once("labels/{order}", **options)(print_label)
        await self._start_and_stall(crashing("crashed", PARCEL))
        if not has_reconciler:
            return
        await _expect(AddressRefused, printer("refused", PARCEL))
        await _expect(holdfast.Pending, printer("pending", PARCEL))
        for order in ("renewed", "reopened"):
            await _expect(TimeoutError, printer(order, PARCEL))
        await self._resolve("labels/renewed", new_idempotency_key=True)
        await _expect(TimeoutError, printer("renewed", PARCEL))
        await self._resolve("labels/reopened")

    async def _resolve(self, key: str, **options: Any) -> None:
        token = (await self._client.read_lock(key)).closed.token
        await self._client.resolve(key, token=token, reason="checked", operator="olga", **options)

    async def write_payments(self) -> None:
        """Leave a payment in each state, which is also the name of its order."""
        provider: dict[str, Any] = {}

        async def find(order: str, parcel: Parcel) -> Any:
            return provider.get(order)

        async def book(order: str, parcel: Parcel, outcome: Any) -> None:
            if order == "crashed-booking":
                await self._stall()
            if order.startswith("unbooked") or (order, outcome) == ("bounced", holdfast.Reversed()):
                raise BooksClosed

        async def charge(order: str, parcel: Parcel) -> Any:
            self._note_idempotency_key()
            if order == "crashed":
                await self._stall()
            if order == "timeout":
                raise TimeoutError
            if order == "processing":
                return holdfast.Processing(CHECK_AFTER_SECONDS)
            if order.endswith("declined"):
                return holdfast.Declined("no_funds")
            return holdfast.Paid(f"ch-{order}")

        payer, crashing = (
            each.payment("charges/{order}", find=find, book=book, resend_for=3_600)(charge)
            for each in (self._client, self._crashing)
        )
        for order in ("paid", "declined", "processing", "reversed", "bounced", "contradicted"):
            await payer(order, PARCEL)
        provider.update(reversed=holdfast.Reversed("dispute"), bounced=holdfast.Reversed())
        provider["contradicted"] = holdfast.Processing(CHECK_AFTER_SECONDS)
        for order in ("reversed", "contradicted"):
            await self._client.settle(payer, order, PARCEL)
        await _expect(BooksClosed, self._client.settle(payer, "bounced", PARCEL))
        for order in ("unbooked", "unbooked-declined"):
            await _expect(BooksClosed, payer(order, PARCEL))
        await _expect(TimeoutError, payer("timeout", PARCEL))
        for order in ("crashed", "crashed-booking"):
            await self._start_and_stall(crashing(order, PARCEL))

    def _note_idempotency_key(self) -> None:
        grant = holdfast.current_grant()
        self.idempotency_keys[grant.key] = grant.idempotency_key

    async def _stall(self) -> None:
        self._stalled.put_nowait(None)
        await asyncio.Event().wait()

    async def _start_and_stall(self, call: Awaitable[object]) -> None:
        """Run `call` until it reaches `_stall`, where the end of the process finds it."""
        task, stalled = asyncio.ensure_future(call), asyncio.ensure_future(self._stalled.get())
        self._calls.append(task)
        await asyncio.wait((task, stalled), return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            stalled.cancel()
            raise SystemExit(f"a call returned {task.result()!r}, but should stall")


async def _expect(error: type[Exception], call: Awaitable[object]) -> None:
    with contextlib.suppress(error):
        raise SystemExit(f"a call returned {await call!r}, but should raise {error.__name__}")


async def write_store(address: str) -> None:
    """Fill the store, and end the process as a crash does, so that no hold or attempt is ended."""
    writer = Writer(address)
    await writer.write_locks()
    if not address.startswith("redis"):
        if hasattr(holdfast.AsyncClient, "once"):
            await writer.write_once_records()
        if hasattr(holdfast.AsyncClient, "payment"):
            await writer.write_payments()
    written = {"fences": writer.fences, "idempotency_keys": writer.idempotency_keys}
    print(json.dumps(written), flush=True)
    os._exit(0)


def write_history(address: str) -> None:
    """Take and release a lock `HISTORY_HOLDS` times."""
    with holdfast.connect_sync(address, timeout=TIMEOUT_SECONDS, owner="writer") as client:
        for _ in range(HISTORY_HOLDS):
            with client.lock("history/größe") as grant:
                fence = grant.fence
    print(json.dumps({"last_fence": fence}))


def write_ledger(address: str) -> None:
    """Fill the ledger with captures, refunds and reversals, and a floor for a key without a payment."""
    order: dict[str, Any] = {"customer": "größe", "currency": "EUR"}
    with Ledger(address) as ledger:
        ledger.capture("k", payment="p-1", amount=1999, fence=7, **order)
        ledger.refund("k", payment="p-1", amount=999, fence=8, **order)
        ledger.raise_floor("k/2", 2**41)
        if _accepts(ledger.refund, "refund_id"):
            ledger.refund("k", payment="p-1", amount=100, fence=8, refund_id="r-2", **order)
        if _accepts(ledger.capture, "capture_id"):
            ledger.capture("k", payment="p-2", amount=500, fence=8, reference="ch-1", **order)
            ledger.reverse_capture("k", payment="p-2", fence=8, reference="ch-1")
            ledger.capture("k", payment="p-2", amount=500, fence=8, capture_id="again", **order)
            ledger.refund("k", payment="p-1", amount=50, fence=8, refund_id="failed", **order)
            ledger.reverse_refund("k", payment="p-1", fence=8, refund_id="failed")
        booked_at = getattr(ledger.payment("p-1"), "booked_at", None)
    print(json.dumps({"booked_at": booked_at and booked_at.isoformat()}))


def _accepts(method: Callable[..., object], parameter: str) -> bool:
    return parameter in inspect.signature(method).parameters


def main(what: str, address: str) -> None:
    if not holdfast.__file__.startswith(os.environ["PYTHONPATH"].split(os.pathsep)[0]):
        raise SystemExit(f"holdfast was imported from {holdfast.__file__}, not from PYTHONPATH")
    if what == "store":
        asyncio.run(write_store(address))
    else:
        {"ledger": write_ledger, "history": write_history}[what](address)


if __name__ == "__main__":
    main(*sys.argv[1:])
