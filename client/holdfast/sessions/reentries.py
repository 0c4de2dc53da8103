"""The later uses of a hold that has been entered again, and which of them each grant may end.

A grant ends only a use to which it was given:

    the later use                              its grant
    a nested reader                            its own, which counts as released as soon as that use has ended
    a call that borrows from a transaction     its own
    a lock with `reentrant=True`               that of the use around it

A nested reader passes a waiting writer, so readers must not be able to hand a hold on for ever:

    time 0  a thread takes k as a reader for job 1, and a writer begins to wait
    time 1  the thread takes k for job 2, which enters the hold
    time 2  job 1 ends; if job 3 could enter under job 2, and job 4 under job 3, the writer would never get the key

So a hold admits readers only while its *first use* lasts, or a block runs that has entered during that use.

Like the hold, this state has no mutex. Every change can be repeated, and every loop runs over a copy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from holdfast.grant import detach_from_hold
from holdfast.sessions.hold import is_block

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.grant import Grant
    from holdfast.sessions.hold import ClientHold

GUESSES_MAX: Final = 256
"""The number of guesses that can be taken back. A loop under one outer lock may release each inner use by the shared grant."""


class Reentries:
    """The uses of one hold besides the first. The hold passes itself to each method, so that the two form no cycle."""

    __slots__ = ("_admitting_blocks", "_guessed", "_is_passed_on", "grants")

    def __init__(self) -> None:
        self.grants: Final[dict[object, Grant]] = {}
        """The grant of each later user. Any other user has the hold's own."""
        self._admitting_blocks: set[object] = set()
        self._guessed: dict[object, Grant] = {}
        """The users that a shared grant has ended while it may have meant another one, oldest first."""
        self._is_passed_on = False

    def add(self, hold: ClientHold, user: object, grant: Grant) -> None:
        """Give `grant` to `user`, which is about to enter `hold`."""
        if is_block(user) and self._is_first_use_open(hold):
            self._admitting_blocks.add(user)
        self.grants[user] = grant

    def remove(self, hold: ClientHold, user: object, *, is_kept: bool) -> None:
        """Forget a `user` that has left `hold`. `is_kept` says that its transaction goes on using its grant."""
        self._admitting_blocks.discard(user)
        grant = self.grants.pop(user, cast("Grant | None", hold.grant))
        if grant is None or is_kept or grant.mode != "shared" or hold.remaining() <= 0.0:
            return
        others = list(hold.users)
        if others and not self.list_users(hold, grant):
            if hold.grant is grant:
                hold.pass_callbacks_to(hold.find_grant(others[0]))
            detach_from_hold(grant)

    def list_users(self, hold: ClientHold, grant: Grant) -> list[object]:
        """Return the users of `hold` that have `grant`, with the later ones last and in the order in which they have entered."""
        grants = self.grants.copy()
        first = set(hold.users).difference(grants) if grant is hold.grant else ()
        later = [user for user, given in grants.items() if given is grant and user in hold.users]
        return [*first, *later]

    def clear(self) -> None:
        """Let go of all users and grants, because the hold has ended."""
        self.grants.clear()
        self._admitting_blocks.clear()
        self._guessed.clear()

    # -- nested readers

    def admits_readers(self, hold: ClientHold) -> bool:
        """Return whether a nested reader may enter `hold` ahead of a waiting writer."""
        is_block_running = not self._admitting_blocks.isdisjoint(list(hold.users))
        return is_block_running or self._is_first_use_open(hold)

    def note_release_by_other(self, hold: ClientHold, acquires: Sequence[object]) -> None:
        """Record that another task or thread calls `release()` of a lock object, whose other open `acquires` are given.

        That call names no use. If it may have meant the first one, as with a dispatcher's jobs, the first use counts as ended.
        """
        if any(each in hold.users and each not in self.grants for each in acquires):
            self._is_passed_on = True

    def _is_first_use_open(self, hold: ClientHold) -> bool:
        """Return whether the first user is still there, or a transaction keeps the hold."""
        return not self._is_passed_on and bool(set(hold.users).difference(self.grants))

    # -- uses that share a grant

    def note_guess(self, hold: ClientHold, user: object) -> None:
        """Record that `release_lock(grant)` is about to end `user`, if other acquires have that grant too."""
        grant = hold.find_grant(user)
        others = [each for each in hold.list_acquires(grant) if each is not user]
        if others:
            self._guessed[user] = grant
            for oldest in list(self._guessed)[:-GUESSES_MAX]:
                self._guessed.pop(oldest, None)

    def is_guessed(self, user: object) -> bool:
        """Return whether `user` was ended by a guess that `correct_guess` could still take back."""
        return user in self._guessed

    def correct_guess(self, hold: ClientHold, user: object) -> None:
        """Reopen `user`, whose own release has now arrived, and end the acquire that an earlier release of its grant has meant.

        time 0  `outer.acquire()` and `inner.acquire()` return one grant
        time 1  `release_lock(grant)` means the outer acquire, but ends the inner one
        time 2  `inner.release()` finds its use ended; unless it ends the outer one, the key stays held
        """
        grant = self._guessed.pop(user, None)
        if grant is None or not (others := hold.list_acquires(grant)):
            return
        self.note_guess(hold, others[-1])
        self.grants[user] = grant
        hold.enter(user)
        hold.leave(others[-1])
