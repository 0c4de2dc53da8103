"""What a caller has acquired by name, so that `release_lock(key)` releases the right hold from any thread or task.

Programs acquire a lock in one thread and release it in another: a web framework runs both halves of a dependency on a pool, and
each line of a prompt is a task of its own. So `release_lock(key)` releases the client's hold, whichever thread or task acquired
it. One exception keeps two workers apart:

    time 0  thread A acquires k
    time 1  thread B requests k and is refused, because A holds it
    time 2  B runs its `finally: release_lock(k)`; A must not lose its lock by that

Rule: a caller that has requested a key itself releases only the result of its own request. That is stored in the context of the
caller (`contextvars`) and not by thread, because the threads of a pool work for one caller after the other. Only the latest keys
are stored.
"""

from __future__ import annotations

import contextvars
from typing import Final

REMEMBERED_MAX: Final = 128
"""Keys that one context is remembered to have asked for; it is cut to half of that at once."""


class Asked:
    """One call of `acquire_lock`, and those before it. `client`: the number of the client that was asked; `token`: what came of it;
    None: nothing (yet)."""

    __slots__ = ("_before", "_count", "client", "key", "token")

    def __init__(self, client: int, key: str, before: Asked | None) -> None:
        self.client: int = client
        self.key: str = key
        self.token: int | None = None
        self._before = before
        self._count: int = 1 if before is None else before._count + 1
        if self._count > REMEMBERED_MAX:
            self._cut()

    def _cut(self) -> None:
        each: Asked = self
        self._count = REMEMBERED_MAX // 2
        for _ in range(self._count - 1):
            each = each._before or each
        each._before = None


_latest: Final[contextvars.ContextVar[Asked | None]] = contextvars.ContextVar(
    "holdfast asked", default=None
)


def ask(client: int, key: str) -> Asked:
    """Remember, in the present context, that it asks for `key`."""
    asked = Asked(client, key, _latest.get())
    _latest.set(asked)
    return asked


def asked_for(client: int, key: str) -> Asked | None:
    """The last time that the present context, or one that it comes from, asked for `key`; None: it did not."""
    each = _latest.get()
    while each is not None and not (each.key == key and each.client == client):
        each = each._before
    return each
