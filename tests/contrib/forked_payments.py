"""A payment service whose client and ledger are created and used at import, before its server forks the workers.

`test_forking_servers.py` runs it under Celery and uWSGI, in a folder where the provider records its charges.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast_ledger import Ledger
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable

ledger = Ledger(os.environ["LEDGER_URL"])


def have_two_workers_charged() -> bool:
    return len(set(Path("charges").read_text().split()[1::2])) > 1


def charge_and_book(payment: str) -> str:
    grant = holdfast.current_grant()
    ledger.raise_floor(grant)
    with Path("charges").open("a") as charges:
        charges.write(f"{payment} {os.getpid()}\n")
    asyncio.run(until(have_two_workers_charged))
    ledger.capture(grant, payment=payment, customer="c", amount=100, currency="EUR")
    return payment


def use_in_master(client: holdfast.Client) -> None:
    assert client.acquire_lock("master")
    assert ledger.orders() == frozenset()


def create_celery_app() -> Any:
    from celery import Celery

    from holdfast.contrib.celery import OnceTask, client_of

    app = Celery("payments", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
    app.conf.update(holdfast_address=os.environ["LOCKS_URL"], worker_prefetch_multiplier=1)
    options = {"base": OnceTask, "once": "payments/{payment}", "lock_wait": 60.0}
    app.task(name="collect", **options)(charge_and_book)
    use_in_master(client_of(app))
    return app


def create_wsgi_app() -> Callable[..., list[bytes]]:
    client = holdfast.connect_sync(os.environ["LOCKS_URL"], ttl=300.0)
    collect = client.once("payments/{payment}")(charge_and_book)
    use_in_master(client)

    def respond(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        assert not client.acquire_lock("master")
        body = collect(environ["QUERY_STRING"]).encode()
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]

    return respond


application = create_celery_app() if "BROKER_URL" in os.environ else create_wsgi_app()
