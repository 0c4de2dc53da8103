"""Tests that docs/reference/stream.md and the frames in exchange.txt match a running node."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from holdfast.protocol import stream_wire as numbers
from holdfast.protocol.stream_entries import GrantEntry
from holdfast.wire import Code
from holdfast_coordinator.http.stream import connection, endpoint
from holdfast_coordinator.http.stream import frames as stream_frames

if TYPE_CHECKING:
    from collections.abc import Iterator

PAGE = (Path(__file__).parents[4] / "docs" / "reference" / "stream.md").read_text()
EXCHANGE = Path(__file__).with_name("exchange.txt").read_text()
PROSE = " ".join(PAGE.split())
"""The page as one line, so that its line breaks do not matter."""


class Shown(NamedTuple):
    """One documented frame. `mark` is `>` for a frame from the client and `<` for one from the node."""

    mark: str
    value: Any
    data: bytes


def shown(text: str) -> Iterator[Shown]:
    for each in re.findall(r"^([<>]) (.*)\n((?: {4}[0-9a-f ]+\n)+)", text, re.MULTILINE):
        yield Shown(each[0], json.loads(each[1]), bytes.fromhex(each[2]))


async def test_documented_exchange_matches_node_byte_for_byte(caller):
    """A node must reply to the WebSocket example in the documentation with exactly the documented bytes.

    A node may spread the messages of one documented frame over several frames, so the test joins them before comparing.
    """
    frames = list(shown(EXCHANGE))
    assert len(frames) > 20
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
        for frame in frames:
            if frame.mark == ">":
                await socket.send_bytes(frame.data)
                continue
            told: list[Any] = []
            entries = b""
            while len(told) < len(frame.value):
                data = await socket.receive_bytes(timeout=10.0)
                told += msgpack.unpackb(data)
                entries += data[1:]  # behind the head of the array
            assert told == frame.value
            assert entries == frame.data[1:]


def test_documented_bytes_decode_to_documented_json():
    for frame in shown(EXCHANGE):
        assert msgpack.unpackb(frame.data) == frame.value


def test_protocol_docs_list_every_message_type_and_field():
    for kind, fields in stream_frames.ENTRY_FIELD_NAMES.items():
        row = re.findall(rf"^\| {kind} \| `\[{kind}, (.*?)\]` \|", PAGE, re.MULTILINE)[0]
        names = [each.partition("=")[0] for each in row.split(", ")]
        assert names == [{"names": "keys"}.get(each, each) for each in fields]
    answers = re.findall(r"^\| (\d+) \| `\[\1, (?:call|0)", PAGE, re.MULTILINE)
    told = {value for name, value in vars(numbers).items() if name in KINDS}
    assert {int(each) for each in answers} == told


def test_protocol_docs_list_every_field_of_a_grant_in_order():
    (row,) = re.findall(r"`\[4, (.*?)\]` \| granted", PAGE)
    names = tuple(each.partition("=")[0] for each in row.split(", "))
    assert names == GrantEntry.__struct_fields__


KINDS = {
    "HELLO", "OPEN", "RENEW", "CLOSE", "ACQUIRE", "RELEASE", "CANCEL", "COMPLETE", "CHECKPOINT", "REFUSED", "ENDED", "FORCED",
    "WATCH", "EVENTS", "UNWATCH", "LEADER", "MEMBERS", "MARK",
}  # fmt: skip


def test_documented_limits_match_node_constants():
    assert f"for {connection.RECONNECT_GRACE_SECONDS:g} s after" in PROSE
    assert f"{connection.SEND_BUFFER_HIGH_WATER_BYTES // 1024} KiB are unread" in PROSE
    assert f"if {connection.SEND_BUFFER_MAX_BYTES // 1024**2} MiB have gathered" in PROSE
    assert f"silent for {endpoint.IDLE_PING_SECONDS:g} s" in PROSE
    assert f"first {connection.TRACKED_SESSIONS_MAX:,} sessions" in PROSE
    codes = (numbers.CLOSE_GOING_AWAY, numbers.CLOSE_PROTOCOL, numbers.CLOSE_TOO_BIG)
    assert all(f"\n| {code} | " in PAGE for code in codes)
    assert {Code.OVERLOADED.value, Code.NO_LEADER.value} <= set(re.findall(r"`(\w+)`", PAGE))
