"""The documented programs that move money, loaded as they stand and connected to the `Bank` of `money_histories.py`.

Each class translates between the bank and the SDK that its program calls. The shop of examples/oscar is in `checkout_search.py`.
"""

from __future__ import annotations

import asyncio
import importlib.util
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

from money_histories import CAPTURED, Bank, Order, Program
from page_handlers import BLOCK, ROOT, call, find_handlers
from queue_worker_page import LEDGER_FILE
from sqlalchemy import StaticPool, create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import holdfast
from holdfast import DAY, Declined, Paid
from holdfast_ledger import REFUND, AsyncLedger, Ledger
from kit.provider_examples import load_provider_example

if TYPE_CHECKING:
    from types import ModuleType


def run_source(source: Any, page: str, **names: Any) -> dict[str, Any]:
    names["__name__"] = "page"
    exec(compile(source, page, "exec", dont_inherit=True), names)  # noqa: S102 - our own page
    return names


def read_page(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def run_in_shop(program: str) -> None:
    """Run a program of this folder with the modules of examples/oscar. A process can load only one Django project."""
    paths = [str(ROOT / "examples" / "oscar"), str(ROOT / "tests"), os.environ.get("PYTHONPATH")]
    done = subprocess.run(  # noqa: S603 - the test's own program
        [sys.executable, Path(__file__).with_name(program)],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-5000:]


def list_fields(order: Order) -> dict[str, Any]:
    """Return an order under the names that the programs give their parameters."""
    ids = {"payment": order.payment, "order": order.payment, "refund_id": order.part}
    return ids | {"customer": "1234", "amount": order.amount, "currency": "EUR"}


class PageProvider:
    """The `provider` of the guides."""

    def __init__(self, bank: Bank) -> None:
        self._bank, self.find = bank, bank.find

    def verify_card(self, payment: str) -> None:
        pass

    def charge(self, payment: str, amount: int, idempotency_key: str) -> dict[str, Any]:
        return self._bank.send(Order(payment, None, amount), idempotency_key)

    def refund(self, payment: str, part: str, amount: int, idempotency_key: str) -> dict[str, Any]:
        return self._bank.send(Order(payment, part, amount), idempotency_key)

    def search(self, payment: str) -> list[dict[str, Any]]:
        return self._bank.list_transfers(payment, None)


class Guide(Program):
    """The `payment` handlers of a guide, which books in the ledger, in a SQLAlchemy session or in a dict."""

    def __init__(self, stack: ExitStack, page: str, markdown: str | None = None) -> None:
        super().__init__(stack)
        markdown = markdown or read_page(page)
        for wrong, right in re.findall(r"Replace `(.*?)` with `(.*?)`", markdown):
            markdown = markdown.replace(
                wrong, right
            )  # the reader's correction of a planted mistake
        self._ledger = stack.enter_context(Ledger("sqlite://"))
        engine = create_engine("sqlite://", poolclass=StaticPool)
        stack.callback(engine.dispose)
        self._session = scoped_session(sessionmaker(engine))
        stack.callback(self._session.remove)
        self._session.execute(text("CREATE TABLE paid (id text PRIMARY KEY)"))
        self._session.commit()
        self._dicts: list[dict[str, int]] = []
        self._handlers = {}
        supplied = {"hf": self.hf, "provider": PageProvider(self.bank), "ledger": self._ledger}
        for handler in find_handlers(page, markdown):
            if handler.mentions("hf.payment("):
                names = run_source(
                    handler.program, page, **supplied, Session=self._session, books={}
                )
                self._dicts.append(names.get("paid", names["books"]))
                function = names[handler.name]
                is_factory = handler.name.startswith("make_")
                self._handlers[handler.name == "refund"] = (
                    call(function, names) if is_factory else function
                )

    def deliver(self, order: Order) -> object:
        return self._call(order, lambda handler: handler)

    def settle(self, order: Order) -> object:
        return self._call(order, lambda handler: partial(self.hf.settle, handler))

    def _call(self, order: Order, choose_caller: Any) -> object:
        handler = self._handlers[order.part is not None]
        with self._session.begin():
            return call(handler, list_fields(order), choose_caller(handler))

    def read_net(self, payment: str) -> int:
        with self._session.begin():
            is_paid = self._session.scalar(
                text("SELECT 1 FROM paid WHERE id = :id"), {"id": payment}
            )
        if is_paid:  # this table has no amounts
            return self.bank.find(payment)["amount"]
        return self._ledger.net_amount(payment) + sum(each.get(payment, 0) for each in self._dicts)


class Unfinished(Exception):
    """The queue worker has answered "retry", or "review" to a message that is not simply refused."""


class QueueWorker(Program):
    """The worker of docs/guide/queue-worker.md, which has neither a lookup nor a webhook."""

    has_lookup, needs_idempotency_keys = False, True

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        page = "docs/guide/queue-worker.md"
        source = BLOCK.findall(read_page(page))[0].partition("\nwith hf, ledger:")[0]
        provider = SimpleNamespace(charge=partial(self._send, None), refund=self._refund)
        stand_ins = SimpleNamespace(Provider=lambda: provider, consume=None)
        with (
            mock.patch.dict(sys.modules, stand_ins=stand_ins),
            mock.patch("holdfast.connect_sync", return_value=self.hf),
        ):
            names = run_source(source.replace(LEDGER_FILE, '"sqlite://"'), page)
        self._handle, self._ledger = names["handle"], stack.enter_context(names["ledger"])
        self._part: str | None = None

    def _refund(self, *request: Any) -> dict[str, Any]:
        return self._send(self._part, *request)

    def _send(self, part: str | None, payment: str, amount: int, _currency: str, key: str) -> Any:
        transfer = self.bank.send(Order(payment, part, amount), key)
        return transfer | {"id": None} if transfer["status"] == "failed" else transfer

    def deliver(self, order: Order) -> object:
        self._part = order.part
        answer = self._handle(list_fields(order))
        if answer == "done":
            return Paid("done")
        if answer == "declined" or (answer == "review" and order.amount == CAPTURED):
            return Declined(answer)
        raise Unfinished(answer)

    settle = deliver

    def read_net(self, payment: str) -> int:
        return self._ledger.net_amount(payment)

    def take_back(self, charge: Order) -> None:
        self.bank.find(charge.payment)["status"] = "returned"
        with self.hf.lock("reversals") as grant:
            self._ledger.reverse_capture(grant, payment=charge.payment)


class Subscriptions(Program):
    """The program of examples/subscriptions. An order is the first attempt for one period of its own subscription."""

    PERIOD = "2030-01-15"

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        path = "examples/subscriptions/billing.py"
        file = Path(stack.enter_context(TemporaryDirectory())) / "billing.py"
        stand_ins = SimpleNamespace(Provider=lambda: self)
        with (
            mock.patch.dict(sys.modules, stand_ins=stand_ins),
            mock.patch("holdfast.connect_sync", return_value=self.hf),
        ):
            self.names = run_source(read_page(path), path, __file__=file)
        with self.names["transaction"]() as db:
            db.executescript(self.names["TABLES"])

    def charge(self, payment: str, amount: int, key: str) -> dict[str, Any]:
        return self.bank.send(Order(self._name_order(payment), None, amount), key)

    def find(self, payment: str) -> dict[str, Any] | None:
        return self.bank.find(self._name_order(payment))

    def _name_order(self, payment: str) -> str:
        return payment.removesuffix(f"/{self.PERIOD}/1")

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with self.names["transaction"]() as db:
            return db.execute(statement, values).fetchall()

    def deliver(self, order: Order) -> object:
        return self.names["collect"](*self._issue(order))

    def settle(self, order: Order) -> object:
        return self.hf.settle(self.names["collect"], *self._issue(order))

    def _issue(self, order: Order) -> tuple[str, str, int, int]:
        attempt = order.payment, self.PERIOD, 1, order.amount
        insert = "INSERT INTO attempts VALUES (?, ?, ?, ?, ?, 'open')"
        update = "ON CONFLICT DO UPDATE SET amount = excluded.amount WHERE state = 'open'"
        self.query(f"{insert} {update}", *attempt, self.PERIOD)
        return attempt

    def read_net(self, payment: str) -> int:
        paid = "SELECT amount FROM attempts WHERE subscription = ? AND state = 'paid'"
        return sum(amount for (amount,) in self.query(paid, payment))


class Demo(Program):
    """The asynchronous handlers of `holdfast demo`."""

    def __init__(self, stack: ExitStack) -> None:
        from holdfast_demo.handler import create_handlers

        super().__init__(stack)
        self._run = stack.enter_context(asyncio.Runner()).run
        self._ledger = stack.enter_context(Ledger("sqlite://"))
        self._client = self.cluster.connect(ttl=DAY)
        stack.callback(lambda: self._run(self._client.aclose()))
        client = mock.Mock(wraps=self._client, payment=self._declare)
        self._declared: list[Any] = []
        self._handlers = create_handlers(client, self, AsyncLedger(self._ledger))

    def _declare(self, *arguments: Any, **options: Any) -> Any:
        """Keep each handler, because the demo's webhook neither returns the outcome nor takes refunds."""

        def decorate(function: Any) -> Any:
            self._declared.append(self._client.payment(*arguments, **options)(function))
            return self._declared[-1]

        return decorate

    async def charge(self, payment: str, *request: Any) -> Any:
        return await self.refund(payment, None, *request)

    async def refund(self, payment: str, part: str | None, *request: Any) -> Any:
        _customer, amount, _currency, key = request
        self.bank.send(Order(payment, part, amount), key)
        return await self.find_refund(payment, part)

    async def find_charge(self, payment: str) -> Any:
        return await self.find_refund(payment, None)

    async def find_refund(self, payment: str, part: str | None) -> Any:
        from holdfast_demo.provider.provider_rules import Transfer

        if (it := self.bank.find(payment, part)) is None:
            return None
        status = {"processing": "pending", "returned": "bounced"}.get(it["status"], it["status"])
        return Transfer(it["id"], status, it["amount"], it["currency"], it["code"], 60)

    def deliver(self, order: Order) -> object:
        handler = self._handlers.refund if order.part else self._handlers.collect
        return self._run(call(handler, list_fields(order)))

    def settle(self, order: Order) -> object:
        handler = self._declared[order.part is not None]
        return self._run(call(handler, list_fields(order), partial(self._client.settle, handler)))

    def read_net(self, payment: str) -> int:
        return self._ledger.net_amount(payment)

    def wait(self, seconds: int) -> None:
        for client in (self.hf, self._client):
            self.cluster.pause(client)
        self._run(self.cluster.advance(seconds))
        self._run(self._resume())

    async def _resume(self) -> None:
        self.cluster.mend()
        await self.cluster.settle()


class StripeApi:
    """The calls of Stripe's SDK that the examples make. The id of a customer or an intent is that of its payment."""

    def __init__(self, bank: Bank, read_order: Any) -> None:
        """`read_order` gives the order that a request's metadata names."""
        self._bank, self._read_order = bank, read_order
        self._metadata: dict[tuple[str, str | None], dict[str, str]] = {}
        self._authorized: set[str] = set()
        self.payment_intents = SimpleNamespace(
            create=self._create, capture=self._capture, list=self._list_intents
        )
        self.refunds = SimpleNamespace(create=self._create, list=self._list_refunds)
        self.disputes = SimpleNamespace(retrieve=self._retrieve_dispute)

    def authorize(self, payment: str, metadata: dict[str, str]) -> None:
        self._authorized.add(payment)
        self._metadata.setdefault((payment, None), metadata)

    def _create(self, fields: dict[str, Any], options: dict[str, str]) -> Any:
        payment, part = self._read_order(fields["metadata"])
        self._metadata.setdefault((payment, part), {}).update(fields["metadata"])
        order = Order(payment, part, fields["amount"])
        return self._convert(self._bank.send(order, options["idempotency_key"]))

    def _capture(self, _intent: str, fields: dict[str, Any], options: dict[str, str]) -> Any:
        return self._create(fields | {"amount": fields["amount_to_capture"]}, options)

    def _list_intents(self, _query: dict[str, str]) -> Any:
        found = [each for each in self._bank.transfers if each["part"] is None]
        if not found:
            waiting = {"part": None, "amount": CAPTURED, "status": "requires_capture"}
            found = [waiting | {"id": each, "payment": each} for each in self._authorized]
        return SimpleNamespace(auto_paging_iter=lambda: map(self._convert, found))

    def _list_refunds(self, _query: dict[str, str]) -> Any:
        found = [
            it
            for it in self._bank.transfers
            if it["part"] and (it["payment"], it["part"]) in self._metadata
        ]
        return SimpleNamespace(auto_paging_iter=lambda: map(self._convert, found))

    def _retrieve_dispute(self, name: str) -> Any:
        (it,) = (each for each in self._bank.transfers if each["part"] == name)
        moves = {"processing": [], "succeeded": [-1], "returned": [-1, 1]}[it["status"]]
        transactions = [SimpleNamespace(amount=sign * it["amount"]) for sign in moves]
        return SimpleNamespace(
            id=it["id"], amount=it["amount"], currency="eur", balance_transactions=transactions
        )

    def _convert(self, it: dict[str, Any]) -> Any:
        status, error = it["status"], None
        if status == "returned":
            status = "failed" if it["part"] else "canceled"
        elif status == "failed":
            status, error = "requires_payment_method", SimpleNamespace(code=it["code"])
        metadata = self._metadata[it["payment"], it["part"]]
        return SimpleNamespace(
            id=it["id"], status=status, last_payment_error=error, to_dict=lambda: {"metadata": metadata},
            amount=it["amount"], amount_received=it["amount"], currency="eur",
        )  # fmt: skip


def load_module(path: Path) -> ModuleType:
    specification = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(specification)
    specification.loader.exec_module(module)
    return module


class StripeService(Program):
    """The handlers `charge` and `refund` of examples/payments. A charge comes back as a dispute."""

    def __init__(self, stack: ExitStack) -> None:
        import stripe

        super().__init__(stack)
        folder = ROOT / "examples" / "payments"
        self.orders = sys.modules["orders"] = load_module(folder / "orders.py")
        stack.callback(sys.modules.pop, "orders")
        with (
            mock.patch.dict(os.environ, SHOP_LEDGER="sqlite://"),
            mock.patch.object(stripe, "enable_telemetry"),
            mock.patch("holdfast.connect_sync", return_value=self.hf),
        ):
            self.handlers = load_module(folder / "handlers.py")
        stack.enter_context(self.handlers.ledger)
        self.handlers.api = StripeApi(self.bank, self._read_order)

    def _read_order(self, metadata: dict[str, str]) -> tuple[str, str | None]:
        (message,) = map(self.orders.decode_order, metadata.values())
        return message.payment, getattr(message, "refund_id", None)

    def build_message(self, order: Order) -> Any:
        kind = self.orders.Refund if order.part else self.orders.Charge
        return kind(order.payment, "cus_1", order.amount, order.part or "pm_card_visa")

    def deliver(self, order: Order) -> object:
        message = self.build_message(order)
        return self.handlers.HANDLERS[type(message)](message)

    def settle(self, order: Order) -> object:
        message = self.build_message(order)
        return self.hf.settle(self.handlers.HANDLERS[type(message)], message)

    def read_net(self, payment: str) -> int:
        return self.handlers.ledger.net_amount(payment)

    def take_back(self, charge: Order) -> None:
        self.bank.transmit(charge._replace(part="dp_2"), f"{charge.payment}/dp_2")
        dispute = self.orders.Dispute(charge.payment, "cus_1", charge.amount, "dp_2")
        self.hf.settle(self.handlers.dispute, dispute)


class StripeCapture(StripeService):
    """The handler `capture` of examples/payments, after an authorization."""

    def build_message(self, order: Order) -> Any:
        authorization = self.orders.Charge(order.payment, "cus_1", CAPTURED, "pm_card_visa", True)
        self.handlers.api.authorize(order.payment, {"charge_order": authorization.to_json()})
        return self.orders.Capture(order.payment, "cus_1", order.amount, "c-1")


class StripeDispute(StripeService):
    """The handler `dispute` of examples/payments. The bank moves the money, and a delivery is only its webhook."""

    needs_idempotency_keys = True  # here the key stands for the bank's one dispute

    def build_message(self, order: Order) -> Any:
        if order.part == "dp_1":
            return self.orders.Dispute(order.payment, "cus_1", order.amount, order.part)
        return super().build_message(order)

    def deliver(self, order: Order) -> object:
        if order.part != "dp_1":
            outcome = super().deliver(order)
            if not self.handlers.ledger.payment(order.payment, REFUND, refund_id="dp_1"):
                self.bank.uncovered.clear()  # the shop has not heard of the dispute yet
            return outcome
        self.bank.transmit(order, f"{order.payment}/{order.part}")
        return self.settle(order)


class ProviderExample(Program):
    """A handler of examples/providers. tests/project/examples/test_providers.py runs it with the real SDK."""

    def load(self, stack: ExitStack, program: str, **names: Any) -> None:
        self.books: dict[str, int] = {}
        names |= {"hf": self.hf, "DATABASE": ":memory:", "RETURN_URL": "shop"}
        self.example = load_provider_example(program, **names)
        stack.enter_context(closing(self.example.db))

    def read_net(self, payment: str) -> int:
        return self.books.get(payment, 0)


class PayPal(ProviderExample):
    """PayPal's checkout, whose customer approves each order at once."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        self._values: dict[str, str] = {}
        orders = SimpleNamespace(
            create_order=self._create, get_order=self._get, capture_order=self._capture
        )
        self.load(
            stack, "paypal_capture.py", paypal=SimpleNamespace(orders=orders), book=self._book
        )

    def _book(self, payment: str, value: str, _currency: str, outcome: holdfast.Outcome) -> None:
        self.books[payment] = int(value) if isinstance(outcome, Paid) else 0

    def _create(self, request: dict[str, Any]) -> Any:
        (unit,) = request["body"]["purchase_units"]
        self._values[unit["custom_id"]] = unit["amount"]["value"]
        return self._get({"id": unit["custom_id"]})

    def _capture(self, request: dict[str, str]) -> Any:
        order = Order(request["id"], None, int(self._values[request["id"]]))
        self.bank.send(order, request["paypal_request_id"])
        return self._get(request)

    def _get(self, request: dict[str, str]) -> Any:
        statuses = {"succeeded": "COMPLETED", "failed": "DECLINED", "processing": "PENDING"}
        found = self.bank.list_transfers(request["id"], None)
        captures = [SimpleNamespace(id=it["id"], status=statuses[it["status"]]) for it in found]
        amount = SimpleNamespace(value=self._values[request["id"]], currency_code="EUR")
        unit = SimpleNamespace(amount=amount, payments=SimpleNamespace(captures=captures))
        status = "COMPLETED" if found else "APPROVED"
        return SimpleNamespace(
            body=SimpleNamespace(id=request["id"], status=status, purchase_units=[unit])
        )

    def deliver(self, order: Order) -> object:
        return self.example.pay(order.payment, str(order.amount), "EUR")

    def settle(self, order: Order) -> object:
        return self.hf.settle(self.example.capture, order.payment, str(order.amount), "EUR")


class Adyen(ProviderExample):
    """Adyen's payment, whose webhook first brings the event of the transfer's present status."""

    has_lookup = False

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        api = SimpleNamespace(payments_api=SimpleNamespace(payments=self._send))
        names = {"adyen": SimpleNamespace(checkout=api), "MERCHANT": "shop", "HMAC_KEY": "00"}
        self.load(stack, "adyen_webhook.py", book=self._book, **names)

    def _book(self, payment: str, amount: Any, _method: Any, outcome: holdfast.Outcome) -> None:
        self.books[payment] = amount["value"] if isinstance(outcome, Paid) else 0

    def _send(self, request: dict[str, Any], idempotency_key: str) -> Any:
        order = Order(request["reference"], None, request["amount"]["value"])
        it = self.bank.send(order, idempotency_key)
        code = {"succeeded": "Authorised", "failed": "Refused"}.get(it["status"], "Pending")
        return SimpleNamespace(message={"resultCode": code, "pspReference": it["id"]})

    def deliver(self, order: Order) -> object:
        return self.example.collect(order.payment, {"value": order.amount, "currency": "EUR"}, {})

    def settle(self, order: Order) -> object:
        it = self.bank.find(order.payment)
        if it is None or it["status"] == "processing":
            return holdfast.NOT_DONE
        event = {
            "pspReference": it["id"],
            "merchantAccountCode": "shop",
            "merchantReference": order.payment,
            "amount": {"value": it["amount"], "currency": "EUR"},
            "eventCode": "CAPTURE_FAILED" if it["status"] == "returned" else "AUTHORISATION",
            "success": "false" if it["status"] == "failed" else "true",
        }
        signature = self.example.generate_notification_sig(event, "00").decode()
        event["additionalData"] = {"hmacSignature": signature}
        return self.example.receive({"notificationItems": [{"NotificationRequestItem": event}]})
