"""Resource-side fencing: store the highest fence of every key, and refuse writes with a lower one.

The highest fence seen for a key is its floor, which never goes down. A writer presents the fence of its grant; the guard
raises the floor to it, or raises `Stale`. A lock alone cannot protect a resource:

    time 0  worker A is granted the key with fence 33, and stalls (a long pause, a frozen machine)
    time 1  A's lease ends; worker B is granted the key with fence 34, and writes
    time 2  A resumes in the middle of its write, without a chance to check a clock

Only the resource sees both writes. It must compare their fences, in the same transaction as the write.

A database's guard works at any isolation level, and sets no timeout on your connections. So a frozen transaction blocks its keys,
for the trigger too, until the server rolls it back and closes its connection. By default PostgreSQL never does, and MySQL and
MariaDB do after a `wait_timeout` of 8 hours. Set a limit for the workers' role or sessions: `SET transaction_timeout = '10s'` on
PostgreSQL 17 and later, or `SET SESSION wait_timeout = 10` on MySQL. While the server sends a large result, the limit is
PostgreSQL's `tcp_user_timeout`, over TCP on Linux, or MySQL's and MariaDB's `net_write_timeout`, by default 60 seconds.

This module has an in-memory guard, for tests and for a resource in one process. The submodules are:

    sql.py          the guard for SQLAlchemy
    dbapi.py        the guard for psycopg, PyMySQL, mysqlclient and sqlite3 without SQLAlchemy
    postgres.py     a PostgreSQL trigger that refuses writes of code that did not use a guard
    idempotency.py  the idempotency key for a payment provider, which never checks a fence

None of them contacts the cluster: a fence is a number from any source. docs/guide/fencing.md shows how to use them.
"""

from __future__ import annotations

import threading
import unicodedata
from collections.abc import Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.errors import HoldfastError
from holdfast.fencing.lookups import convert_to_lookup_text
from holdfast.runtime.forks import ProcessLocal
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

__all__ = [
    "REFUSED_TOTAL",
    "MemoryGuard",
    "Stale",
    "checked_fence",
    "checked_keys",
    "refusals_told",
]


REFUSED_TOTAL: Final = "holdfast_fence_refused_total"
"""The name of the metric that counts writes refused as stale; increment it from a guard's `on_refused`."""

# The note names no number: the error knows the floor of one key, and another key may have a higher one.
_STALE_NOTE: Final = (
    "Stop this attempt, and deliver the message again: a later holder of the lock may have had another message.\n"
    "Only if new grants are refused too, the locks have moved to another store, or their data was lost. Then find N, the "
    "highest floor of all keys, with `SELECT max(fence) FROM fences`. Add `fence_floor=N` to the address of a SQL, Redis or "
    'memory store; on a cluster, call `hf.import_records([], floor=N, operator="NAME")` once, which also starts a '
    "verification period. See docs/guide/fencing.md, "
    "'Another store under the same resource'."
)

_LOST_LOCK_ADVICE: Final = (
    "`grant_of` returns None if the lock was lost, or never acquired by this caller. Stop this attempt, release a lost lock, "
    "and deliver the message again. Call `grant_of` once, right after `acquire_lock`, and keep the grant"
)

_HTTP_GRANT_FIELDS: Final = frozenset({"token", "fence", "keys", "mode", "session"})
"""Fields that every grant of the HTTP API has. A collection with all of them comes from iterating over such a grant."""
_LOCK_FIELDS: Final = frozenset({"token", "fence", "key", "keys"})
"""A mapping with one of these fields is a grant, a holder, or a part of one. Another mapping counts as a collection of keys."""


class Stale(HoldfastError):
    """A write was refused, without effect, because the resource has seen a higher fence for its key.

    Stop this attempt, and deliver the message again. Do not acknowledge the message: the later holder may have had another
    one, such as another payment of the same customer. Do not repeat only the write with a newer fence either, because what
    this attempt has read may have changed. The next delivery takes the lock again, and starts from the beginning.

    If new grants are refused too, the locks have moved to another store; the note attached to the error has the remedy.

    Attributes:
        key: The lock key.
        fence: The fence that the writer presented.
        highest: The highest fence that the resource has seen for the key.
    """

    def __init__(self, key: str, fence: int, highest: int) -> None:
        super().__init__(
            f"stale: presented fence {fence}, but fence {highest} has already been seen"
        )
        self.key = key
        self.fence = fence
        self.highest = highest
        self.add_note(_STALE_NOTE)

    def __reduce__(self) -> tuple[type[Stale], tuple[str, int, int]]:
        """Pickle all three arguments, so that the error can cross a process pool."""
        return type(self), (self.key, self.fence, self.highest)


def checked_fence(fence: int) -> int:
    """Validate a fencing token.

    Args:
        fence: The fence of a grant.

    Returns:
        The fence as a plain `int`.

    Raises:
        TypeError: The fence is not an integer. None means that the lock was lost, so deliver the message again; or that the
            grant is of a semaphore, whose holders a comparison with the highest fence cannot tell apart.
        ValueError: The fence is outside 1 to 2**53 - 1.
    """
    given: object = fence
    if given is None:
        raise TypeError(
            f"a fence must be an integer, not None: {_LOST_LOCK_ADVICE}. (The fence of a semaphore is always None.)"
        )
    if isinstance(fence, bool) or not isinstance(fence, int):
        raise TypeError(f"a fence must be an integer, not {fence!r}; pass the `fence` of the grant")
    if not 1 <= fence <= wire.INTEGER_MAX:
        raise ValueError(f"a fence must be between 1 and {wire.INTEGER_MAX}, not {fence}")
    return int(fence)  # PyMySQL would send the name of an enum's member


def checked_keys(keys: str | Sequence[str]) -> tuple[str, ...]:
    """Validate, deduplicate and sort lock keys.

    Args:
        keys: One key, or several in a list, a set or another iterable.

    Returns:
        The distinct keys in byte order. All writers lock in this order, so overlapping keys cannot deadlock.

    Raises:
        TypeError: A key is not a string, or `keys` is None, the dict of an HTTP grant, or its field names.
        ValueError: There are no keys or too many, or a key is not 1 to 512 bytes of UTF-8 without control characters.
    """
    listed = [keys] if isinstance(keys, str) else _list_keys(keys)
    if not 1 <= len(listed) <= wire.KEYS_PER_ACQUIRE_MAX:
        raise ValueError(f"1 to {wire.KEYS_PER_ACQUIRE_MAX} keys are needed, not {len(listed)}")
    for key in listed:
        if not isinstance(key, str):
            raise TypeError(f"a key must be a string, not {key!r}")
        try:
            length = len(key.encode())
        except UnicodeEncodeError:
            raise ValueError("a key must be valid Unicode text") from None
        if not 1 <= length <= wire.KEY_BYTES_MAX:
            raise ValueError(f"a key must have 1 to {wire.KEY_BYTES_MAX} bytes, not {length}")
        if any(unicodedata.category(character) == "Cc" for character in key):
            raise ValueError("a key must not contain control characters")
    distinct = set(listed)
    if distinct >= _HTTP_GRANT_FIELDS:
        raise TypeError(
            'these are the field names of an HTTP grant, not lock keys; pass grant["keys"] with grant["fence"]'
        )
    return tuple(sorted(distinct, key=str.encode))


def _list_keys(keys: Any) -> list[Any]:
    """List the items of `keys`, or raise `TypeError` if iterating over it does not give lock keys.

    A guard accepts any fence for a key that it has never seen, so the wrong strings would let a stale write pass.
    """
    kind = type(keys).__name__
    if keys is None:
        raise TypeError(f"there is no lock to write under, only None: {_LOST_LOCK_ADVICE}")
    if isinstance(keys, Mapping) and not _LOCK_FIELDS.isdisjoint(keys):
        raise TypeError(
            f"lock keys are needed, not a {kind} that describes a lock, whose field names would be fenced. For an HTTP grant, "
            'pass grant["keys"] with grant["fence"]. If the keys of the mapping are the lock keys, pass list(mapping)'
        )
    if hasattr(keys, "encode"):  # such as Django's lazy text, which would give its characters
        raise TypeError(f"a key must be a string, not a {kind}; pass str(key)")
    try:
        items = iter(keys)
    except TypeError:
        raise TypeError(
            f"a lock key or a list of lock keys is needed, not a {kind}; pass the `keys` of the grant"
        ) from None
    return list(items)


@contextmanager
def refusals_told(on_refused: Callable[[Stale], object] | None) -> Iterator[None]:
    """Report a `Stale` raised in the block to a callback, then re-raise it.

    Args:
        on_refused: The callback, or None. Its own exceptions are logged, so that they do not hide the refusal.
    """
    try:
        yield
    except Stale as stale:
        if on_refused is not None:
            try:
                on_refused(stale)
            except Exception:
                log.exception("the callback for a refused fence failed")
        raise


class MemoryGuard:
    """A thread-safe guard that rejects stale fencing tokens. It keeps each key's highest token (its floor) in process memory.

    It serves for tests and as the reference for the other guards. It never forgets a key, so it does not suit an unbounded
    number of keys. A forked child continues with a copy of the floors.

    Args:
        on_refused: Called with each `Stale` error, on the thread whose write was rejected.
    """

    def __init__(self, *, on_refused: Callable[[Stale], object] | None = None) -> None:
        self._on_refused = on_refused
        self._floors: dict[str, int] = {}
        self._mutex = ProcessLocal(threading.Lock)

    def raise_floor(self, keys: str | Sequence[str], fence: int) -> None:
        """Record `fence` as the highest seen for all keys, unless it is stale.

        Args:
            keys: The locked key or keys.
            fence: The fence of the grant.

        Raises:
            Stale: A key has a higher floor. No floor was changed. Deliver the message again.
            TypeError: The keys or the fence are None, as after a lost lock; deliver the message again. Or `keys` is an HTTP grant.
        """
        fence = checked_fence(fence)
        wanted = checked_keys(keys)
        with refusals_told(self._on_refused), self._mutex.get():
            for key in wanted:
                highest = self._floors.get(key, 0)
                if highest > fence:
                    raise Stale(key, fence, highest)
            self._floors.update(dict.fromkeys(wanted, fence))

    def highest(self, key: str) -> int | None:
        """Look up the highest fence seen for a key.

        Args:
            key: The lock key.

        Returns:
            The fence, or None for an unknown key.
        """
        text = convert_to_lookup_text("key", key)
        with self._mutex.get():
            return self._floors.get(text)
