"""The direct streams of a blocking client: which thread gets one, and how long it stays valid.

* A thread gets a stream only while it makes calls frequently, so an idle worker costs a node one connection.
* A stream is valid while the event loop keeps its own connection. It therefore follows each failover and change of leader.
* One thread at a time opens a stream, so a failover does not begin a handshake for each thread at once.
* A stream in use is out of its slot, so a signal handler that interrupts the call cannot use it too.
* Greenlets get none. There may be thousands of them, and a signal handler in gevent's hub cannot wait for a socket.
* Free-threaded Python gets none either (`HAS_ATOMIC_CALLS`).
"""

from __future__ import annotations

import math
import sysconfig
import threading
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.runtime.forks import count_forks
from holdfast.runtime.logs import log
from holdfast.runtime.signals import is_from_signal_handler
from holdfast.runtime.threads import is_patched_by_gevent
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS

if TYPE_CHECKING:
    from holdfast.api.blocking.direct_stream import DirectStream
    from holdfast.locks.settings import Settings
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.stream.stream_connection import StreamConnection


CALLS_BEFORE_OPENING: Final = 8
"""The number of calls, each within `IDLE_SECONDS_MAX` of the last, after which a thread opens a stream."""
IDLE_SECONDS_MAX: Final = 20.0
"""The idle time after which a stream is not used again. A node pings after 30 s, and no thread would be there to reply."""
STREAMS_MAX: Final = 32
"""The maximum number of streams of one client. Further threads share the event loop's connection."""
TURN_WAIT_FRACTION: Final = 0.1
"""The part of the hedge delay for which a thread waits for its turn to open a stream: several handshakes in one data centre."""
RETRY_SECONDS_MIN: Final = 0.25
"""The initial backoff after a failure to open a stream. The backoff doubles with each further failure."""
RETRY_SECONDS_MAX: Final = 30.0

HAS_ATOMIC_CALLS: Final = not sysconfig.get_config_var("Py_GIL_DISABLED")
"""Whether a call into C is atomic. The state that callers share with the event loop relies on that."""


def can_call_directly() -> bool:
    """Return whether application threads in this process may send a request directly, bypassing the event loop."""
    return HAS_ATOMIC_CALLS and not is_patched_by_gevent()


@dataclass(slots=True, weakref_slot=True, eq=False)
class StreamSlot:
    """Per-thread storage for an idle WebSocket connection, and for the number of calls that the thread made without one."""

    stream: DirectStream | None = None
    calls: int = 0
    last_call_at: float = -math.inf


class ThreadStreams:
    """Lends each calling thread its direct stream."""

    def __init__(self, requester: Requester, settings: Settings) -> None:
        self._requester = requester
        self._settings = settings
        self._forks = count_forks()
        self._parents: dict[str, StreamConnection] = {}
        if settings.store is None and can_call_directly():
            from holdfast.stores.connection.stream.stream_transport import StreamTransport

            if isinstance(requester.transport, StreamTransport):
                self._parents = requester.transport.connections
        self._local = threading.local()
        self._entitled: weakref.WeakSet[StreamSlot] = weakref.WeakSet()
        """The slots of the living threads that may have a stream."""
        self._opening = threading.RLock()
        """The mutex of the thread that opens a stream. It is re-entrant, because a signal handler may make a call."""
        self._retry_at = -math.inf
        self._retry_seconds = RETRY_SECONDS_MIN

    def borrow(self, now: float) -> tuple[StreamSlot, DirectStream] | None:
        """Take this thread's connection out of its slot and return both, or None. Put the connection back only after a response."""
        slot: StreamSlot | None = getattr(self._local, "slot", None)
        if slot is None:
            slot = self._local.slot = StreamSlot()
        stream, slot.stream = slot.stream, None
        parent = self._parents.get(self._requester.endpoints.current)
        if stream is not None:
            if stream.parent is parent and now < stream.sent_at + IDLE_SECONDS_MAX:
                return slot, stream
            stream.close()
        slot.calls = slot.calls + 1 if now < slot.last_call_at + IDLE_SECONDS_MAX else 1
        slot.last_call_at = now
        if parent is None or slot.calls <= CALLS_BEFORE_OPENING or not self._may_open(slot, now):
            return None
        slot.calls = 0
        if not self._opening.acquire(timeout=HEDGE_DELAY_SECONDS * TURN_WAIT_FRACTION):
            return None
        try:
            stream = self._open_stream(parent, now)
        finally:
            self._opening.release()
        return None if stream is None else (slot, stream)

    def close(self) -> None:
        """Drop every thread's connection, and open no new ones. A connection that is in use closes when its call ends."""
        self._retry_at = math.inf
        self._local = threading.local()

    def _may_open(self, slot: StreamSlot, now: float) -> bool:
        if now < self._retry_at or self._requester.hedger.policy.delay(now) > HEDGE_DELAY_SECONDS:
            return False  # on a slow cluster a stream would time out and duplicate the request
        if slot not in self._entitled:
            self._entitled.add(slot)
            if len(self._entitled) > STREAMS_MAX:
                self._entitled.discard(slot)
        return slot in self._entitled

    def _open_stream(self, parent: StreamConnection, now: float) -> DirectStream | None:
        from holdfast.api.blocking.direct_stream import STREAM_ERRORS, DirectStream

        seconds = min(HEDGE_DELAY_SECONDS, self._settings.timeout)
        try:
            stream = DirectStream(parent, self._settings, self._requester.clock, seconds)
        except STREAM_ERRORS as error:
            if is_from_signal_handler(error):
                raise
            log.info("cannot open a further stream to %s (%r); sharing one", parent.endpoint, error)
            self._retry_at = max(self._retry_at, now + self._retry_seconds)
            self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)
            return None
        if count_forks() != self._forks:  # a signal handler has forked during the parent's call
            stream.close()
            return None
        self._retry_seconds = RETRY_SECONDS_MIN
        return stream
