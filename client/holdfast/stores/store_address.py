"""Value types for a parsed store address, which every store may import."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

if TYPE_CHECKING:
    from holdfast.runtime.process_claims import ProcessClaim
    from holdfast.stores.capabilities import Capabilities

PREPARE_OPTION: Final = "prepare"
"""The option that turns prepared statements off on PostgreSQL. `StoreAddress.url` has it only if it is false."""
ASSUME_SAFE_OPTION: Final = "assume_safe"
"""The option that vouches for a Redis that hides its eviction policy, or a MySQL that does not report that it flushes commits."""
ASSUME_SAFE_ENGINE_OPTION: Final = "holdfast_assume_safe"
"""The execution option that stands for `?assume_safe=` on an engine, whose driver would refuse it in the URL."""


@runtime_checkable
class SqlUrl(Protocol):
    """A SQLAlchemy `URL`, described without importing SQLAlchemy."""

    def render_as_string(self, hide_password: bool = True) -> str:
        """Return the URL as text."""


@runtime_checkable
class SqlEngine(Protocol):
    """A SQLAlchemy `Engine` or `AsyncEngine`, described without importing SQLAlchemy."""

    @property
    def url(self) -> SqlUrl:
        """The URL with which the engine was created."""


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
    if `url` leads to a pooler. `schema` is the PostgreSQL schema, if one was named. `engine` is the application's SQLAlchemy
    engine, if it gave one. `requires_disk` says that the application has required `durability=disk`. `max_connections` limits
    the client's connections to PostgreSQL or MySQL. `is_assumed_safe` is the value of `?assume_safe=`.
    `creation_refusal` says why a missing SQLite file must not be created. `claim` lets only one process lock through a
    client of a memory store.
    """

    url: str = field(repr=False)
    shown: str
    capabilities: Capabilities
    fence_floor: int = 0
    direct: UnpooledPostgresAddress | None = None
    schema: str | None = None
    engine: Any = field(default=None, repr=False)
    requires_disk: bool = False
    max_connections: int | None = None
    is_assumed_safe: bool = False
    creation_refusal: str | None = None
    claim: ProcessClaim | None = field(default=None, compare=False, repr=False)


def parse_memory_store_path(url: str) -> Path | None:
    """Return the path in `memory:///path/to/file`, or None if the address has no file."""
    rest = url.partition("://")[2]
    return Path(rest) if rest.startswith("/") and rest != "/" else None
