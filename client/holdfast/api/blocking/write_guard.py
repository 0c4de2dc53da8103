"""The hook with which an integration refuses the calls of a blocking client that would change the records of its store.

The client asks on the calling thread, before it sends anything. So a refused call opens no connection and has no effect. An attempt
is checked only when it begins, because a refusal of its result would leave the key in doubt.

Mistakes to avoid:
* Adding a call that changes records without an acquire, and does not call `check_write` first.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.locks.settings import Ports

if TYPE_CHECKING:
    from holdfast.locks.options import LockOptions


class WriteGuard:
    """A guard that allows every call. A subclass refuses a call by raising an exception."""

    def check_acquire(self, keys: tuple[str, ...], options: LockOptions) -> None:
        """Check the acquire of a lock, or of an attempt of `once`, `payment` or `settle`."""

    def check_write(self, call: str) -> None:
        """Check another call that changes records, such as `resolve` or `grant.complete`."""


@dataclass(frozen=True, slots=True)
class GuardedPorts(Ports):
    """The ports of a blocking client that has a guard. `Ports` is public, and this hook is not."""

    guard: WriteGuard = field(default_factory=WriteGuard)
