"""The triggers that enforce the booking rules on workers of earlier releases, on SQLite and PostgreSQL.

Fences do not order two writers that hold different lock keys:

    time 0  refunds A and B of 60 each both read that 100 are left
    time 1  both insert their row and commit

A writer therefore locks its payment before it reads (`Backend.lock_payment`).

A worker of an earlier release sees neither reversals nor capture ids, and its rows have no `lock_keys`. Under the same lock, the
triggers refuse such a worker's refund if it exceeds the captures. They also refuse the worker's capture if the payment already has
captures with ids, because the new capture may be a duplicate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

LOCK_CLASS: Final = 0x72666E64
"""The first half of the advisory lock's key ("rfnd"), the same in every release. The second half is a hash of the payment id."""

_IS_NEW: Final = """NOT EXISTS (
    SELECT 1 FROM payments WHERE payment = NEW.payment AND action = NEW.action AND refund_id = NEW.refund_id)"""
# A duplicate, and a first refund, pass: the worker refuses them itself, with the errors that its callers expect.
_EXCEEDS_CAPTURES: Final = """
    (EXISTS (SELECT 1 FROM payments WHERE payment = NEW.payment AND action = 'refund')
        OR EXISTS (SELECT 1 FROM payment_reversals WHERE payment = NEW.payment))
    AND NEW.amount > (
        SELECT coalesce(sum(CASE action WHEN 'capture' THEN amount ELSE -amount END), 0)
        FROM payments LEFT JOIN payment_reversals USING (payment, action, refund_id)
        WHERE payment = NEW.payment AND payment_reversals.fence IS NULL)
"""
_IS_CAPTURED: Final = (
    "EXISTS (SELECT 1 FROM payments WHERE payment = NEW.payment AND action = 'capture')"
)
_RULES: Final = (
    (
        "holdfast_refund_cap",
        "refund",
        _EXCEEDS_CAPTURES,
        "the refunds of this payment would exceed its capture",
    ),
    (
        "holdfast_capture_ids",
        "capture",
        _IS_CAPTURED,
        "the captures of this payment have ids, which this worker cannot see; upgrade it",
    ),
)
"""For each trigger: its name, the action that it checks, the condition that it refuses, and its message."""


def create_triggers(connection: Connection) -> None:
    """Create the triggers that check inserts into `payments`, replacing any triggers from an earlier release."""
    for statement in build_trigger_ddl(connection.dialect.name):
        connection.exec_driver_sql(statement)


def build_trigger_ddl(dialect: str) -> Iterator[str]:
    """Yield the SQL that creates or replaces the triggers on `payments`. The table name is not schema-qualified."""
    for name, action, condition, message in _RULES:
        trigger = (
            f"CREATE TRIGGER {name} BEFORE INSERT ON payments FOR EACH ROW "
            f"WHEN (NEW.lock_keys IS NULL AND NEW.action = '{action}')"
        )
        refused = f"{_IS_NEW} AND {condition}"
        if dialect == "sqlite":
            yield f"DROP TRIGGER IF EXISTS {name}"
            yield f"{trigger} BEGIN SELECT RAISE(ABORT, '{message}') WHERE {refused}; END"
            continue
        yield f"DROP TRIGGER IF EXISTS {name} ON payments"
        yield f"""CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN
                PERFORM pg_advisory_xact_lock({LOCK_CLASS}, hashtext(NEW.payment));
                IF {refused} THEN
                    RAISE check_violation USING MESSAGE = '{message}';
                END IF;
                RETURN NEW;
            END $$"""
        yield f"{trigger} EXECUTE FUNCTION {name}()"
