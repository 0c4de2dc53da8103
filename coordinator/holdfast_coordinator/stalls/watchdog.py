"""The thread that watches a node's event loop, and turns clients away while the loop is blocked.

It cannot run while the whole process is paused, so clients then rely on their timeouts.
"""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.protocol.cluster.stalls import Stall, StallCause, format_stall
from holdfast_coordinator.stalls.calls import BlockingCall, find_blocking_call
from holdfast_coordinator.stalls.detector import SAMPLE_SECONDS, StallDetector
from holdfast_coordinator.stalls.responder import (
    StallResponder,
    answer_http_request,
    answer_redis_request,
)

if TYPE_CHECKING:
    from holdfast_coordinator.http.auth.hosts import HostRule
    from holdfast_coordinator.http.server.listener import ConnectionListener

log = structlog.get_logger("holdfast.stalls")

_REASONS: Final = {
    StallCause.DISK: "the disk of the data directory does not respond; check the volume and the kernel log",
    StallCause.OTHER: "the event loop is blocked; check the machine for swapping and a lack of CPU time",
}


class StallWatchdog:
    """The watchdog of the running event loop and its client ports. Stop it before the listeners close."""

    def __init__(
        self,
        node: str,
        http: ConnectionListener,
        hosts: HostRule,
        redis: ConnectionListener | None = None,
    ) -> None:
        self._node = node
        self._responders = [
            StallResponder(http, partial(answer_http_request, hosts), self._is_blocked)
        ]
        if redis is not None:
            self._responders.append(StallResponder(redis, answer_redis_request, self._is_blocked))
        self._watched_loop = asyncio.get_running_loop()
        self._watched_thread = threading.get_ident()
        self._detector = StallDetector()
        self._is_ping_pending = False
        self._loop = asyncio.SelectorEventLoop()
        self._stopped = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="stall watchdog", daemon=True)

    def start(self) -> None:
        """Start the watchdog's thread."""
        self._thread.start()

    def stop(self) -> None:
        """End the watchdog's thread, and wait for it."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._stopped.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().call_soon(self._take_sample)
            runner.run(self._stopped.wait())

    def _take_sample(self) -> None:
        if self._stopped.is_set():
            self._stop_accepting()
            return
        self._loop.call_later(SAMPLE_SECONDS, self._take_sample)
        detector = self._detector
        was_stalled, was_hung = detector.is_stalled, detector.is_hung
        seconds = detector.blocked_seconds
        call = self._ping_watched_loop()
        detector.record_sample(self._loop.time(), call)
        if call is not None and detector.is_stalled:
            message = format_stall(Stall(self._node, call.cause, detector.blocked_seconds))
            for responder in self._responders:
                responder.refuse_connections(message)
                if detector.is_hung and not was_hung:
                    responder.listener.disconnect_clients()
            if not was_stalled:
                _log_stall(call)
        elif was_stalled:
            self._stop_accepting()
            log.warning("node_resumed", stalled_seconds=round(seconds, 1))

    def _ping_watched_loop(self) -> BlockingCall | None:
        """Return the call that keeps the loop from answering the last ping, or else send the next ping."""
        if self._is_ping_pending:
            return find_blocking_call(self._watched_thread)
        self._is_ping_pending = True
        self._watched_loop.call_soon_threadsafe(self._answer_ping)
        return None

    def _is_blocked(self) -> bool:
        return self._is_ping_pending

    def _answer_ping(self) -> None:
        self._is_ping_pending = False

    def _stop_accepting(self) -> None:
        for responder in self._responders:
            responder.stop_accepting()


def _log_stall(call: BlockingCall) -> None:
    log.error(
        "node_stalled", cause=call.cause.value, call=call.function, reason=_REASONS[call.cause]
    )
