"""Creates the shop's tables, and serves each request with the `Variant` of rig.py that its header or query names.

A worker serves one request at a time, so a request may replace global names.
"""

import gc
import json
import os
from contextlib import ExitStack
from datetime import timedelta
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from unittest.mock import patch
from urllib.parse import parse_qsl

from shop.wsgi import application as shop

# isort: split
from billing import gateway, payments
from django.apps import apps
from django.core.management import call_command
from django.db import connection, connections
from django.test import Client, override_settings

from . import held_lock, sent_mark


def prepare():
    """Create the tables without Oscar's migrations, which take 20 s, and load what each new worker would load again."""
    with override_settings(MIGRATION_MODULES=dict.fromkeys(apps.app_configs)):
        call_command("migrate", run_syncdb=True, verbosity=0)
    with connections["second"].schema_editor() as editor:
        editor.create_model(sent_mark.Sent)
    call_command("stock_shop")
    assert "Add to cart" in Client(SERVER_NAME="127.0.0.1").get("/", follow=True).text
    _ = gateway.api.payment_intents, gateway.api.refunds
    for name in ("holdfast.stores.sql.store", "sqlalchemy.dialects.postgresql"):
        import_module(name)
    connections.close_all()
    gc.freeze()


@cache
def build_handler(has_keys, has_lookup, wait):
    """Return the example's handler with the options that the manual gives for such a provider."""
    return payments.hf.payment(
        "shop/transfers/{pk}",
        find=payments.find if has_lookup else None,
        book=payments.book,
        resend_for=timedelta(hours=23 if has_keys else 0),
        wait=wait,
    )(payments.pay.__wrapped__)


def list_changes(
    design, has_keys, has_lookup, has_second_database, wait, lease, store, database_port
):
    options = {"ttl": lease} | ({"timeout": 0.5} if store else {})
    yield override_settings(HOLDFAST_OPTIONS=options)
    yield patch.object(held_lock, "STALL_SECONDS_MAX", lease)
    if store:
        yield override_settings(HOLDFAST_ADDRESS=store)
    if has_second_database:
        yield override_settings(HOLDFAST_ADDRESS=f"sqlite:///{Path.cwd()}/records.db")
        yield patch.object(sent_mark, "DATABASE", "second")
    if database_port:
        yield patch.dict(connection.settings_dict, HOST="127.0.0.1", PORT=database_port)
    if not has_keys:
        yield patch.object(sent_mark, "RESEND_FOR", timedelta(0))
    if not has_lookup:
        yield patch.object(gateway, "look_up", return_value=None)
        # `settle` needs a lookup. Without one, the recheck gets the stored outcome from a call.
        yield patch.object(payments.hf, "settle", lambda handler, pk: handler(pk))
    if design == "Holdfast":
        # The store's clock cannot be advanced, so the next lookup is due at once instead of in an hour.
        yield patch.object(gateway, "Processing", partial(gateway.Processing, check_after=0))
        yield patch.object(payments, "pay", build_handler(has_keys, has_lookup, wait))
    elif design == "never pays":
        yield patch.object(payments, "pay")
    elif design is not None:
        module = {"held lock": held_lock, "sent mark": sent_mark}[design]
        yield patch.multiple(payments, pay=module.pay, settle=module.settle, recheck=module.settle)


def application(environ, start_response):
    if tag := environ.get("HTTP_X_TAG"):
        Path(f"{tag}.pid").write_text(str(os.getpid()))
    query = dict(parse_qsl(environ["QUERY_STRING"]))
    variant = environ.get("HTTP_X_VARIANT") or query.get("variant")
    with ExitStack() as stack:
        if variant:
            for change in list_changes(**json.loads(variant)):
                stack.enter_context(change)
        return shop(environ, start_response)


prepare()
