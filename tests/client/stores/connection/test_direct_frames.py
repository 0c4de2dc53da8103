"""Tests that the direct stream's fast frame parser agrees with the `websockets` library, however the bytes are split."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side
from websockets.server import ServerProtocol

from holdfast.api.blocking import direct_stream
from holdfast.locks.settings import Settings
from holdfast.protocol import stream_wire
from holdfast.protocol.stream_entries import SessionEndedEntry
from holdfast.stores.connection.stream.stream_frames import release_entry

PUSH = Frame(Opcode.BINARY, msgspec.msgpack.encode([[stream_wire.LEADER, 0, "n1", "x"]]))
PING = Frame(Opcode.PING, b"\x01")


class ScriptedSocket:
    """A fake socket that accepts the WebSocket handshake and then returns the items of `reads` one by one."""

    def __init__(self):
        self.server = ServerProtocol()
        self.reads = []
        self.received = []

    def sendall(self, data):
        self.server.receive_data(data)
        for event in self.server.events_received():
            self.received.append(event)
            if not isinstance(event, Frame):
                self.server.send_response(self.server.accept(event))
                self.reads += self.server.data_to_send()

    def recv(self, _):
        return self.reads.pop(0) if self.reads else b""

    def close(self):
        self.reads = None


def open_stream():
    socket = ScriptedSocket()
    parent = SimpleNamespace(endpoint="http://node:1/prefix", peer_address=None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(direct_stream, "_connect", lambda *_: socket)
        patch.setattr(direct_stream, "HAS_POSIX", False)  # the fake has no descriptor
        settings, clock = Settings((), token="t" * 32), SimpleNamespace(now=lambda: 0.0)
        return direct_stream.DirectStream(parent, settings, clock, 1.0), socket


def response(number, size=0):
    """Return a WebSocket frame with a response to call `number`, padded with `size` characters."""
    return Frame(Opcode.BINARY, msgspec.msgpack.encode([SessionEndedEntry(number, "x" * size)]))


def test_handshake_sends_path_and_bearer_token_and_client_does_not_log_it(caplog):
    caplog.set_level("DEBUG")
    (request,) = open_stream()[1].received
    assert (request.path, request.headers["Host"]) == ("/prefix/v1/stream", "node:1")
    assert request.headers["Authorization"] == "Bearer " + "t" * 32
    assert {each.name for each in caplog.records} == {"websockets.server"}


@pytest.mark.parametrize("size", [1, 124, 125, 126, 127, 255, 256, 65_535, 65_536])
def test_websockets_library_decodes_fast_path_frames(size):
    payload, server = bytes(range(256)) * 256, Protocol(Side.SERVER)
    server.receive_data(direct_stream.encode_frame(payload[:size]))
    assert server.events_received() == [Frame(Opcode.BINARY, payload[:size])]


@given(
    st.lists(
        st.tuples(
            st.lists(st.sampled_from([PUSH, PING]), max_size=2),
            st.sampled_from([0, 119, 120, 121, 300]),
            st.integers(0, 12),
            st.lists(st.integers(1, 20), max_size=3),
        ),
        max_size=6,
    )
)
def test_each_call_gets_its_response_however_the_bytes_are_split_across_reads(calls):
    stream, socket = open_stream()
    push, rest = PUSH.serialize(mask=False), b""
    for number, (before, size, following, cuts) in enumerate(calls, 1):
        frames = [*before, response(number, size)]
        data = rest + b"".join(each.serialize(mask=False) for each in frames)
        edges = [0, *(each for each in itertools.accumulate(cuts) if each < len(data)), len(data)]
        socket.reads = [data[start:end] for start, end in itertools.pairwise(edges)]
        socket.reads[-1] += push[:following]
        rest = push[following:] if following else b""
        assert stream.exchange(release_entry("s", 1)) == SessionEndedEntry(number, "x" * size)
    pongs = [each for each in socket.received[1:] if each.opcode is Opcode.PONG]
    assert len(pongs) == sum(call[0].count(PING) for call in calls)


def test_single_frame_response_bypasses_the_general_frame_parser(monkeypatch):
    stream, socket = open_stream()
    socket.reads = [response(number).serialize(mask=False) for number in (1, 2)]
    assert stream.exchange(release_entry("s", 1))
    monkeypatch.delattr(direct_stream.DirectStream, "_parse_frames")
    assert stream.exchange(release_entry("s", 1))


@pytest.mark.parametrize(
    "data", [b"", b"\x88\x00", b"\x82\x01\xc1", b"\x82\x01\x07", b"\x82\x02\x91\x90", b"\xff\xff"]
)
def test_exchange_returns_none_when_stream_is_closed_or_malformed(data):
    stream, socket = open_stream()
    socket.reads = [response(1).serialize(mask=False), data]
    assert stream.exchange(release_entry("s", 1))
    assert stream.exchange(release_entry("s", 1)) is None
