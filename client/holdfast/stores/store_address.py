"""Value types for a parsed store address, which every store may import."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.stores.capabilities import Capabilities


@dataclass(frozen=True, slots=True)
class UnpooledPostgresAddress:
    """The address of the PostgreSQL server behind a pooler. Fields that are None default to those of the main address."""

    host: str
    port: int | None = None
    database: str | None = None


@dataclass(frozen=True, slots=True)
class StoreAddress:
    """The parsed address and options of a store.

    `shown` is the address with passwords masked. All new fencing tokens exceed `fence_floor`. `direct` is where waiters listen
    if `url` leads to a pooler.
    """

    url: str = field(repr=False)
    shown: str
    capabilities: Capabilities
    fence_floor: int = 0
    direct: UnpooledPostgresAddress | None = None


def parse_memory_store_path(url: str) -> Path | None:
    """Return the path in `memory:///path/to/file`, or None if the address has no file."""
    rest = url.partition("://")[2]
    return Path(rest) if rest.startswith("/") and rest != "/" else None
