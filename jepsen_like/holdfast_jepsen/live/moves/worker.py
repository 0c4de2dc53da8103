"""A worker process of a move: its threads handle the shop's messages with one blocking client, and take plain locks in between.

It uses only the public API, so it also runs on the client of an earlier release. It begins when standard input names its store,
and ends when it is killed or that input is closed.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import json
import logging
import os
import socket
import sys
import threading
import time
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast_jepsen.history.payments import DECLINED, NOT_DONE, PENDING, PREFIX, Order
from holdfast_jepsen.live.moves.plan import CUSTOMERS, ONCE_ACTION, PAYMENT_ACTION, TTL_SECONDS
from holdfast_jepsen.live.reported_calls import ReportedCall, report
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload.once.provider import TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast_jepsen.checker.lost_grants import Kind
    from holdfast_jepsen.live.reported_calls import Clock

WAIT_SECONDS: Final = 2.0
WORK_SECONDS: Final = 0.03
"""The duration of a plain lock, and the time for which a charge is made but not booked."""
REST_SECONDS: Final = 0.05
"""The pause of a thread after a failure, and when there is no message."""
PLAIN_LOCK_SHARE: Final = 0.2


class CardDeclined(Exception):
    """The provider has refused the charge of a `once` handler."""


class StaleFence(Exception):
    """The ledger has refused a fence."""


class Consumer:
    """One thread of a worker, with its own connection to the shop and its current call."""

    def __init__(self, name: str, shop_address: str, clock: Clock) -> None:
        self._name = name
        self._clock = clock
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(shop_address)
        self._shop = connection.makefile("rw")
        self._call: ReportedCall

    def ask(self, *request: object) -> Any:
        """Send a request to the shop, and return its response."""
        print(json.dumps(request), file=self._shop, flush=True)
        return json.loads(self._shop.readline())

    def make_call(self, kind: Kind, keys: list[str], action: Callable[[], str]) -> str | None:
        """Report a call, and return its outcome, or None if it has failed. An unexpected exception ends the process."""
        self._call = ReportedCall(self._name, kind, keys, self._clock)
        try:
            outcome = action()
        except (holdfast.HoldfastError, TimeoutError, StaleFence) as error:
            self._call.end(f"{type(error).__name__}: {error}")
            return None
        self._call.end()
        return outcome

    @contextlib.contextmanager
    def rely_on(self, grant: holdfast.Grant) -> Iterator[None]:
        """Report that the current call relies on `grant` during the block."""
        hold = self._call.enter(grant)
        try:
            yield
        finally:
            self._call.leave(grant, hold)


_consumer: Final[ContextVar[Consumer]] = ContextVar("consumer")


def _ask_under_lock(request: str, key: str, fenced_key: str, grant: holdfast.Grant) -> str:
    """Send a request about `key` to the provider or the ledger, and raise if it times out or is refused."""
    consumer = _consumer.get()
    with consumer.rely_on(grant):
        response: str = consumer.ask(request, key, grant.fence_for(fenced_key))
        if request in ("charge", "raise_floor"):
            time.sleep(WORK_SECONDS)
    if response == TIMEOUT:
        raise TimeoutError(f"the provider did not respond about {key}")
    if response == "stale":
        raise StaleFence(fenced_key)
    return response


def _ask_about(request: str, order: Order) -> str:
    return _ask_under_lock(request, order.key, order.customer, holdfast.current_grant())


def _parse_outcome(response: str) -> holdfast.Outcome:
    if response == PENDING:
        return holdfast.Processing()
    return holdfast.Declined(DECLINED) if response == DECLINED else holdfast.Paid(response)


def _name_outcome(outcome: object) -> str:
    match outcome:
        case holdfast.Paid(reference):
            return reference
        case holdfast.Processing():
            return PENDING
        case holdfast.Declined():
            return DECLINED
    assert outcome is holdfast.NOT_DONE, outcome
    return NOT_DONE


def _find(order: Order) -> holdfast.Outcome | None:
    response = _ask_about("find", order)
    return _parse_outcome(response) if response else None


def _send(order: Order) -> holdfast.Outcome:
    return _parse_outcome(_ask_about("charge", order))


def _book(order: Order, outcome: holdfast.Outcome) -> None:
    if isinstance(outcome, holdfast.Paid):
        _ask_about("book", order)


def _charge_and_book(order: Order) -> str:
    if (reference := _ask_about("charge", order)) == DECLINED:
        raise CardDeclined(order.key)
    _ask_about("book", order)
    return reference


class Application:
    """The two handlers of a worker, and the loop of each of its threads."""

    def __init__(self, client: holdfast.Client, name: str) -> None:
        self._client = client
        self._name = name
        key = PREFIX + "{order.payment}/"
        options: dict[str, Any] = {"lock": "{order.customer}", "wait": WAIT_SECONDS}
        payment = client.payment(
            key + PAYMENT_ACTION, find=_find, book=_book, resend_for=0, **options
        )
        once = client.once(key + ONCE_ACTION, no_effect=CardDeclined, **options)
        self._pay, self._charge = payment(_send), once(_charge_and_book)

    def consume(self, consumer: Consumer, rng: Rng) -> None:
        """Handle messages for ever."""
        _consumer.set(consumer)
        while True:
            if message := consumer.ask("take", self._name):
                order, is_webhook = Order(**message[0]), message[1]
                outcome = consumer.make_call(
                    "payment" if order.recoverable else "once",
                    [order.key, order.customer],
                    partial(self._handle, order, is_webhook=is_webhook),
                )
                consumer.ask("end", outcome)
                if outcome is not None:
                    continue
            if rng.chance(PLAIN_LOCK_SHARE):
                customer = rng.choice(CUSTOMERS)
                consumer.make_call("lock", [customer], partial(self._lock, customer))
            time.sleep(REST_SECONDS)

    def _handle(self, order: Order, *, is_webhook: bool) -> str:
        if is_webhook:
            return _name_outcome(self._client.settle(self._pay, order))
        if order.recoverable:
            return _name_outcome(self._pay(order))
        try:
            return self._charge(order)
        except CardDeclined:
            return DECLINED

    def _lock(self, customer: str) -> str:
        with self._client.lock(customer, wait=WAIT_SECONDS) as grant:
            return _ask_under_lock("raise_floor", customer, customer, grant)


def _end_process(failure: threading.ExceptHookArgs) -> None:
    logging.getLogger(__name__).error("the worker has failed", exc_info=failure.exc_value)
    os._exit(1)


def main() -> None:
    """Wait for the address of a store on standard input, and work on it until that input is closed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("shop", help="the path of the shop's socket")
    parser.add_argument("--threads", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument(
        "--origin", type=float, required=True, help="the run's start, by `time.monotonic`"
    )
    options = parser.parse_args()
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    threading.excepthook = _end_process
    report(version=holdfast.__version__)
    url = json.loads(sys.stdin.readline())["url"]
    application = Application(holdfast.connect_sync(url, ttl=TTL_SECONDS), options.name)
    for number in range(options.threads):
        consumer = Consumer(options.name, options.shop, lambda: time.monotonic() - options.origin)
        rng = Rng(options.seed, f"{options.name}/{number}")
        threading.Thread(target=application.consume, args=(consumer, rng)).start()
    sys.stdin.read()
    os._exit(0)  # the threads would keep the process alive


if __name__ == "__main__":
    main()
