"""The blocking driver: acquires, releases and completes on the calling thread, and leaves everything else to the event loop.

The rules are those of the asynchronous client: this module calls the same steps of `Acquirer` and `Session`, which do no I/O.
It makes the first attempt on the thread's direct stream. A refusal, a slow response or a session that is not healthy goes to
the event loop, which continues under the same request id. Renewals and hedging happen only there.

No mutex guards the state that both threads use, because a signal handler may run while its thread holds one, and would stop
the renewals. Three rules take its place:

* Each step is atomic and can be repeated.
* Each side writes before it reads. The caller registers a grant and then checks that the session is open; the event loop
  closes the session and then reads its grants. So at least one of them sees the other.
* After any exception, including `KeyboardInterrupt` between two steps, the event loop finishes or undoes the call.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from holdfast import tracing
from holdfast.acquiring import BegunAcquire
from holdfast.async_grant import require_held_session, send_completion
from holdfast.blocking.thread_streams import ThreadStreams
from holdfast.connection.stream_frames import (
    complete_entry,
    decode_acquire_outcome,
    decode_outcome,
    is_acknowledgement,
    release_entry,
)
from holdfast.connection.transport import UnansweredAttempt
from holdfast.errors import NotAcquired
from holdfast.options import DEFAULTS
from holdfast.results.granted import GrantResponse
from holdfast.sessions.session import Session

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.client import AsyncClient
    from holdfast.connection.requester import FirstAttempt
    from holdfast.connection.stream_frames import Entry
    from holdfast.grant import Grant
    from holdfast.options import LockOptions


T = TypeVar("T")


class EventLoopThread(Protocol):
    """The part of `LoopThread` that the driver uses."""

    client: AsyncClient
    is_stopped: bool

    def run_coroutine(
        self,
        work: Coroutine[Any, Any, T],
        undo_result: Callable[[T], Coroutine[Any, Any, object] | None] = ...,
    ) -> T:
        """Run a coroutine on the event loop and block until it returns."""

    def call_soon(self, what: Callable[[T], object], value: T) -> None:
        """Schedule `what(value)` on the event loop without waiting."""


class BlockingDriver:
    """Makes the lock calls of one blocking client in one process."""

    def __init__(self, thread: EventLoopThread) -> None:
        client = thread.client
        self._thread = thread
        self._client = client
        self._acquirer = client._acquirer
        self._now = client._clock.now
        self._streams = ThreadStreams(client._requester, client._settings)

    def acquire(self, keys: tuple[str, ...], options: LockOptions, holder: object) -> Grant:
        """Acquire the keys for a thread, and return the grant. The caller must store it before calling any function."""
        now = self._now()
        session = self._client._sessions.shared_session_if_usable(now)
        if session is None or not (options is DEFAULTS or _is_direct(options)) or tracing.recorder:
            return self._acquire_on_loop(keys, options, holder)
        try:
            context = self._acquirer.check_request(keys, options, holder)
        except NotAcquired:
            context = ""
        if not context:  # the thread's own hold may be one that the event loop is about to undo
            return self._acquire_on_loop(keys, options, holder)
        request_ids: list[int] = []
        grant = None
        try:
            session.ids.allocate_into(request_ids)
            request_id = request_ids[0]
            if not session.is_open:
                session.ids.mark_settled(request_id)
                self._thread.call_soon(Session.end_if_retired_and_idle, session)
                return self._acquire_on_loop(keys, options, holder)
            wait = 0.0 if options is DEFAULTS else options.wait_seconds
            entry = session.build_acquire_entry(request_id, keys, wait, context, options)
            first: GrantResponse | FirstAttempt | None = None
            if entry is not None and (sent := self._exchange(entry, now)) is not None:
                first = _decode_acquire(sent, keys, session.id)
            if not isinstance(first, GrantResponse) or not session.is_healthy():
                begun = BegunAcquire(session, request_id, context, now, first)
                return self._acquire_on_loop(keys, options, holder, begun)
            grant = self._acquirer.create_grant(session, first, options, holder)
            session.register_hold(grant)
            session.ids.mark_settled(request_id)
            is_certain = not self._thread.is_stopped and session.is_healthy()
            if not (is_certain or self._thread.run_coroutine(session.confirm_grant(grant))):
                return self._acquire_on_loop(keys, options, holder)
        except BaseException:
            if request_ids and (grant is not None or request_ids[0] in session.ids.unsettled):
                self._thread.call_soon(partial(session.undo_acquire, request_ids[0]), grant)
            raise
        return grant

    def give_back(self, grant: Grant) -> None:
        """Release, in the background, a grant that was acquired but never reached its caller."""
        self._thread.call_soon(grant._session.release_unused, grant)

    def release(self, grant: Grant) -> bool:
        """Leave one level of a grant, and return the result of `Session.release`."""
        session: Session = grant._session
        level = grant._entries
        try:
            is_plain = level <= 1 and not (grant._outcome or grant._bound or grant._on_end)
            if not is_plain or not session.is_healthy():
                return self._thread.run_coroutine(session.release(grant))
            grant._entries = 0
            if not session.begin_release(grant):
                return False
            entry = release_entry(session.id, grant.token)
            sent = self._exchange(entry, self._now())
            if sent is None or not is_acknowledgement(sent[0], entry):
                return self._thread.run_coroutine(session.send_release(grant, _decode(sent)))
            if not session.is_open:
                self._thread.call_soon(Session.end_if_retired_and_idle, session)
        except BaseException:
            self.finish_release(grant, level)
            raise
        return True

    def finish_release(self, grant: Grant, level: int) -> None:
        """Finish, in the background, an interrupted release at reentrancy depth `level`. This is safe to repeat."""
        self._thread.call_soon(partial(grant._session.release_in_background, level=level), grant)

    def complete(self, grant: Grant, result: str, retain_ms: int, keys: list[str] | None) -> None:
        """Store a checked result and end the hold."""
        session = require_held_session(grant)
        entry, sent = complete_entry(session.id, grant.token, result, retain_ms), None
        if keys is None and grant._on_end is None:
            sent = self._exchange(entry, self._now())
        if sent is None or not is_acknowledgement(sent[0], entry):
            work = send_completion(grant, result, retain_ms, keys, _decode(sent))
            self._thread.run_coroutine(work)
            return
        try:
            session.begin_release(grant)
            if not session.is_open:
                self._thread.call_soon(Session.end_if_retired_and_idle, session)
        except BaseException:
            self._thread.call_soon(session.mark_completed, grant)
            raise

    def close(self) -> None:
        """Close the direct streams."""
        self._streams.close()

    def _acquire_on_loop(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        begun: BegunAcquire | None = None,
    ) -> Grant:
        return self._thread.run_coroutine(
            self._acquirer.acquire(keys, options, holder, begun=begun),
            undo_result=self._client._release_undelivered_grant,
        )

    def _exchange(self, entry: Entry, now: float) -> _Sent | None:
        """Send a request on the calling thread's stream; return None, and send nothing, if the thread has none."""
        if (borrowed := self._streams.borrow(now)) is None:
            return None
        slot, stream = borrowed
        response = None
        try:
            response = stream.exchange(entry)
        finally:
            if response is None:
                stream.close()
        sent = response, stream.sent_at, stream.parent.endpoint
        if response is not None:
            slot.stream = stream
        return sent


_Sent = tuple["Entry | None", float, str]
"""An attempt on a direct stream: its response if there was one, its send time, and its endpoint."""


def _is_direct(options: LockOptions) -> bool:
    """Return whether a lock uses the shared session and a new grant, so that the calling thread can acquire it."""
    return not options.reentrant and options.ttl is None and not options.is_bounded


def _decode(sent: _Sent | None) -> FirstAttempt | None:
    if sent is None:
        return None
    response, sent_at, endpoint = sent
    if response is None:
        return UnansweredAttempt(endpoint, sent_at)
    return decode_outcome(response, None, sent_at, endpoint)


def _decode_acquire(
    sent: _Sent, keys: tuple[str, ...], session: str
) -> GrantResponse | FirstAttempt:
    response, sent_at, endpoint = sent
    if response is None:
        return UnansweredAttempt(endpoint, sent_at)
    return decode_acquire_outcome(response, keys, session, sent_at, endpoint)
