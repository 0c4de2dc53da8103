"""The table definitions and record types of the ledger.

The database itself enforces: one row per payment, action and refund id; amounts are positive integers of the minor unit (cents);
an entry belongs to a payment and to an account of its own currency.
`Ledger.check_balanced` verifies what a constraint cannot express.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    ForeignKeyConstraint,
    Integer,
    MetaData,
    String,
    Table,
)

from holdfast.fencing.sql import fences_table

AMOUNT_MINOR_MAX: Final = 10**12
"""Maximum amount in minor units; nine million such amounts still sum within 64 bits."""

NAME_BYTES_MAX: Final = 256
"""Maximum size of a payment, refund or customer id, short enough to index."""

CURRENCY_CHARACTERS: Final = 3
"""The length of an ISO 4217 currency code, such as EUR."""

CAPTURE: Final = "capture"
REFUND: Final = "refund"

NO_REFUND_ID: Final = ""
"""The stored `refund_id` of a capture, and of a refund without an id. A column of a primary key cannot be NULL."""

REVENUE: Final = "revenue"
CUSTOMERS: Final = "customers/"
"""The prefix of customer accounts; a capture moves money from `customers/<id>` to `revenue`, and a refund back."""

metadata: Final = MetaData()

fences: Final[Table] = fences_table(metadata)

payments: Final[Table] = Table(
    "payments",
    metadata,
    Column("payment", String(NAME_BYTES_MAX), primary_key=True),
    Column(
        "action", String(16), CheckConstraint("action IN ('capture', 'refund')"), primary_key=True
    ),
    Column("customer", String(NAME_BYTES_MAX), nullable=False),
    Column("amount", BigInteger, CheckConstraint("amount > 0"), nullable=False),
    Column("currency", String(CURRENCY_CHARACTERS), nullable=False),
    Column("fence", BigInteger, nullable=False),
    Column("refund_id", String(NAME_BYTES_MAX), primary_key=True, server_default=NO_REFUND_ID),
)

accounts: Final[Table] = Table(
    "accounts",
    metadata,
    Column("account", String(NAME_BYTES_MAX + len(CUSTOMERS)), primary_key=True),
    Column("currency", String(CURRENCY_CHARACTERS), primary_key=True),
)

entries: Final[Table] = Table(
    "entries",
    metadata,
    # SQLite auto-increments only a column declared exactly as INTEGER PRIMARY KEY.
    Column("entry", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
    Column("payment", String(NAME_BYTES_MAX), nullable=False),
    Column("action", String(16), nullable=False),
    Column("account", String(NAME_BYTES_MAX + len(CUSTOMERS)), nullable=False),
    Column("currency", String(CURRENCY_CHARACTERS), nullable=False),
    Column("amount", BigInteger, CheckConstraint("amount <> 0"), nullable=False),
    Column("refund_id", String(NAME_BYTES_MAX), nullable=False, server_default=NO_REFUND_ID),
    ForeignKeyConstraint(
        ["payment", "action", "refund_id"],
        ["payments.payment", "payments.action", "payments.refund_id"],
    ),
    ForeignKeyConstraint(["account", "currency"], ["accounts.account", "accounts.currency"]),
)


@dataclass(frozen=True)
class Payment:
    """One booked capture or refund.

    `amount` is in minor units, and `fence` is the fence of the writer. `refund_id` is None for a capture, and for a refund that
    was booked without an id.
    """

    payment: str
    action: str
    customer: str
    amount: int
    currency: str
    fence: int
    refund_id: str | None = None


@dataclass(frozen=True)
class Books:
    """The totals of a ledger: counts of captures, refunds and entries, and turnover per currency in minor units."""

    captures: int
    refunds: int
    entries: int
    turnover: dict[str, int]
