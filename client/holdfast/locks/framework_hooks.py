"""The client's calls to `transactions/` for a plain lock. That package is loaded only if the program has imported a framework."""

from __future__ import annotations

from sys import modules
from typing import TYPE_CHECKING

from holdfast.locks.options import DEFAULTS, AttemptOptions

if TYPE_CHECKING:
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.holds import UseWatch


def start_watching() -> None:
    """Listen to the imported frameworks, because a transaction may begin before the client's first lock."""
    if "sqlalchemy" in modules:
        from holdfast.locks.transactions.watched_locks import load_sqlalchemy

        load_sqlalchemy()
    if "django.db" in modules:
        from holdfast.locks.transactions.django_uses import watch_connections

        watch_connections()


def prepare_use(keys: tuple[str, ...], options: LockOptions) -> UseWatch | None:
    """Return the watch for a lock that is about to be acquired, or None if no transaction can keep it."""
    if "sqlalchemy" not in modules and "django.db" not in modules:
        return None
    if options is not DEFAULTS and _ends_with_its_block(options):
        return None
    from holdfast.locks.transactions.watched_locks import WatchedLock

    return WatchedLock(keys, options)


def _ends_with_its_block(options: LockOptions) -> bool:
    """Return whether a lock is a permit, has `transaction=False`, or is that of `once`, which has steps of its own."""
    is_permit = options.limit is not None and not options.has_transaction
    return is_permit or options.transaction is False or type(options) is AttemptOptions
