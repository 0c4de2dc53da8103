"""Fencing, the part of the resource: store the highest fence of every key, and refuse writes with a lower one.

The rule: a floor never goes down. A writer presents the fence of its grant; the guard raises the floor of the key to it, or
raises `Stale`. No lock can protect a resource alone:

    time 0  worker A is granted the key with fence 33, and stalls (a long pause, a frozen machine)
    time 1  A's lease ends; worker B is granted the key with fence 34, and writes
    time 2  A resumes in the middle of its write, without a chance to check a clock

Only the resource sees both writes. It must compare their fences, in the same transaction as the write.

This module has the rule and a guard in memory (for tests, and for a resource that lives in one process). Beside it:

    sql.py          the guard for SQLAlchemy
    dbapi.py        the guard for psycopg and sqlite3 without SQLAlchemy
    postgres.py     a trigger that refuses writes of code that did not use a guard
    idempotency.py  the idempotency key for a payment provider, which never checks a fence

None of them knows the cluster: a fence is a number from any source. docs/guide/fencing.md shows how to use them.
"""

from __future__ import annotations

import logging
import threading
import unicodedata
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import HoldfastError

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

log: Final = logging.getLogger("holdfast")

REFUSED_TOTAL: Final = "holdfast_fence_refused_total"
"""The name of the counter of refused writes. Every guard accepts `on_refused`, which can increase it. It has no label, because
keys must not be labels. With prometheus-client: `on_refused=lambda stale: counter.inc()`."""


class Stale(HoldfastError):
    """A later holder of the key has been here: the write was refused and changed nothing.

    What to do: stop working on this message, and do not repeat the write, under any fence. The later holder has done it, or will.
    If there can have been no later holder, the locks were moved to a new store: a note below the error says what to do.
    """

    def __init__(self, key: str, fence: int, highest: int) -> None:
        """`fence` is the one presented, `highest` the highest that the resource has seen for `key`."""
        super().__init__(
            f"stale: presented fence {fence}, but fence {highest} has already been seen"
        )
        self.key = key
        self.fence = fence
        self.highest = highest
        from holdfast.table.limits import INCARNATION_BITS  # the whole lock table comes with it

        self.add_note(
            "If no later holder can have been here, the locks have moved to another store, or their data was lost: "
            "docs/guide/fencing.md, 'Another store under the same resource'. A store on SQL, Redis or in memory goes on above it "
            f"with ?fence_floor={highest} behind its address, a cluster with `incarnation: {(highest >> INCARNATION_BITS) + 1}` "
            "in cluster.yml."
        )

    def __reduce__(self) -> tuple[type[Stale], tuple[str, int, int]]:
        """Errors cross process pools; the default would lose two of the three arguments."""
        return type(self), (self.key, self.fence, self.highest)


def checked_fence(fence: int) -> int:
    """Return `fence` if it is one.

    Raises `TypeError` for anything but an integer, `None` above all: a lock with several holders has no fence, because no
    remembered-highest check can tell its holders apart. Raises `ValueError` outside 1 to 2**53 - 1.
    """
    if isinstance(fence, bool) or not isinstance(fence, int):
        raise TypeError(
            f"a fence is an integer, not {fence!r}; a lock with several holders has none"
        )
    if not 1 <= fence <= wire.INTEGER_MAX:
        raise ValueError(f"a fence is between 1 and {wire.INTEGER_MAX}, not {fence}")
    return fence


def checked_keys(keys: str | Sequence[str]) -> tuple[str, ...]:
    """Return the distinct keys in the order of their bytes.

    The order is the same for everybody, so two writers with overlapping keys cannot wait for each other in a circle.
    Raises `TypeError` or `ValueError` for what is not a key (1 to 512 bytes of UTF-8 without control characters).
    """
    listed = [keys] if isinstance(keys, str) else list(keys)
    if not 1 <= len(listed) <= wire.KEYS_PER_ACQUIRE_MAX:
        raise ValueError(f"1 to {wire.KEYS_PER_ACQUIRE_MAX} keys are needed, not {len(listed)}")
    for key in listed:
        if not isinstance(key, str):
            raise TypeError(f"a key is a string, not {key!r}")
        try:
            length = len(key.encode())
        except UnicodeEncodeError:
            raise ValueError("a key is valid Unicode text") from None
        if not 1 <= length <= wire.KEY_BYTES_MAX:
            raise ValueError(f"a key has 1 to {wire.KEY_BYTES_MAX} bytes, not {length}")
        if any(unicodedata.category(character) == "Cc" for character in key):
            raise ValueError("a key contains no control characters")
    return tuple(sorted(set(listed), key=str.encode))


@contextmanager
def refusals_told(on_refused: Callable[[Stale], object] | None) -> Iterator[None]:
    """Call `on_refused` with a `Stale` that passes by. A callback that fails is logged: the refusal is what the caller must see."""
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
    """The guard without a database: correct between the threads of one process, and forgotten with it.

    For tests, and as the executable definition of what every other guard does. It keeps one number for each key that it has
    ever seen, so it is no home for a resource with endlessly many keys.
    """

    def __init__(self, *, on_refused: Callable[[Stale], object] | None = None) -> None:
        """`on_refused` is called with each refusal, in the thread that is refused."""
        self._on_refused = on_refused
        self._floors: dict[str, int] = {}
        self._mutex = threading.Lock()

    def raise_floor(self, keys: str | Sequence[str], fence: int) -> None:
        """Move the floor of every key up to `fence`, or raise `Stale` and move none."""
        fence = checked_fence(fence)
        wanted = checked_keys(keys)
        with refusals_told(self._on_refused), self._mutex:
            for key in wanted:
                highest = self._floors.get(key, 0)
                if highest > fence:
                    raise Stale(key, fence, highest)
            self._floors.update(dict.fromkeys(wanted, fence))

    def highest(self, key: str) -> int | None:
        """Return the highest fence seen for `key`; None if it was never presented."""
        with self._mutex:
            return self._floors.get(key)
