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

from typing import Literal, TypeAlias

State: TypeAlias = Literal[
    "requested", "refused", "withdrawn", "granted", "given back", "delivered", "released", "lost"
]
"""The states of a hand-over. They are strings, because hashing and looking up an enum member costs more than a transition."""

RESPONSE, DELIVERY, END = 2, 3, 4
"""The slots in a hand-over's path for the successors of `requested`, `granted` and `delivered`."""


class Handover:
    """The ownership state machine of one acquire, from its request to the end of its hold. Every method is thread-safe."""

    __slots__ = ("_path",)

    def __init__(self) -> None:
        self._path: dict[int, State] = {1: "requested"}

    @property
    def state(self) -> State:
        """The current state."""
        path = self._path
        return path[len(path)]

    def refuse(self) -> bool:
        """Record that the request certainly had no effect. Return False if it was withdrawn first."""
        return self._path.setdefault(RESPONSE, "refused") == "refused"

    def accept(self) -> bool:
        """Record the cluster's grant. Return False if the request was withdrawn first."""
        return self._path.setdefault(RESPONSE, "granted") == "granted"

    def deliver(self) -> bool:
        """Transfer a grant from the session to the caller. Return False if there is no grant, or the hold has already ended."""
        path = self._path
        return (
            path.get(RESPONSE) == "granted"
            and path.setdefault(DELIVERY, "delivered") == "delivered"
            and END not in path
        )

    def release(self) -> bool:
        """End the caller's hold. Return False if it was lost first."""
        path = self._path
        return path.get(DELIVERY) == "delivered" and path.setdefault(END, "released") == "released"

    def abandon(self) -> None:
        """Give up the acquire on behalf of the caller: withdraw the request, give back the grant, or release the hold."""
        self._end("released")

    def revoke(self) -> bool:
        """End the acquire on behalf of the session, in any state. Return True if a caller owned the lock and has now lost it."""
        return self._end("lost")

    def _end(self, if_delivered: State) -> bool:
        # In the order of the path: wherever the other side has won, the next slot is tried.
        path = self._path
        return (
            path.setdefault(RESPONSE, "withdrawn") == "granted"
            and path.setdefault(DELIVERY, "given back") == "delivered"
            and path.setdefault(END, if_delivered) == if_delivered
        )
