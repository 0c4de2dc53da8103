"""Tests that a frame with a corrupt length prefix does not stall its connection."""

from __future__ import annotations

from holdfast_coordinator.raft.transport.frames import LENGTH_BYTES, LENGTH_PREFIX
from holdfast_coordinator.raft.transport.peer_connection import (
    IDLE_TIMEOUT_SECONDS,
    PARTIAL_FRAME_BYTES_MIN,
    PING_SECONDS,
)

from .test_peer_connection import Pair, Time, pair, time

__all__ = ["pair", "time"]

PINGS_PER_TIMEOUT = round(IDLE_TIMEOUT_SECONDS / PING_SECONDS)


async def test_corrupt_oversized_length_prefix_closes_connection(pair: Pair, time: Time) -> None:
    """A node must close a peer connection on which a corrupt length prefix announces a message that never completes.

    Later messages keep arriving and are read as part of that message, so a timeout for idle connections would never fire.
    """
    pair.one.network.send_application_messages("n2", [b"x"])
    frame = pair.one.wire.written.pop()
    pair.one.wire.written.append(LENGTH_PREFIX.pack(2**20) + frame[LENGTH_BYTES:])
    for _ in range(PINGS_PER_TIMEOUT + 2):
        pair.carry()
        time.pass_by(PING_SECONDS)
    assert (pair.two.timed_out, pair.two.rejected) == ({"incomplete frame": 1}, {})


async def test_large_frame_arriving_steadily_is_delivered_even_after_the_idle_timeout(
    pair: Pair, time: Time
) -> None:
    pair.one.network.send_application_messages("n2", [bytes(4 * PARTIAL_FRAME_BYTES_MIN)])
    frame, events = pair.one.wire.written.pop(), len(pair.two.ears.events)
    piece = PARTIAL_FRAME_BYTES_MIN // 4
    for offset in range(0, len(frame), piece):
        pair.two.connection.data_received(frame[offset : offset + piece])
        time.pass_by(PING_SECONDS)
    assert (pair.two.timed_out, len(pair.two.ears.events)) == ({}, events + 1)
