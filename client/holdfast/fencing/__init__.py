"""Resource-side fencing: store the highest fence of every key, and refuse writes with a lower one.

The highest fence seen for a key is its floor, which never goes down. A writer presents the fence of its grant; the guard
raises the floor to it, or raises `Stale`. A lock alone cannot protect a resource:

    time 0  worker A is granted the key with fence 33, and stalls (a long pause, a frozen machine)
    time 1  A's lease ends; worker B is granted the key with fence 34, and writes
    time 2  A resumes in the middle of its write, without a chance to check a clock

Only the resource sees both writes. It must compare their fences, in the same transaction as the write.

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
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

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


class Stale(HoldfastError):
    """A write was refused, without effect, because the resource has seen a higher fence for its key.

    Stop working on this message and do not retry the write under any fence: the later holder does the work. If there cannot
    have been a later holder, the locks were moved to a new store; the note attached to the error explains the remedy.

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
        from holdfast.table.limits.definitions import (
            INCARNATION_BITS,  # lazy: imports the whole lock table
        )

        self.add_note(
            "If there was no later holder, the locks have moved to another store, or their data was lost: see "
            "docs/guide/fencing.md, 'Another store under the same resource'. To continue above this fence, append "
            f"?fence_floor={highest} to the address of a SQL, Redis or memory store, or set `incarnation: "
            f"{(highest >> INCARNATION_BITS) + 1}` in cluster.yml."
        )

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
        TypeError: The fence is not an integer. A lock with several holders has the fence None, because comparing with the
            highest fence cannot tell its holders apart.
        ValueError: The fence is outside 1 to 2**53 - 1.
    """
    if isinstance(fence, bool) or not isinstance(fence, int):
        raise TypeError(
            f"a fence must be an integer, not {fence!r}; a lock with several holders has none"
        )
    if not 1 <= fence <= wire.INTEGER_MAX:
        raise ValueError(f"a fence must be between 1 and {wire.INTEGER_MAX}, not {fence}")
    return int(fence)  # PyMySQL would send the name of an enum's member


def checked_keys(keys: str | Sequence[str]) -> tuple[str, ...]:
    """Validate, deduplicate and sort lock keys.

    Args:
        keys: One key or several.

    Returns:
        The distinct keys in byte order. All writers lock in this order, so overlapping keys cannot deadlock.

    Raises:
        TypeError: A key is not a string.
        ValueError: There are no keys or too many, or a key is not 1 to 512 bytes of UTF-8 without control characters.
    """
    listed = [keys] if isinstance(keys, str) else list(keys)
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
    return tuple(sorted(set(listed), key=str.encode))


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
            Stale: A key has a higher floor. No floor was changed.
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
