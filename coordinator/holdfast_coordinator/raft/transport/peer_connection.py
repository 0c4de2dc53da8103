"""One connection between two nodes: TCP or TLS, handshake, frames, pings.

Rules:
* Until both sides have proved that they know the cluster secret, only a hello of fixed form is parsed. Nothing is ever unpickled.
* With certificates the connection is TLS, and each end checks that the other's certificate has the name of its node. There is no
  fallback to plain text.
* Every frame has a code over its place in the stream and its content, under a key of this connection alone. A replayed, dropped,
  reordered or altered frame closes the connection.
* Everything is limited: frames, buffers, the time for a handshake.

Not known here: which connection with a peer is used (`transport`), and what a message means (`messages` has its schema).

Handshake (all numbers little-endian; H is HMAC-SHA256 under the cluster secret):

    dialer   -> acceptor   hello     magic, cluster, own name, other's name, introduction, 32 random bytes
    acceptor -> dialer     hello     the same, its own random bytes, then H("acceptor", both hellos)
    dialer   -> acceptor   proof     H("dialer", both hellos)
    each     -> other      verdict   the first frame: whether it accepts the other's data directory (peers)

The proof covers the names and the cluster, so it is valid for this pair, this direction and this connection only. Without TLS
others can read the content on the way, but not change it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
from collections import Counter
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, cast

import msgpack

from holdfast.protocol.wrong_port import looks_like_http, refusal
from holdfast_coordinator.raft.core.messages import Message, decode_ordinary
from holdfast_coordinator.raft.membership.peers import ACCEPTED, Introduction, Verdict
from holdfast_coordinator.raft.transport.frames import (
    HELLO_BYTES_MAX,
    KIND_RAFT,
    KIND_VERDICT,
    LENGTH,
    LENGTH_BYTES,
    PROOF_BYTES,
    VERDICT_SEQUENCE,
    Rejected,
    decode_body,
    decode_verdict,
    open_frame,
    pack_frame,
    proof,
)
from holdfast_coordinator.raft.transport.rejections import BROKEN_OFF
from holdfast_coordinator.raft.transport.tls import (
    ANOTHER_NODES_CERTIFICATE,
    UNEXPECTED_TLS,
    TlsError,
    TlsPipe,
    looks_like_tls,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.config.certificates import Certificates

HANDSHAKE_SECONDS = 2.0
"""A peer on the same network needs milliseconds; a stranger gets no longer than this."""
PING_SECONDS = 0.5
"""An empty frame is sent when a connection has been silent for this long."""
SILENCE_SECONDS = 3.0
"""A peer that sends nothing for this long, not even pings, is taken for gone."""
FRAME_TARGET_BYTES = 512 * 1024
"""Messages are packed together up to about this size, and then into the next frame."""
SEND_BUFFER_HIGH_BYTES = 8 * 2**20
"""From here on nothing is replicated to the peer, and no application message is accepted for it."""
SEND_BUFFER_MAX_BYTES = 64 * 2**20
"""A peer that lets this much pile up is cut off; it starts again with an empty buffer."""


@dataclass(slots=True)
class TransportStats:
    """Counters since the start."""

    rejected: Counter[str] = field(default_factory=Counter)
    """Connections closed because of what the peer sent, by reason."""
    connections: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0


class NetworkListener(Protocol):
    """Who gets what peers send. Called from the event loop; must not raise."""

    def on_connected(self, peer: str) -> None: ...
    def on_disconnected(self, peer: str) -> None: ...
    def on_messages(self, peer: str, messages: Sequence[Message]) -> None: ...
    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None: ...
    def on_full(self, peer: str) -> None: ...
    def on_room(self, peer: str) -> None: ...


class Gate(Protocol):
    """Who decides whether a peer that knows the secret is the one that the cluster knows. Must not raise."""

    def introduce(self) -> Introduction: ...
    def judge(self, peer: str, theirs: Introduction) -> Verdict: ...
    def met(self, peer: str, theirs: Introduction, verdict: Verdict) -> bool:
        """Both accept each other, and nothing has been said yet. False: close the connection."""

    def refused_by(self, peer: str, code: str) -> None: ...


@dataclass(frozen=True)
class TransportConfig:
    """Who this node is, where everybody listens, and what they share."""

    cluster: str
    node: str
    secret: bytes
    members: Mapping[str, tuple[str, int]]
    entry_bytes_max: int

    @cached_property
    def frame_bytes_max(self) -> int:
        """An append holds less than three entries' worth (see `library`), and a frame is closed
        once it has reached its target."""
        return FRAME_TARGET_BYTES + 4 * self.entry_bytes_max + 2**20


class ConnectionOwner(Protocol):
    """What a connection asks of the network that it belongs to."""

    config: TransportConfig
    certificates: Certificates | None
    gate: Gate
    receiver: NetworkListener
    stats: TransportStats

    def admit(self, connection: PeerConnection) -> bool: ...
    def established(self, connection: PeerConnection) -> None: ...
    def lost(self, connection: PeerConnection) -> None: ...
    def hello_to(self, peer: str) -> bytes: ...
    def check_hello(self, data: bytes) -> tuple[str, Introduction]: ...
    def note_rejected(
        self, reason: str, peer: str | None, address: object, detail: str
    ) -> None: ...


class PeerConnection(asyncio.Protocol):
    """One TCP connection, from the hello to its end."""

    def __init__(self, network: ConnectionOwner, dialed: str | None) -> None:
        self.peer = dialed
        self.ready = False
        """Both sides have proved the secret, and accept each other."""
        self.was_refused = False
        self.closed = asyncio.Event()
        self.ended = ""
        """Why, once it has: for the log."""
        self._network = network
        self.dialed = dialed is not None
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None
        self._tls: TlsPipe | None = None
        self._is_leaving = False
        self._is_over = True
        """Not open yet, or closed by this side: nothing is delivered or sent."""
        self._is_full = False
        """The send buffer has reached its limit, and does not have room yet."""
        self._own_hello = b""
        self._hellos = (b"", b"")
        self._keys = (b"", b"")
        self._keyed = False
        self._theirs = Introduction()
        self._sequences = [0, 0]
        self._timer: asyncio.TimerHandle | None = None
        self._spoke_at = self._heard_at = self._checked_at = 0.0
        self._now: Callable[[], float] = lambda: 0.0
        """The loop's time. To ask for the running loop is a system call."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's are not of that class
        self._transport, self._is_over = transport, False
        transport.set_write_buffer_limits(high=SEND_BUFFER_HIGH_BYTES)
        loop = asyncio.get_running_loop()
        self._now = loop.time
        self._timer = loop.call_later(HANDSHAKE_SECONDS, self._take_too_long)
        if not self._network.admit(self):
            return
        certificates = self._network.certificates
        if certificates is not None:
            self._tls = TlsPipe(certificates.contexts(), dials=self.dialed)
            if self.dialed:
                self._tls.begin()
                transport.write(self._tls.take())
        elif self.dialed:
            self._greet()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.dialed and self._tls is not None and not self._tls.is_open and not self._is_over:
            self.was_refused = True
            self._count(BROKEN_OFF)
        self.ended = self.ended or str(exc or "the other end closed it")
        self.close()
        self._network.lost(self)
        self.closed.set()

    def pause_writing(self) -> None:
        self._is_full = True
        if self.ready:
            self._network.receiver.on_full(self.peer or "")

    def resume_writing(self) -> None:
        self._is_full = False
        if self.ready:
            self._network.receiver.on_room(self.peer or "")

    def close(self) -> None:
        """From now on it neither delivers nor sends."""
        self.ended = self.ended or "this node closed it"
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._transport is not None and not self._transport.is_closing():
            self._transport.abort()
        self._transport, self._is_over = None, True
        self._buffer.clear()

    def reject(self, reason: str) -> None:
        """Close, and count why."""
        self.ended = reason
        self._count(reason)
        self.close()

    def _count(self, reason: str, detail: str = "") -> None:
        address = None if self._transport is None else self._transport.get_extra_info("peername")
        self._network.note_rejected(reason, self.peer, address, detail)

    def _take_too_long(self) -> None:
        if self._is_leaving:
            self.close()
        else:
            self.reject("handshake timeout")

    def _leave(self) -> None:
        """Close, after the other side has read why. It closes then; if not, the time for the handshake ends it."""
        self._is_leaving = self._is_over = True
        self.was_refused = True
        self._buffer.clear()
        if self._transport is not None:
            # Not aborted, nor closed at once: what the other side still sends would turn it into a reset, and eat the reason.
            with contextlib.suppress(OSError):  # it is gone already
                self._transport.write_eof()

    @property
    def unsent_bytes(self) -> int:
        """What waits in the send buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def send_body(self, body: bytes) -> None:
        """One frame. A peer that does not read is cut off before its buffer grows for ever."""
        if self._is_over or self._transport is None:
            return
        if self._is_full and self.unsent_bytes > SEND_BUFFER_MAX_BYTES:
            return self.reject("send buffer overflow")
        frame = pack_frame(self._keys[0], self._sequences[0], body)
        self._sequences[0] += 1
        self._spoke_at = self._now()
        stats = self._network.stats
        stats.frames_out += 1
        stats.bytes_out += len(frame)
        if self._tls is None:
            self._transport.write(frame)
        else:
            self._write(frame)

    def _write(self, data: bytes) -> None:
        if self._is_over or self._transport is None:
            return
        if self._tls is not None:
            self._tls.write(data)
            data = self._tls.take()
        self._transport.write(data)

    def data_received(self, data: bytes) -> None:
        if self._is_over:
            return  # what the loop had read already is not kept
        self._heard_at = self._now()
        size = len(data) - LENGTH_BYTES
        try:
            if self._tls is None:
                is_alone = self.ready and size >= 0 and not self._buffer
                if is_alone and LENGTH.unpack_from(data)[0] == size:
                    self._on_frame(data[LENGTH_BYTES:])  # nearly always one arrives, whole
                else:
                    self._take_in(data)
            else:
                self._decrypt(self._tls, data)
        except Rejected as rejected:
            self.reject(rejected.args[0])
        except TlsError as error:
            self._count(error.reason, error.detail)
            self._flush_tls()
            if self.ready:
                self.close()
            else:
                self._leave()

    def _decrypt(self, tls: TlsPipe, data: bytes) -> None:
        if tls.feed(data) and self.dialed:
            if (self.peer or "").lower() not in tls.names:
                self.was_refused = True
                raise Rejected(ANOTHER_NODES_CERTIFICATE)
            self._greet()
        if tls.is_open:
            for piece in tls.read():
                self._take_in(piece)
                if self._is_over:
                    return
        self._flush_tls()

    def _flush_tls(self) -> None:
        """What TLS itself has to say: its handshake, its alerts, its new keys."""
        waiting = b"" if self._tls is None else self._tls.take()
        if not waiting or self._transport is None:
            return
        if self.unsent_bytes > SEND_BUFFER_MAX_BYTES:
            return self.reject("send buffer overflow")
        self._transport.write(waiting)

    def _take_in(self, data: bytes) -> None:
        """Cut into frames. Raises `Rejected`."""
        kept = self._buffer
        if kept:
            kept += data
        received = kept or data
        position, end = 0, len(received)
        network = self._network
        while not self._is_over and end - position >= LENGTH_BYTES:
            (length,) = LENGTH.unpack_from(received, position)
            begin = position + LENGTH_BYTES
            if length > HELLO_BYTES_MAX and not (
                self.ready and length <= network.config.frame_bytes_max
            ):
                head = b"" if self._keyed else bytes(received[position:begin])
                if looks_like_http(head):
                    return self._show_the_way()
                raise Rejected(UNEXPECTED_TLS if looks_like_tls(head) else "frame too large")
            if begin + length > end:
                break
            position = begin + length
            frame = bytes(received[begin:position])
            if not self.ready:
                self._on_first_frames(frame)
                continue
            self._on_frame(frame)
        if self._is_over:
            return
        if received is kept:
            del kept[:position]
        elif position < end:
            kept += received[position:]

    def _on_frame(self, frame: bytes) -> None:
        """Of a connection that is ready."""
        network, sequences = self._network, self._sequences
        body = open_frame(self._keys[1], sequences[1], frame)
        sequences[1] += 1
        stats = network.stats
        stats.frames_in += 1
        stats.bytes_in += len(frame)
        if not body:
            return  # a ping
        messages = decode_ordinary(body, network.config.entry_bytes_max)
        if messages is None:
            self._on_extraordinary(body)
        else:
            network.receiver.on_messages(self.peer or "", messages)

    def _show_the_way(self) -> None:
        """Somebody asks for a lock here, with the wrong address."""
        self._write(refusal("the other nodes"))
        self._count("HTTP")
        self._leave()

    def _on_first_frames(self, frame: bytes) -> None:
        """Until the connection is ready: the handshake, and then the peer's verdict."""
        if self._keyed:
            body = open_frame(self._keys[1], VERDICT_SEQUENCE, frame)
            self._on_verdict(decode_verdict(body))
        else:
            self._on_handshake(frame)

    def _on_extraordinary(self, body: bytes) -> None:
        """Whatever is neither an append nor an acknowledgement."""
        network = self._network
        kind, items = decode_body(body, network.config.entry_bytes_max)
        if kind == KIND_RAFT:
            network.receiver.on_messages(self.peer or "", items)
        else:
            network.receiver.on_payloads(self.peer or "", items)

    def _on_handshake(self, frame: bytes) -> None:
        if self.dialed:
            self._finish_as_dialer(frame)
        elif self.peer is None:
            self._answer_hello(frame)
        else:
            expected = proof(self._network.config.secret, b"dialer", *self._hellos)
            if not hmac.compare_digest(frame, expected):
                raise Rejected("wrong secret")
            self._become_ready()

    def _answer_hello(self, frame: bytes) -> None:
        sender, self._theirs = self._network.check_hello(frame)
        if self._tls is not None and sender.lower() not in self._tls.names:
            self.peer = sender
            raise Rejected(ANOTHER_NODES_CERTIFICATE)
        own = self._network.hello_to(sender)
        self.peer = sender
        self._hellos = (frame, own)
        answer = own + proof(self._network.config.secret, b"acceptor", *self._hellos)
        self._write_handshake(answer)

    def _finish_as_dialer(self, frame: bytes) -> None:
        answer, given = frame[:-PROOF_BYTES], frame[-PROOF_BYTES:]
        self._hellos = (self._own_hello, answer)
        # The proof first: what does not come from a holder of the secret is not even parsed.
        expected = proof(self._network.config.secret, b"acceptor", *self._hellos)
        if not hmac.compare_digest(given, expected):
            raise Rejected("wrong secret")
        sender, self._theirs = self._network.check_hello(answer)
        if sender != self.peer:
            raise Rejected("another node")
        mine = proof(self._network.config.secret, b"dialer", *self._hellos)
        self._write_handshake(mine)
        self._become_ready()

    def _greet(self) -> None:
        """A dialer's first word."""
        self._own_hello = self._network.hello_to(self.peer or "")
        self._write_handshake(self._own_hello)

    def _write_handshake(self, data: bytes) -> None:
        self._write(LENGTH.pack(len(data)) + data)

    def _become_ready(self) -> None:
        secret = self._network.config.secret
        out, back = (b"dialer key", b"acceptor key")
        if not self.dialed:
            out, back = back, out
        self._keys = (proof(secret, out, *self._hellos), proof(secret, back, *self._hellos))
        self._keyed = True
        verdict = self._network.gate.judge(self.peer or "", self._theirs)
        body = msgpack.packb([KIND_VERDICT, verdict.code, verdict.admission])
        self._write(pack_frame(self._keys[0], VERDICT_SEQUENCE, body))
        if verdict.code != ACCEPTED:
            self._count(verdict.code)
            self._leave()

    def _on_verdict(self, verdict: Verdict) -> None:
        peer, gate = self.peer or "", self._network.gate
        if verdict.code != ACCEPTED:
            self.was_refused = True
            gate.refused_by(peer, verdict.code)
            raise Rejected(f"refused by peer: {verdict.code}")
        if not gate.met(peer, self._theirs, verdict):
            return self.close()
        self.ready = True
        if self._timer is not None:
            self._timer.cancel()
        self._spoke_at = self._heard_at = self._checked_at = self._now()
        self._timer = asyncio.get_running_loop().call_later(PING_SECONDS, self._keep_alive)
        self._network.established(self)

    def _keep_alive(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now - self._checked_at > 2 * PING_SECONDS:
            # This process was stopped for a while; what the peer sent meanwhile is still unread.
            self._heard_at = now
        self._checked_at = now
        if now - self._heard_at > SILENCE_SECONDS:
            return self.reject("silent peer")
        self._timer = loop.call_later(PING_SECONDS, self._keep_alive)
        if now - self._spoke_at >= PING_SECONDS:
            self.send_body(b"")
