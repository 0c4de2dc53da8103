"""The inputs of the acquire loop: what a caller asks for, and how far a blocking caller has got on its own thread."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.connection.requester import FirstTry
    from holdfast.options import LockOptions
    from holdfast.results.granted import GrantResponse
    from holdfast.sessions.hold import ClientHold
    from holdfast.sessions.session import Session


class AcquireCall(msgspec.Struct, frozen=True, eq=False):
    """One call for a lock. It is a `Struct` because every lock cycle creates one."""

    keys: tuple[str, ...]
    options: LockOptions
    holder: object
    """The task or thread that cannot go on while the acquire waits."""
    user: object
    """What will use the lock: a `with` block, or `MANUAL` for `acquire_lock`. The lock is released when its last user leaves."""
    stop_body: Callable[[], object] | None = None
    """The function that stops the user's code if the lock is lost."""


class DirectTry(NamedTuple):
    """A try that a blocking caller has begun on its own thread. `hold` is registered with `session`, and has its request id."""

    session: Session
    hold: ClientHold
    outcome: GrantResponse | FirstTry | None
    """What became of the request, or None if the thread had no way to send it."""

    @property
    def is_sent(self) -> bool:
        """Whether the request may have reached the store."""
        return self.outcome is not None


class Takeover(NamedTuple):
    """A blocking caller's acquire, at the point where the event loop takes it over.

        the calling thread has                          the event loop
        begun no try (`direct_try` is None)             runs the whole acquire
        begun a try, but sent nothing                   sends it, or starts afresh if it would overtake a queued call by now
        sent it, and has a refusal or no response       continues it under the same request id, without queueing for a place
        a grant, on a session that is not healthy       checks the grant like one of its own

    The loop returns a hold that is granted but not delivered. The calling thread must then take delivery (`ClientHold.enter`) or
    give the hold back. After an exception, that thread also gives back the hold of its direct try, which is safe to repeat.
    """

    started_at: float
    """The time of the call, from which its wait counts."""
    caller_name: str | None = None
    """The result of `AcquireSteps.check_call`, if the thread has run that step."""
    direct_try: DirectTry | None = None
