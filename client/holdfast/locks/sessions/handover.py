"""The state machine that decides who may release a granted lock: the client's session or the application code (the caller).

    requested ----> granted ----> delivered ----> released
      |   |            |              |               |
      |   v            v              v               |
      | refused    given back        lost <-----------+
      v
    withdrawn

The session owns a grant until it is delivered, and may give it back at any time. From then on the caller owns it, and the
session can only declare it lost, which frees nothing. So a key is never freed under a caller that works with it.
A released lock becomes lost if the store's response to the release shows that it had ended before.

A calling thread, the event loop and a signal handler may all try a transition at once. They cannot share a mutex: a handler may
run while its thread holds it, and would stop the renewals. Instead each state has one slot for its successor, which
`dict.setdefault` fills in one atomic step. The first transition wins, and repeating it changes nothing.
"""

from __future__ import annotations

from typing import Literal

type State = Literal[
    "requested", "refused", "withdrawn", "granted", "given back", "delivered", "released", "lost"
]
"""The states of a hand-over. They are strings, because hashing and looking up an enum member costs more than a transition."""

RESPONSE, DELIVERY, END, CORRECTION = 2, 3, 4, 5
"""The slots in a hand-over's path for the successors of `requested`, `granted`, `delivered` and `released`."""


class Handover:
    """A thread-safe state machine for one acquire. It tracks whether the client's session or the application owns the lock."""

    __slots__ = ("_path",)

    def __init__(self) -> None:
        self._path: dict[int, State] = {1: "requested"}

    @property
    def state(self) -> State:
        """The current state."""
        path = self._path
        return path[len(path)]

    @property
    def is_lost_at_release(self) -> bool:
        """Whether only the response to the release has shown that the lock was lost."""
        return CORRECTION in self._path

    def refuse(self) -> bool:
        """Record that the acquire was refused or certainly had no effect. Return False if the acquire was withdrawn first."""
        return self._path.setdefault(RESPONSE, "refused") == "refused"

    def accept(self) -> bool:
        """Record the cluster's grant. Return False if the request was withdrawn first."""
        return self._path.setdefault(RESPONSE, "granted") == "granted"

    def deliver(self) -> bool:
        """Hand a granted lock over to the application. Return False if the lock was never granted, or is no longer held."""
        path = self._path
        return (
            path.get(RESPONSE) == "granted"
            and path.setdefault(DELIVERY, "delivered") == "delivered"
            and END not in path
        )

    def release(self) -> bool:
        """Record that the application has released the lock. Return False if the application never got the lock, or lost it."""
        path = self._path
        return path.get(DELIVERY) == "delivered" and path.setdefault(END, "released") == "released"

    def abandon(self) -> None:
        """Record that the application no longer wants the lock, whether the lock is still requested, just granted or in use."""
        self._end("released")

    def revoke(self) -> bool:
        """Record that the session has ended this acquire. Return True if the application held the lock and has now lost it."""
        return self._end("lost")

    def correct_release(self) -> None:
        """Record that a released lock had been lost before its release. Do nothing in any other state."""
        if self._path.get(END) == "released":
            self._path.setdefault(CORRECTION, "lost")

    def _end(self, if_delivered: State) -> bool:
        # In the order of the path: wherever the other side has won, the next slot is tried.
        path = self._path
        return (
            path.setdefault(RESPONSE, "withdrawn") == "granted"
            and path.setdefault(DELIVERY, "given back") == "delivered"
            and path.setdefault(END, if_delivered) == if_delivered
        )
