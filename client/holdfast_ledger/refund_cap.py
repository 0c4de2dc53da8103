"""The database's part in capping the refunds of a payment at its capture.

Fences do not order two refunds that hold different lock keys:

    time 0  refunds A and B of 60 each both read that 100 are left
    time 1  both insert their row and commit

SQLite has one writer at a time. On PostgreSQL a refund takes an advisory lock on its payment before it reads. A row lock would
need the UPDATE privilege, which the role of an append-only ledger may lack.

A worker of a release without refund ids compares only its own amount with the capture. A trigger applies the cap, under the same
lock, to the refunds that such a worker inserts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import func, select

if TYPE_CHECKING:
    from sqlalchemy import Connection

_LOCK_CLASS: Final = 0x72666E64
"""The first half of the advisory lock's key ("rfnd"). The second half is a hash of the payment id."""

_REFUND_WITHOUT_ID: Final = "NEW.action = 'refund' AND NEW.refund_id = ''"
# A duplicate, and a first refund, pass: the worker refuses them itself, with the errors that its callers expect.
_EXCEEDS_CAPTURE: Final = """
    NOT EXISTS (SELECT 1 FROM payments WHERE payment = NEW.payment AND action = 'refund' AND refund_id = '')
    AND NEW.amount + (SELECT sum(amount) FROM payments WHERE payment = NEW.payment AND action = 'refund')
        > (SELECT amount FROM payments WHERE payment = NEW.payment AND action = 'capture')
"""
_MESSAGE: Final = "'the refunds of this payment would exceed its capture'"
_TRIGGER: Final = f"CREATE TRIGGER holdfast_refund_cap BEFORE INSERT ON payments FOR EACH ROW WHEN ({_REFUND_WITHOUT_ID})"
_DDL: Final = {
    "sqlite": (f"{_TRIGGER} BEGIN SELECT RAISE(ABORT, {_MESSAGE}) WHERE {_EXCEEDS_CAPTURE}; END",),
    "postgresql": (
        f"""CREATE OR REPLACE FUNCTION holdfast_refund_cap() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            PERFORM pg_advisory_xact_lock({_LOCK_CLASS}, hashtext(NEW.payment));
            IF {_EXCEEDS_CAPTURE} THEN
                RAISE check_violation USING MESSAGE = {_MESSAGE};
            END IF;
            RETURN NEW;
        END $$""",
        f"{_TRIGGER} EXECUTE FUNCTION holdfast_refund_cap()",
    ),
}


def lock_refunds(connection: Connection, payment: str) -> None:
    """Block other refunds of `payment` until the transaction ends."""
    if connection.dialect.name == "postgresql":
        connection.execute(select(func.pg_advisory_xact_lock(_LOCK_CLASS, func.hashtext(payment))))


def create_refund_cap_trigger(connection: Connection) -> None:
    """Create the trigger that caps refunds without an id."""
    for statement in _DDL[connection.dialect.name]:
        connection.exec_driver_sql(statement)
