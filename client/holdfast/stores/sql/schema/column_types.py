"""Column types with which MySQL and MariaDB store text exactly. The lock store and the ledger use them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles

if TYPE_CHECKING:
    from sqlalchemy import Dialect


class ExactText(sa.TypeDecorator[str]):
    """Text that is stored as VARBINARY of the given length, so that it compares and sorts by its UTF-8 bytes.

    The two servers share no collation that respects both case and trailing spaces.
    """

    impl = sa.VARBINARY
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Dialect) -> bytes | None:
        """Encode a value for the database."""
        return None if value is None else value.encode()

    def process_result_value(self, value: bytes | None, dialect: Dialect) -> str | None:
        """Decode a value from the database."""
        return None if value is None else value.decode()


class MediumText(sa.Text):
    """MEDIUMTEXT, because TEXT ends at 64 KB. SQLAlchemy's own type would import its MySQL dialect for every database."""


class MediumBlob(sa.LargeBinary):
    """MEDIUMBLOB, for the same reasons."""


@compiles(MediumText)
@compiles(MediumBlob)
def _name_type(element: object, compiler: object, **options: Any) -> str:
    return type(element).__name__.upper()
