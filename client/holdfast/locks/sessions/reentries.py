"""The later uses of a hold that has been entered again: by a nested reader, with `reentrant=True`, or by a transaction's call.

Each use has a grant of its own, which ends only that use, and counts as released from then on.

A nested reader passes a waiting writer, so readers must not be able to hand a hold on for ever:

    time 0  a thread takes k as a reader for job 1, and a writer begins to wait
    time 1  the thread takes k for job 2, which enters the hold
    time 2  job 1 ends; if job 3 could enter under job 2, and job 4 under job 3, the writer would never get the key

So a hold admits readers only while its *first use* lasts, or a block runs that has entered during that use.

Like the hold, this state has no mutex. Every change can be repeated, and every loop runs over a copy.

An inner shared lock first asks the store without queueing, and if it is granted, it is a lock of its own. Each permit of a
semaphore is acquired anew. With the blocking client, a task gets `Deadlock` if the writer waits for another task of its event loop.
A released grant has no time `remaining()`, unless a transaction has kept or lent its keys.

Three kinds of overlapping readers can still keep a writer waiting until they pause:

* Readers with `reentrant=True` always enter.
* So do the readers of a key that the caller's transaction keeps.
* A caller that calls `acquire()` and `release()` of one lock object for each job ends its newest use, so the first one lasts.
  Release each job's grant instead. Once another task or thread has called that `release()`, the first use counts as ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence


def is_block(user: object) -> bool:
    """Return whether the use of `user` ends by itself, rather than by a call of `release` or `release_lock`."""
    return getattr(user, "is_block", True)


class Reentries:
    """The uses of one hold besides the first. It only compares grants, because `Grant` builds on the hold."""

    __slots__ = (
        "_admitting_blocks",
        "_first_grant",
        "_is_passed_on",
        "_users",
        "detach_grant",
        "grants",
    )

    def __init__(
        self, users: Collection[object], first_grant: object, detach_grant: Callable[[Any], None]
    ) -> None:
        """`users` are those of the hold, which goes on changing them. `detach_grant` makes a grant a released one."""
        self.grants: Final[dict[object, object]] = {}
        """The grant of each later user. Any other user has the first one."""
        self.detach_grant: Final = detach_grant
        self._users = users
        self._first_grant = first_grant
        self._admitting_blocks: set[object] = set()
        self._is_passed_on = False

    def add(self, user: object, grant: object) -> None:
        """Give `grant` to `user`, which is about to enter the hold."""
        if is_block(user) and self._is_first_use_open():
            self._admitting_blocks.add(user)
        self.grants[user] = grant

    def remove(self, user: object) -> object:
        """Forget a `user` that has left the hold. Return its grant, unless a transaction or the first user still has that one."""
        self._admitting_blocks.discard(user)
        if (grant := self.grants.pop(user, None)) is not None:
            return grant
        return None if self.list_users(self._first_grant) else self._first_grant

    def clear(self) -> None:
        """Let go of all later users and all grants, because the hold has ended."""
        self._first_grant = None
        self.grants.clear()
        self._admitting_blocks.clear()

    def find_grant(self, user: object) -> object:
        """Return the grant that `user` has been given."""
        return self.grants.get(user, self._first_grant)

    def list_users(self, grant: object) -> list[object]:
        """Return the users that have `grant`. A transaction that keeps the hold has the first one."""
        grants, users = self.grants.copy(), self._users
        first = set(users).difference(grants) if grant is self._first_grant else ()
        later = [user for user, given in grants.items() if given is grant and user in users]
        return [*first, *later]

    # -- nested readers

    @property
    def admits_readers(self) -> bool:
        """Whether a nested reader may enter the hold ahead of a waiting writer."""
        is_block_running = not self._admitting_blocks.isdisjoint(list(self._users))
        return is_block_running or self._is_first_use_open()

    def note_release_by_other(self, acquires: Sequence[object]) -> None:
        """Record that another task or thread calls `release()` of a lock object, whose other open `acquires` are given.

        That call names no use. If it may have meant the first one, as with a dispatcher's jobs, the first use counts as ended.
        """
        if any(each in self._users and each not in self.grants for each in acquires):
            self._is_passed_on = True

    def _is_first_use_open(self) -> bool:
        """Return whether the first user is still there, or a transaction keeps the hold."""
        return not self._is_passed_on and bool(set(self._users).difference(self.grants))
