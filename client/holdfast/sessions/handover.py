"""The state machine that decides who owns a grant: the session or the caller.

    requested ----> granted ----> delivered ----> released
      |   |            |              |
      |   v            v              v
      | refused    given back        lost
      v
    withdrawn

The session owns a grant until it is delivered, and may give it back at any time. From then on the caller owns it, and the
session can only declare it lost, which frees nothing. So a key is never freed under a caller that works with it.

A calling thread, the event loop and a signal handler may all try a transition at once. They cannot share a mutex: a handler may
run while its thread holds it, and would stop the renewals. Instead each state has one slot for its successor, which
`dict.setdefault` fills in one atomic step. The first transition wins, and repeating it changes nothing.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

State: TypeAlias = Literal[
    "requested", "refused", "withdrawn", "granted", "given back", "delivered", "released", "lost"
]
"""Strings, because the hash and the lookup of an enum member would cost more than the transition."""

_POSITIONS: Final[dict[State, int]] = {"requested": 1, "granted": 2, "delivered": 3}
"""The position in a hand-over's path of each state that can be left."""


class Handover:
    """The way of one acquire from its request to its end. Every method is safe from any thread."""

    __slots__ = ("_path",)

    def __init__(self) -> None:
        self._path: dict[int, State] = {1: "requested"}

    @property
    def state(self) -> State:
        """The current state."""
        path = self._path
        return path[len(path)]

    def _move(self, source: State, target: State) -> bool:
        """Leave `source` for `target` unless it was left already; return whether the path leads from the one to the other."""
        path, position = self._path, _POSITIONS[source]
        return path.get(position) == source and path.setdefault(position + 1, target) == target

    def refuse(self) -> bool:
        """Record that the request certainly had no effect. Return False if it was withdrawn first."""
        return self._move("requested", "refused")

    def accept(self) -> bool:
        """Record the cluster's grant. Return False if the request was withdrawn first."""
        return self._move("requested", "granted")

    def deliver(self) -> bool:
        """Make the caller the owner, and return whether it still is."""
        return self._move("granted", "delivered") and 4 not in self._path

    def release(self) -> bool:
        """End the caller's hold. Return False if it was lost first."""
        return self._move("delivered", "released")

    def abandon(self) -> None:
        """End the hand-over for the caller, in whatever state it is."""
        if not self._take_back():
            self.release()

    def revoke(self) -> bool:
        """End the hand-over for the session, in whatever state it is; return whether a caller has lost its lock."""
        return not self._take_back() and self._move("delivered", "lost")

    def _take_back(self) -> bool:
        # In the order of the path: if the other side wins a transition, the next one is tried.
        return self._move("requested", "withdrawn") or self._move("granted", "given back")
