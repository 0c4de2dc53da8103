"""Tracking of a blocking client's holds by `contextvars` context, so that only the code that acquired a lock can re-enter it.

Being on the holder's thread is not enough. An event loop runs all its tasks on one thread, and a thread of a pool serves one
request after the other:

    time 0  task A acquires k, and awaits the provider
    time 1  task B, on the same thread, asks for k with `reentrant=True`; it must be refused
    time 2  a task that A has started asks the same; it works under A's lock, and may enter

So a hold is listed in the context (`contextvars`) that acquired it, which later child tasks inherit.
"""

from __future__ import annotations

import contextvars
import weakref
from typing import TYPE_CHECKING, Final, TypeAlias

if TYPE_CHECKING:
    from holdfast.sessions.hold import ClientHold

ACQUIRES_BETWEEN_SWEEPS_MIN: Final = 64
"""The minimum number of acquires between two sweeps of a context's ended holds. Each active hold adds one, to keep sweeps cheap."""

_HoldList: TypeAlias = "tuple[weakref.ref[ClientHold], _HoldList, int] | None"
"""A linked list of holds: the newest hold, the rest of the list, and the number of additions left until the next sweep."""

_holds: Final[contextvars.ContextVar[_HoldList]] = contextvars.ContextVar(
    "holdfast holds", default=None
)


def add_to_context(hold: ClientHold) -> None:
    """Record a held lock in the current `contextvars` context, so that only this context and its child tasks can re-enter it."""
    earlier = _holds.get()
    room = ACQUIRES_BETWEEN_SWEEPS_MIN if earlier is None else earlier[2] - 1
    if not room:
        active = [each for each in _list_context_holds() if each.is_active]
        earlier, room = None, ACQUIRES_BETWEEN_SWEEPS_MIN + len(active)
        for each in active:
            earlier = weakref.ref(each), earlier, room
    _holds.set((weakref.ref(hold), earlier, room))
    hold.is_tied_to_context = True


def is_in_context(hold: ClientHold) -> bool:
    """Return whether `hold` was acquired in this `contextvars` context or an ancestor. True also if its context is not tracked."""
    return not hold.is_tied_to_context or hold in _list_context_holds()


def _list_context_holds() -> list[ClientHold]:
    found, rest = [], _holds.get()
    while rest is not None:
        reference, rest, _ = rest
        if (hold := reference()) is not None:
            found.append(hold)
    return found
