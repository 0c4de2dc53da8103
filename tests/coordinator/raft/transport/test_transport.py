"""Tests of peer connections on loopback: authentication, rejections, and superseded connections."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import hmac
import os
import pickle
import random
import socket
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import holdfast
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.raft.core.messages import Append, Message, TermNotice
from holdfast_coordinator.raft.transport import frames, peer_connection, peer_network
from holdfast_coordinator.raft.transport.peer_connection import FRAME_TARGET_BYTES, TransportConfig
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork
from kit.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Ears:
    """A network listener that records every callback in `events`, and sets `news` each time."""

    events: list[tuple[str, Any]] = field(default_factory=list)
    news: asyncio.Event = field(default_factory=asyncio.Event)

    def _note(self, what: str, of: Any) -> None:
        self.events.append((what, of))
        self.news.set()

    def on_connected(self, peer: str) -> None:
        self._note("connected", peer)

    def on_disconnected(self, peer: str) -> None:
        self._note("disconnected", peer)

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        for message in messages:
            self._note("message", (peer, message))

    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            self._note("payload", (peer, payload))

    def on_send_buffer_full(self, peer: str) -> None:
        self._note("full", peer)

    def on_send_buffer_drained(self, peer: str) -> None:
        self._note("room", peer)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(50):
            while not condition():
                self.news.clear()
                await self.news.wait()


def network(node: str, ports: Sequence[int], **changes: Any) -> tuple[PeerNetwork, Ears]:
    """Return an unstarted `PeerNetwork` for one node of a two-node cluster, and its listener."""
    settings: dict[str, Any] = {
        "cluster": "c",
        "node": node,
        "secret": b"secret",
        "members": {"n1": ("127.0.0.1", ports[0]), "n2": ("127.0.0.1", ports[1])},
        "entry_bytes_max": 1000,
    }
    ears = Ears()
    made = PeerNetwork(
        TransportConfig(**(settings | changes)),
        ears,
        rng=random.Random(0),  # noqa: S311 - a seeded run
        new_nonce=os.urandom,
    )
    return made, ears


@pytest.fixture
async def pair() -> AsyncIterator[tuple[PeerNetwork, Ears, PeerNetwork, Ears]]:
    """Yield the connected networks of n1 and n2, each followed by its listener."""
    ports = find_free_ports(2)
    one, ears_one = network("n1", ports)
    two, ears_two = network("n2", ports)
    await two.start()
    await one.start()
    await ears_one.until(lambda: ("connected", "n2") in ears_one.events)
    await ears_two.until(lambda: ("connected", "n1") in ears_two.events)
    yield one, ears_one, two, ears_two
    await one.stop()
    await two.stop()


class Stranger:
    """A raw TCP client with which a test performs the peer handshake step by step."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def connect(cls, network: PeerNetwork) -> Stranger:
        host, port = network.config.members[network.config.node]
        return cls(*await asyncio.open_connection(host, port))

    def write(self, data: bytes) -> None:
        self.writer.write(struct.pack("<I", len(data)) + data)

    async def read(self) -> bytes:
        async with asyncio.timeout(50):
            (length,) = struct.unpack("<I", await self.reader.readexactly(4))
            return await self.reader.readexactly(length)

    async def closed(self) -> None:
        """Wait until the server closes the connection."""
        async with asyncio.timeout(50):
            try:
                while await self.reader.read(65536):
                    pass
            except ConnectionError:
                pass
        self.writer.close()

    async def shake_hands(
        self, *, name: str = "n1", secret: bytes = b"secret"
    ) -> tuple[bytes, bytes]:
        """Authenticate as the peer `name`, and return the sending and receiving frame keys."""
        mine = frames.encode_hello("c", name, "n2", os.urandom(32))
        self.write(mine)
        theirs = (await self.read())[: -frames.PROOF_BYTES]
        self.write(frames.compute_handshake_hmac(secret, b"dialer", mine, theirs))
        self.writer.write(verdict(secret, mine, theirs))
        their_key = frames.compute_handshake_hmac(secret, b"acceptor key", mine, theirs)
        body = frames.verify_frame(their_key, frames.VERDICT_SEQUENCE, await self.read())
        assert frames.decode_handshake_verdict(body).code == "accepted"
        return frames.compute_handshake_hmac(secret, b"dialer key", mine, theirs), their_key


def verdict(secret: bytes, mine: bytes, theirs: bytes) -> bytes:
    """Return the dialer's first frame after the handshake, which accepts the other node."""
    key = frames.compute_handshake_hmac(secret, b"dialer key", mine, theirs)
    body = msgpack.packb([frames.KIND_VERDICT, "accepted", 0])
    return frames.pack_frame(key, frames.VERDICT_SEQUENCE, body)


@pytest.fixture
async def two() -> AsyncIterator[tuple[PeerNetwork, Ears]]:
    """Yield the listening network of n2, which has no connected peer, and its listener."""
    made, ears = network("n2", find_free_ports(2))
    await made.start()
    yield made, ears
    await made.stop()


async def test_messages_and_payloads_arrive_in_order(
    pair: tuple[PeerNetwork, Ears, PeerNetwork, Ears],
) -> None:
    one, ears_one, two, ears_two = pair
    one.send_messages("n2", [TermNotice(number) for number in range(100)])
    one.send_application_messages("n2", [b"a", b"b"])
    two.send_application_messages("n1", [b"c"])
    await ears_two.until(lambda: len(ears_two.events) == 103)
    await ears_one.until(lambda: len(ears_one.events) == 2)
    assert [e[1][1] for e in ears_two.events[1:]] == [*map(TermNotice, range(100)), b"a", b"b"]
    assert ears_one.events[1] == ("payload", ("n2", b"c"))


async def test_connection_closed_twice_keeps_first_reason(
    pair: tuple[PeerNetwork, Ears, PeerNetwork, Ears],
) -> None:
    connection = pair[0]._connections["n2"]
    connection.close_reason = "it was cut"
    connection.close()
    assert connection.close_reason == "it was cut"


def test_hello_with_extra_or_missing_byte_is_rejected() -> None:
    whole = frames.encode_hello("c", "n1", "n2", bytes(frames.NONCE_BYTES))
    assert frames.parse_hello(whole)[:3] == ("c", "n1", "n2")
    for wrong in (whole + b"x", whole[:-1]):
        with pytest.raises(frames.ConnectionRejected):
            frames.parse_hello(wrong)


async def test_oversized_message_batch_is_split_across_frames(
    pair: tuple[PeerNetwork, Ears, PeerNetwork, Ears],
) -> None:
    one, _, _, ears_two = pair
    assert one.config.frame_bytes_max > FRAME_TARGET_BYTES + 3 * one.config.entry_bytes_max
    large = TransportConfig("c", "n1", b"", {}, entry_bytes_max=2**20)
    assert large.frame_bytes_max > FRAME_TARGET_BYTES + 3 * 2**20
    entry = (1, b"\x10" + bytes(1000))
    messages = [
        Append(1, 0, number, 1, 1, (entry,)) for number in range(1, FRAME_TARGET_BYTES // 400)
    ]
    one.send_messages("n2", messages)
    await ears_two.until(lambda: len(ears_two.events) == 1 + len(messages))
    assert [each[1][1] for each in ears_two.events[1:]] == messages


async def test_lost_connection_is_redialed(
    pair: tuple[PeerNetwork, Ears, PeerNetwork, Ears],
) -> None:
    _, ears_one, two, ears_two = pair
    two._connections["n1"].close()
    await ears_two.until(lambda: ears_two.events.count(("connected", "n1")) == 2)
    await ears_one.until(lambda: ears_one.events.count(("connected", "n2")) == 2)
    assert ears_two.events[:3] == [
        ("connected", "n1"),
        ("disconnected", "n1"),
        ("connected", "n1"),
    ]


async def test_d4_frames_from_superseded_connection_are_not_delivered(
    two: tuple[PeerNetwork, Ears],
) -> None:
    network, ears = two
    older = await Stranger.connect(network)
    older_key, _ = await older.shake_hands()
    await ears.until(lambda: len(ears.events) == 1)
    newer = await Stranger.connect(network)
    newer_key, _ = await newer.shake_hands()
    await ears.until(lambda: len(ears.events) == 3)
    body = msgpack.packb([1, [b"from the past"]])
    older.writer.write(frames.pack_frame(older_key, 0, body))
    newer.writer.write(frames.pack_frame(newer_key, 0, msgpack.packb([1, [b"now"]])))
    await ears.until(lambda: len(ears.events) == 4)
    await older.closed()
    assert ears.events[1:] == [
        ("disconnected", "n1"),
        ("connected", "n1"),
        ("payload", ("n1", b"now")),
    ]
    newer.writer.close()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"secret": b"another"}, "wrong secret"),
        ({"cluster": "d"}, "another cluster"),
    ],
)
async def test_node_with_other_cluster_or_secret_is_rejected(
    change: dict[str, Any], reason: str
) -> None:
    ports = find_free_ports(2)
    one, ears_one = network("n1", ports, **change)
    two, ears_two = network("n2", ports)
    await two.start()
    await one.start()
    await until(lambda: one.stats.rejected[reason] or two.stats.rejected[reason])
    await one.stop()
    await two.stop()
    assert ears_one.events == ears_two.events == []


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (pickle.dumps("n1"), "not a peer"),
        (b"", "not a peer"),
        (frames.MAGIC + b"\x01c\x02n1", "malformed hello"),
        (frames.MAGIC + b"\x01c\x02n1\x02n2short", "malformed hello"),
        (
            frames.encode_hello(
                "c", "\udcff".encode("utf-8", "surrogateescape").decode("latin-1"), "n2", bytes(32)
            ),
            "another node",
        ),
        (frames.encode_hello("c", "n9", "n2", bytes(32)), "another node"),
        (frames.encode_hello("c", "n2", "n2", bytes(32)), "another node"),
        (frames.encode_hello("c", "n1", "n3", bytes(32)), "another node"),
        (frames.encode_hello("x", "n1", "n2", bytes(32)), "another cluster"),
        (bytes(5000), "frame too large"),
    ],
)
async def test_d18_unauthenticated_connections_are_closed_and_counted(
    two: tuple[PeerNetwork, Ears], first: bytes, reason: str
) -> None:
    network, ears = two
    stranger = await Stranger.connect(network)
    stranger.write(first)
    await stranger.closed()
    assert network.stats.rejected == {reason: 1}
    assert ears.events == []


async def test_http_client_on_peer_port_gets_wrong_port_error(
    two: tuple[PeerNetwork, Ears],
) -> None:
    """A client that sends HTTP to a node's Raft port by mistake must fail at once, not retry until its timeout."""
    network, ears = two
    host, port = network.config.members["n2"]
    async with holdfast.connect(f"http://{host}:{port}", timeout=60.0) as client:
        with pytest.raises(
            holdfast.BadRequest, match="this port is for the other nodes; send HTTP"
        ):
            await client.acquire_lock("k")
    assert set(network.stats.rejected) == {"HTTP"}
    assert ears.events == []


async def test_replayed_handshake_proof_is_rejected(two: tuple[PeerNetwork, Ears]) -> None:
    """Replaying a recorded handshake between two nodes must not authenticate a new connection.

    The accepting node picks a new random value for each connection, and proof of the cluster secret must cover that value.
    """
    network, ears = two
    mine = frames.encode_hello("c", "n1", "n2", bytes(32))
    first = await Stranger.connect(network)
    first.write(mine)
    theirs = (await first.read())[: -frames.PROOF_BYTES]
    recorded = frames.compute_handshake_hmac(b"secret", b"dialer", mine, theirs)
    first.write(recorded)
    first.writer.write(verdict(b"secret", mine, theirs))
    await ears.until(lambda: len(ears.events) == 1)
    again = await Stranger.connect(network)
    again.write(mine)
    await again.read()
    again.write(recorded)
    await again.closed()
    assert network.stats.rejected == {"wrong secret": 1}
    first.writer.close()


async def test_handshake_rejects_a_client_that_echoes_the_servers_own_hmac(
    two: tuple[PeerNetwork, Ears],
) -> None:
    network, _ = two
    stranger = await Stranger.connect(network)
    stranger.write(frames.encode_hello("c", "n1", "n2", bytes(32)))
    stranger.write((await stranger.read())[-frames.PROOF_BYTES :])
    await stranger.closed()
    assert network.stats.rejected == {"wrong secret": 1}


@pytest.mark.parametrize("fault", ["replayed", "altered", "skipped", "too large", "malformed"])
async def test_a_bad_frame_of_a_peer_closes_its_connection(
    two: tuple[PeerNetwork, Ears], fault: str
) -> None:
    network, ears = two
    peer = await Stranger.connect(network)
    key, _ = await peer.shake_hands()
    body = msgpack.packb([1, [b"x"]])
    good = frames.pack_frame(key, 0, body)
    peer.writer.write(good)
    match fault:
        case "replayed":
            peer.writer.write(good)
        case "altered":
            peer.writer.write(frames.pack_frame(key, 1, body)[:-1] + b"y")
        case "skipped":
            peer.writer.write(frames.pack_frame(key, 2, body))
        case "too large":
            peer.writer.write(struct.pack("<I", 2**31))
        case "malformed":
            peer.writer.write(frames.pack_frame(key, 1, msgpack.packb([0, [[9, 9]]])))
    peer.writer.write(frames.pack_frame(key, 2, body))
    await peer.closed()
    assert sum(network.stats.rejected.values()) == 1
    assert [event for event in ears.events if event[0] == "payload"] == [("payload", ("n1", b"x"))]


async def test_unauthenticated_connections_are_limited_in_number_and_time(
    two: tuple[PeerNetwork, Ears], monkeypatch: pytest.MonkeyPatch
) -> None:
    network, _ = two
    monkeypatch.setattr(peer_network, "UNAUTHENTICATED_MAX", 2)
    monkeypatch.setattr(peer_connection, "HANDSHAKE_SECONDS", 0.5)
    strangers = [await Stranger.connect(network) for _ in range(3)]
    for stranger in strangers:
        await stranger.closed()
    assert network.stats.rejected == {"too many strangers": 1}
    assert network.stats.timed_out == {"handshake timeout": 2}


async def test_peer_connects_when_unauthenticated_slots_are_full(
    two: tuple[PeerNetwork, Ears],
) -> None:
    network, ears = two
    strangers = [await Stranger.connect(network) for _ in range(peer_network.UNAUTHENTICATED_MAX)]
    peer = await Stranger.connect(network)
    await peer.shake_hands()
    await ears.until(lambda: ears.events == [("connected", "n1")])
    await strangers[0].closed()
    assert network.stats.rejected == {"too many strangers": 1}
    for stranger in (*strangers[1:], peer):
        stranger.writer.close()


async def test_peer_that_stops_reading_is_disconnected(
    two: tuple[PeerNetwork, Ears], monkeypatch: pytest.MonkeyPatch
) -> None:
    network, ears = two
    monkeypatch.setattr(peer_connection, "SEND_BUFFER_MAX_BYTES", 20 * 2**20)
    peer = await Stranger.connect(network)
    await peer.shake_hands()
    await ears.until(lambda: len(ears.events) == 1)
    for _ in range(100):
        network.send_application_messages("n1", [bytes(2**20)])
    await ears.until(lambda: ("disconnected", "n1") in ears.events)
    assert ("full", "n1") in ears.events
    assert network.stats.timed_out == {"send buffer overflow": 1}
    assert network.connected_peers == frozenset()
    peer.writer.close()


@settings(max_examples=50, deadline=None)
@given(st.binary(max_size=200))
def test_hello_parser_raises_only_connection_rejected_on_arbitrary_bytes(data: bytes) -> None:
    for candidate in (data, frames.MAGIC + data):
        try:
            cluster, sender, receiver, nonce = frames.parse_hello(candidate)
        except frames.ConnectionRejected:
            continue
        assert frames.encode_hello(cluster, sender, receiver, nonce) == candidate


_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.binary(max_size=20)
    | st.text(max_size=5)
    | st.floats(),
    lambda inner: (
        st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=3), inner, max_size=3)
    ),
    max_leaves=30,
)


@settings(max_examples=50, deadline=None)
@given(
    st.binary(max_size=200)
    | _values.map(msgpack.packb)
    | st.lists(st.lists(_values, max_size=8), max_size=4).map(
        lambda items: msgpack.packb([0, items])
    )
)
def test_frame_parser_raises_only_connection_rejected_on_arbitrary_bytes(body: bytes) -> None:
    try:
        kind, items = frames.decode_body(body, 1000)
    except frames.ConnectionRejected:
        return
    assert kind in (frames.KIND_RAFT, frames.KIND_APPLICATION)
    assert isinstance(items, list)


def test_frame_mac_is_keyed_and_covers_sequence_and_content() -> None:
    frame = frames.pack_frame(b"k" * 32, 3, b"body")[4:]
    assert frames.verify_frame(b"k" * 32, 3, frame) == b"body"
    for key, sequence, changed in (
        (b"x" * 32, 3, frame),
        (b"k" * 32, 4, frame),
        (b"k" * 32, 3, frame + b"z"),
    ):
        with pytest.raises(frames.ConnectionRejected):
            frames.verify_frame(key, sequence, changed)
    assert len(hmac.digest(b"", b"", "sha256")) == frames.PROOF_BYTES


@pytest.mark.parametrize("iterations", range(5))
async def test_stop_closes_a_connection_that_is_just_being_accepted(iterations):
    ports = find_free_ports(2)
    listening, _ = network("n2", ports)
    await listening.start()
    with socket.create_connection(("127.0.0.1", ports[1])) as peer:
        peer.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listening.stop()
        async with asyncio.timeout(20):
            with contextlib.suppress(ConnectionResetError):
                while await asyncio.get_running_loop().sock_recv(peer, 4096):
                    pass
    gc.collect()  # a leaked socket raises a ResourceWarning
