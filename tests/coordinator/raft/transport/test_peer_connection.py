"""Tests of one peer connection, with in-memory transports and a virtual clock."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, cast

import pytest
from test_transport import Ears, network

from holdfast_coordinator.raft.core.messages import TermNotice
from holdfast_coordinator.raft.transport.frames import LENGTH_BYTES, MAC_BYTES
from holdfast_coordinator.raft.transport.peer_connection import (
    HANDSHAKE_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    PING_SECONDS,
    SEND_BUFFER_HIGH_BYTES,
    SEND_BUFFER_MAX_BYTES,
    PeerConnection,
)
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork

PORTS = (1, 2)
JUST = 2**-10


class Timer:
    def __init__(self, at: float, call: Callable[[], None]) -> None:
        self.at, self.call, self.is_cancelled = at, call, False

    def cancel(self) -> None:
        self.is_cancelled = True


class Time:
    """A virtual replacement for the clock and the timers of the running event loop."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.timers: list[Timer] = []

    def call_later(self, seconds: float, call: Callable[[], None]) -> Timer:
        self.timers.append(Timer(self.now + seconds, call))
        return self.timers[-1]

    def pass_by(self, seconds: float) -> None:
        """Advance the clock by `seconds`, running each due timer in order at its scheduled time."""
        end = self.now + seconds
        while True:
            self.timers = [each for each in self.timers if not each.is_cancelled]
            due = min(self.timers, key=lambda each: each.at, default=None)
            if due is None or due.at > end:
                break
            self.timers.remove(due)
            self.now = max(self.now, due.at)  # late, if the process stood still
            due.call()
        self.now = end


@pytest.fixture
async def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    time, loop = Time(), asyncio.get_running_loop()
    monkeypatch.setattr(loop, "call_later", time.call_later)
    monkeypatch.setattr(loop, "time", lambda: time.now)
    return time


class Wire:
    """A fake asyncio transport for one end of a connection."""

    def __init__(self) -> None:
        self.protocol: PeerConnection | None = None
        self.written: deque[bytes] = deque()
        self.unread = 0
        """Bytes in the send buffer."""
        self.limits: dict[str, int] = {}
        self.is_aborted = self.has_session_ended = False

    def write(self, data: bytes) -> None:
        assert not self.is_aborted
        self.written.append(bytes(data))

    def write_eof(self) -> None:
        self.has_session_ended = True

    def abort(self) -> None:
        self.is_aborted = True

    def is_closing(self) -> bool:
        return self.is_aborted

    def get_write_buffer_size(self) -> int:
        return self.unread

    def set_write_buffer_limits(self, **limits: int) -> None:
        self.limits = limits

    def get_extra_info(self, name: str) -> object:
        return ("10.0.0.9", 1) if name == "peername" else None


class End:
    """A node's `PeerNetwork` together with its end of the connection."""

    def __init__(self, name: str, dialed: str | None, **changes: Any) -> None:
        self.network: PeerNetwork
        self.ears: Ears
        self.network, self.ears = network(name, PORTS, **changes)
        self.connection = PeerConnection(self.network, dialed)
        self.wire = Wire()

    def open(self) -> None:
        self.connection.connection_made(cast("asyncio.BaseTransport", self.wire))

    @property
    def rejected(self) -> dict[str, int]:
        return dict(self.network.stats.rejected)

    @property
    def timed_out(self) -> dict[str, int]:
        return dict(self.network.stats.timed_out)


class Pair:
    """Both ends of a connection that n1 has dialed to n2."""

    def __init__(self, **changes: Any) -> None:
        self.one, self.two = End("n1", "n2"), End("n2", None, **changes)
        self.one.open()
        self.two.open()

    def carry(self, pieces: Callable[[bytes], list[bytes]] = lambda data: [data]) -> None:
        """Deliver all pending bytes in both directions, including the responses that they cause."""
        while self.one.wire.written or self.two.wire.written:
            for sender, receiver in ((self.one, self.two), (self.two, self.one)):
                while sender.wire.written:
                    for piece in pieces(sender.wire.written.popleft()):
                        receiver.connection.data_received(piece)


@pytest.fixture
async def pair(time: Time) -> Pair:
    """Return a connection between n1 and n2 that has completed its handshake."""
    del time
    pair = Pair()
    pair.carry()
    assert pair.one.ears.events == [("connected", "n2")]
    assert pair.two.ears.events == [("connected", "n1")]
    return pair


def bytewise(data: bytes) -> list[bytes]:
    return [data[place : place + 1] for place in range(len(data))]


async def test_frames_are_reassembled_from_arbitrary_fragments(time: Time) -> None:
    del time
    pair = Pair()
    pair.carry(bytewise)
    notices = [TermNotice(number) for number in range(5)]
    for notice in notices:
        pair.one.network.send_messages("n2", [notice])
    whole = b"".join(pair.one.wire.written)
    pair.one.wire.written.clear()
    cut = len(whole) // 2 + 3
    pair.two.connection.data_received(whole[:cut])
    assert 1 < len(pair.two.ears.events) < 5
    pair.two.connection.data_received(whole[cut:])
    assert pair.two.ears.events[1:] == [("message", ("n1", notice)) for notice in notices]


async def test_frames_and_bytes_are_counted(pair: Pair) -> None:
    pair.one.network.send_application_messages("n2", [b"x" * 100])
    (frame,) = pair.one.wire.written
    pair.carry()
    sent, received = pair.one.network.stats, pair.two.network.stats
    assert (sent.frames_out, sent.bytes_out, sent.frames_in) == (1, len(frame), 0)
    assert (received.frames_in, received.bytes_in) == (1, len(frame) - LENGTH_BYTES)
    assert (sent.connections, received.connections) == (1, 1)
    assert len(frame) > LENGTH_BYTES + MAC_BYTES + 100


class TestSilence:
    async def test_idle_connection_is_kept_alive_by_pings(self, pair: Pair, time: Time) -> None:
        for _ in range(20):
            time.pass_by(PING_SECONDS)
            assert len(pair.one.wire.written) == len(pair.two.wire.written) == 1
            pair.carry()
        assert len(pair.one.ears.events) == 1
        time.pass_by(PING_SECONDS / 2)
        pair.one.network.send_application_messages("n2", [b"x"])
        pair.carry()
        time.pass_by(PING_SECONDS / 2)
        assert (len(pair.one.wire.written), len(pair.two.wire.written)) == (0, 1)

    async def test_silent_peer_is_disconnected_after_idle_timeout(
        self, pair: Pair, time: Time
    ) -> None:
        time.pass_by(IDLE_TIMEOUT_SECONDS)
        assert not pair.one.wire.is_aborted
        time.pass_by(PING_SECONDS)
        assert pair.one.wire.is_aborted
        assert (pair.one.timed_out, pair.one.rejected) == ({"silent peer": 1}, {})
        assert pair.one.connection.close_reason == "silent peer"
        pair.one.connection.connection_lost(None)
        assert pair.one.ears.events == [("connected", "n2"), ("disconnected", "n2")]

    @pytest.mark.parametrize(("piece", "is_closed"), [(100, True), (20_000, False)])
    async def test_stalled_incomplete_frame_closes_connection(
        self, pair: Pair, time: Time, piece: int, is_closed: bool
    ) -> None:
        """A node must close a connection to another node if a message on it arrives too slowly to ever complete.

        This happens when a corrupt length prefix announces a huge message, and only small heartbeats follow it. A connection
        that is slow but delivers a large message at a steady rate must stay open.
        """
        pair.one.connection.data_received((1_000_000).to_bytes(4, "little"))
        for _ in range(20):
            pair.one.connection.data_received(bytes(piece))
            time.pass_by(PING_SECONDS)
        assert pair.one.timed_out == ({"incomplete frame": 1} if is_closed else {})

    async def test_slow_disks_lengthen_the_idle_timeout(self, pair: Pair, time: Time) -> None:
        pair.one.network.idle_allowance_seconds = 5.0
        time.pass_by(IDLE_TIMEOUT_SECONDS + 5.0)
        assert not pair.one.wire.is_aborted
        time.pass_by(PING_SECONDS)
        assert (pair.one.timed_out, pair.one.rejected) == ({"silent peer": 1}, {})

    async def test_local_process_stall_does_not_trigger_the_idle_timeout_at_once(
        self, pair: Pair, time: Time
    ) -> None:
        """A node whose own process was paused must not immediately close its connections to other nodes as idle.

        Messages that the other nodes sent during the pause may still be waiting unread in its sockets.
        """
        time.now += 10 * IDLE_TIMEOUT_SECONDS
        time.pass_by(0)
        assert not pair.one.wire.is_aborted
        time.pass_by(IDLE_TIMEOUT_SECONDS + PING_SECONDS)
        assert pair.one.wire.is_aborted


class TestTheHandshake:
    async def test_handshake_times_out_on_silent_client(self, time: Time) -> None:
        two = End("n2", None)
        two.open()
        time.pass_by(HANDSHAKE_SECONDS - JUST)
        assert not two.wire.is_aborted
        time.pass_by(JUST)
        assert two.wire.is_aborted
        assert (two.timed_out, two.rejected) == ({"handshake timeout": 1}, {})
        assert two.ears.events == []

    async def test_handshake_with_wrong_secret_is_aborted_by_dialer(self, time: Time) -> None:
        """When two nodes have different cluster secrets, the node that opened the connection must abort it.

        That node notices the mismatch first, because the accepting node is the first to send proof of its secret.
        """
        del time
        pair = Pair(secret=b"another")
        pair.carry()
        assert pair.one.rejected == {"wrong secret": 1}
        assert pair.one.wire.is_aborted
        assert (pair.one.ears.events, pair.two.ears.events) == ([], [])

    async def test_lost_connection_reports_why_it_was_closed(self, pair: Pair) -> None:
        pair.one.connection.connection_lost(ConnectionResetError("reset by peer"))
        assert pair.one.connection.close_reason == "reset by peer"
        assert pair.one.connection.closed.is_set()
        pair.two.connection.connection_lost(None)
        assert pair.two.connection.close_reason == "the peer closed the connection"


class TestAFullBuffer:
    async def test_connection_notifies_its_listener_when_the_send_buffer_fills_and_drains(
        self, pair: Pair
    ) -> None:
        assert pair.one.wire.limits == {"high": SEND_BUFFER_HIGH_BYTES}
        pair.one.connection.pause_writing()
        pair.one.connection.resume_writing()
        assert pair.one.ears.events[1:] == [("full", "n2"), ("room", "n2")]
        early = End("n2", None)
        early.open()
        early.connection.pause_writing()
        early.connection.resume_writing()
        assert early.ears.events == []

    async def test_peer_is_disconnected_only_above_send_buffer_limit(self, pair: Pair) -> None:
        one = pair.one
        one.connection.pause_writing()
        one.wire.unread = SEND_BUFFER_MAX_BYTES
        assert one.network.unsent_bytes("n2") == SEND_BUFFER_MAX_BYTES
        one.network.send_application_messages("n2", [b"x"])
        assert len(one.wire.written) == 1
        one.wire.unread += 1
        one.network.send_application_messages("n2", [b"x"])
        assert (one.timed_out, one.rejected) == ({"send buffer overflow": 1}, {})
        assert one.wire.is_aborted
        one.network.send_application_messages("n2", [b"x"])
        assert len(one.wire.written) == 1
        assert one.network.unsent_bytes("n2") == 0


async def test_a_closed_connection_delivers_nothing(pair: Pair, time: Time) -> None:
    pair.one.network.send_application_messages("n2", [b"late"])
    pair.two.network.disconnect("n1")
    assert pair.two.wire.is_aborted
    pair.carry()
    time.pass_by(10 * PING_SECONDS)
    assert pair.two.ears.events == [("connected", "n1")]
    assert pair.two.connection.close_reason == "this node closed the connection"


async def test_connection_closed_on_connect_leaves_no_ping_timer(
    time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair()
    network = pair.one.network
    monkeypatch.setattr(pair.one.ears, "on_connected", network.disconnect)
    pair.carry()
    assert pair.one.wire.is_aborted
    time.pass_by(10 * IDLE_TIMEOUT_SECONDS)
    assert pair.one.rejected == {}


async def test_empty_batches_and_messages_to_unconnected_peers_write_nothing(pair: Pair) -> None:
    pair.one.network.send_application_messages("n2", [])
    pair.one.network.send_application_messages("n3", [b"x"])
    pair.one.network.send_messages("n3", [TermNotice(1)])
    assert not pair.one.wire.written
    assert pair.one.network.unsent_bytes("n3") == 0
    pair.one.network.disconnect("n3")


async def test_connection_is_live_between_keepalives_and_not_after_a_missed_one(
    pair: Pair, time: Time
) -> None:
    time.pass_by(PING_SECONDS)
    time.pass_by(PING_SECONDS)
    assert pair.two.connection.is_live
    time.pass_by(PING_SECONDS)
    assert not pair.two.connection.is_live
    pair.carry()
    assert pair.two.connection.is_live
