"""One TCP or TLS connection between two nodes, with its handshake, framing and keepalive.

* Until both sides have proved that they know the cluster secret, only a fixed-format hello is parsed.
* With certificates, the connection uses TLS and each side checks that the other's certificate names its node. There is
  no plaintext fallback.
* Each frame carries a MAC over its sequence number and body, under a per-connection key. A replayed, dropped, reordered
  or altered frame closes the connection.
* Frame sizes, buffers and handshake time are bounded.

Handshake (all numbers little-endian; H is HMAC-SHA256 under the cluster secret):

    dialer   -> acceptor   hello     magic, cluster, own name, other's name, introduction, 32 random bytes
    acceptor -> dialer     hello     the same, its own random bytes, then H("acceptor", both hellos)
    dialer   -> acceptor   proof     H("dialer", both hellos)
    each     -> other      run       its run, and its evidence about the other (run_frames.py)
    each     -> other      verdict   whether it accepts the other's data directory (peers)

The acceptor uses its primary secret. The dialer continues with whichever of its two secrets matches the acceptor's proof.
The proof covers both names and the cluster, so it is valid only for this pair, direction and connection. Without TLS,
traffic can be read in transit but not modified.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, cast

import msgpack

from holdfast.protocol.wrong_port import looks_like_http, wrong_port_response
from holdfast_coordinator.raft.core.messages import Message
from holdfast_coordinator.raft.membership.peers import (
    ACCEPTED,
    DIRECTORY_MISMATCH,
    ROLLED_BACK,
    HandshakeIdentity,
    HandshakeVerdict,
)
from holdfast_coordinator.raft.transport import run_frames
from holdfast_coordinator.raft.transport.frames import (
    HELLO_BYTES_MAX,
    KIND_RAFT,
    KIND_VERDICT,
    LENGTH_BYTES,
    LENGTH_PREFIX,
    PROOF_BYTES,
    REDIAL_BODY,
    VERDICT_SEQUENCE,
    ConnectionRejected,
    compute_handshake_hmac,
    decode_body,
    decode_handshake_verdict,
    pack_frame,
    verify_frame,
)
from holdfast_coordinator.raft.transport.rejections import (
    OLDER_RELEASE,
    SECOND_PROCESS,
    TLS_HANDSHAKE_ABORTED,
)
from holdfast_coordinator.raft.transport.tls import (
    ANOTHER_NODES_CERTIFICATE,
    UNEXPECTED_TLS,
    TlsError,
    TlsPipe,
    looks_like_tls,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.config.certificates import PeerCertificates
    from holdfast_coordinator.raft.membership.rollback import RollbackDetector, RunIntroduction

HANDSHAKE_SECONDS = 2.0
"""The timeout for the handshake, which takes a real peer only milliseconds."""
DROPPED_SECRET_SECONDS = 1.0
"""The time for which a connection outlives its secret, so that its replacement can be established first."""
PING_SECONDS = 0.5
"""The idle time after which an empty frame is sent as a keepalive."""
LIVE_PING_PERIODS = 2.4
"""The silence, in multiples of `PING_SECONDS`, after which another process may take over a peer's name.

A healthy peer's frames can be two periods apart. A node that restarts without closing its connections waits this long.
"""
IDLE_TIMEOUT_SECONDS = 3.0
"""The time without any data from a peer after which its connection is closed."""
PARTIAL_FRAME_BYTES_MIN = 64 * 1024
"""The bytes by which an incomplete frame must grow in each idle timeout.

After a corrupted length prefix, later frames only fill the buffer. Heartbeats alone would take hours to reach the announced length.
"""
FRAME_TARGET_BYTES = 512 * 1024
"""The approximate size up to which messages are batched into one frame."""
SEND_BUFFER_HIGH_BYTES = 8 * 2**20
"""The send buffer size at which replication and application messages to a peer are paused."""
SEND_BUFFER_MAX_BYTES = 64 * 2**20
"""The send buffer size at which a peer that is not reading is disconnected."""


class TimeoutReason(StrEnum):
    """Why a connection was closed for lack of progress. That points to the network or a stalled peer, and is no refusal."""

    HANDSHAKE = "handshake timeout"
    SILENT_PEER = "silent peer"
    INCOMPLETE_FRAME = "incomplete frame"
    SEND_BUFFER_OVERFLOW = "send buffer overflow"


@dataclass(slots=True)
class TransportStats:
    """Peer connection and traffic counters since the node started."""

    rejected: Counter[str] = field(default_factory=Counter)
    """The number of rejected peer connections, by reason."""
    timed_out: Counter[str] = field(default_factory=Counter)
    """The number of peer connections that were closed for lack of progress, by `TimeoutReason`."""
    connections: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0


class NetworkListener(Protocol):
    """The receiver of peer messages and connection events; runs on the event loop and must not raise."""

    def on_connected(self, peer: str) -> None:
        """Handle a newly authenticated connection to `peer`."""

    def on_disconnected(self, peer: str) -> None:
        """Handle the loss of the connection to `peer`."""

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Handle Raft messages from `peer`."""

    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        """Handle application messages from `peer`."""

    def on_send_buffer_full(self, peer: str) -> None:
        """Pause sending to `peer`, whose send buffer is full."""

    def on_send_buffer_drained(self, peer: str) -> None:
        """Resume sending to `peer`, whose send buffer has drained."""


class PeerPolicy(Protocol):
    """The policy that decides whether an authenticated peer is a valid cluster member; must not raise."""

    def build_introduction(self) -> HandshakeIdentity:
        """Return this node's data directory id, limits digest and membership state for the handshake."""

    def check_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        """Decide whether to accept `peer`, given the identity in its handshake."""

    def on_peer_accepted(
        self, peer: str, theirs: HandshakeIdentity, verdict: HandshakeVerdict
    ) -> bool:
        """Record that this node and `peer` accepted each other, returning False to close the connection.

        Called before any message is exchanged.
        """

    def on_refused_by_peer(self, peer: str, code: str) -> None:
        """Handle the rejection of this node by `peer` for the reason `code`."""


@dataclass(frozen=True)
class TransportConfig:
    """The peer transport's settings: node identity, member addresses, cluster secret and entry size limit."""

    cluster: str
    node: str
    secret: bytes
    members: Mapping[str, tuple[str, int]]
    entry_bytes_max: int
    secondary_secret: bytes | None = None

    @property
    def valid_secrets(self) -> tuple[bytes, ...]:
        """The secrets that may authenticate a connection: one, or two during a rotation."""
        second = self.secondary_secret
        return (self.secret,) if second is None else (self.secret, second)

    @cached_property
    def frame_bytes_max(self) -> int:
        """The size of the largest frame that a peer may send.

        An append is smaller than three maximum-size entries (core/pysyncobj_adapter.py), and a frame ends once it
        reaches its target size.
        """
        return FRAME_TARGET_BYTES + 4 * self.entry_bytes_max + 2**20


class ConnectionOwner(Protocol):
    """The interface through which a peer connection calls the network that owns it."""

    config: TransportConfig
    certificates: PeerCertificates | None
    gate: PeerPolicy
    rollback_detector: RollbackDetector | None
    receiver: NetworkListener
    stats: TransportStats
    idle_allowance_seconds: float
    older_runs: dict[str, bytes]

    def find_connection(self, peer: str) -> PeerConnection | None:
        """Return the established connection to `peer`, or None."""

    def register_connection(self, connection: PeerConnection) -> bool:
        """Register a new unauthenticated connection, returning False if it was closed instead."""

    def on_established(self, connection: PeerConnection) -> None:
        """Activate a connection that has completed its handshake."""

    def on_closed(self, connection: PeerConnection) -> None:
        """Unregister a closed connection."""

    def build_hello(self, peer: str) -> bytes:
        """Build a handshake hello for `peer` with a fresh nonce."""

    def check_hello(self, data: bytes) -> tuple[str, HandshakeIdentity]:
        """Validate a hello and return its sender and introduction, or raise `ConnectionRejected`."""

    def record_rejection(self, reason: str, peer: str | None, address: object, detail: str) -> None:
        """Record why a connection was rejected."""


class PeerConnection(asyncio.Protocol):
    """The asyncio protocol for one connection to another node."""

    def __init__(self, network: ConnectionOwner, dialed: str | None) -> None:
        self.peer = dialed
        self.ready = False
        """Whether the handshake is complete: both sides are authenticated and have accepted each other."""
        self.was_refused = False
        self.closed = asyncio.Event()
        self.needs_replacement = asyncio.Event()
        """Set when the connection has closed, or its secret is outdated."""
        self.close_reason = ""
        """The reason the connection closed, for logging; empty while it is open."""
        self._network = network
        self.dialed = dialed is not None
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None
        self._tls: TlsPipe | None = None
        self._is_half_closed = False
        self._is_inactive = True
        """Whether sending and delivery are disabled, because the connection is not yet open or was closed."""
        self._is_full = False
        """Whether the send buffer has reached its high-water mark and not yet drained."""
        self._secret: bytes | None = None
        """The secret that authenticates this connection, once the handshake has chosen it."""
        self._own_hello = b""
        self._hellos = (b"", b"")
        self._keys = (b"", b"")
        self._has_keys = False
        self._peer_introduction = HandshakeIdentity()
        self._rollback_detector: RollbackDetector | None = None
        """The network's rollback detector, once the exchange of the frames of run_frames.py has begun."""
        self._peer_run: RunIntroduction | None = None
        self._frames_at_contest: int | None = None
        """The number of frames received when another process was last refused in favor of this connection."""
        self._reported_index = 0
        self._sequences = [0, 0]
        self._timer: asyncio.TimerHandle | None = None
        self._last_sent_at = self._last_received_at = self._checked_at = 0.0
        self._frame_progress = (0, 0, 0.0)
        """The number of received frames, the buffered bytes, and the time at which reception was last seen to advance."""
        self._now: Callable[[], float] = lambda: 0.0
        """The event loop's clock, cached because looking up the running loop makes a system call."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake timer and, on an outgoing connection, begin the handshake."""
        transport = cast("asyncio.Transport", transport)  # uvloop's do not inherit from it
        self._transport, self._is_inactive = transport, False
        transport.set_write_buffer_limits(high=SEND_BUFFER_HIGH_BYTES)
        loop = asyncio.get_running_loop()
        self._now = loop.time
        self._timer = loop.call_later(HANDSHAKE_SECONDS, self._on_handshake_timeout)
        if not self._network.register_connection(self):
            return
        certificates = self._network.certificates
        if certificates is not None:
            self._tls = TlsPipe(certificates.contexts(), dials=self.dialed)
            if self.dialed:
                self._tls.start_handshake()
                transport.write(self._tls.drain_outgoing())
        elif self.dialed:
            self._send_hello()

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection closed and notify the network."""
        if (
            self.dialed
            and self._tls is not None
            and not self._tls.is_open
            and not self._is_inactive
        ):
            self.was_refused = True
            self._record_rejection(TLS_HANDSHAKE_ABORTED)
        self.close_reason = self.close_reason or str(exc or "the peer closed the connection")
        self.close()
        if self.ready and self._rollback_detector is not None:
            self._rollback_detector.on_peer_disconnected()
        self._network.on_closed(self)
        self.closed.set()
        self.needs_replacement.set()

    def pause_writing(self) -> None:
        """Notify the listener that the send buffer is full."""
        self._is_full = True
        if self.ready:
            self._network.receiver.on_send_buffer_full(self.peer or "")

    def resume_writing(self) -> None:
        """Notify the listener that the send buffer has drained."""
        self._is_full = False
        if self.ready:
            self._network.receiver.on_send_buffer_drained(self.peer or "")

    def close(self) -> None:
        """Abort the connection, so that nothing more is sent or delivered."""
        self.close_reason = self.close_reason or "this node closed the connection"
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._transport is not None and not self._transport.is_closing():
            self._transport.abort()
        self._transport, self._is_inactive = None, True
        self._buffer.clear()

    def check_secret(self) -> None:
        """Have the connection replaced if its secret is outdated, and close it if that secret is no longer valid."""
        config = self._network.config
        if self._secret is None or self._secret == config.secret:
            return
        if self.ready and not self.dialed:
            self.send_frame(REDIAL_BODY)
        if self._secret in config.valid_secrets:
            return
        if self.ready:
            self.needs_replacement.set()
            asyncio.get_running_loop().call_later(DROPPED_SECRET_SECONDS, self._close_as_outdated)
        else:
            self._close_as_outdated()

    def _close_as_outdated(self) -> None:
        self.close_reason = self.close_reason or "its cluster secret is no longer valid"
        self.close()

    def reject(self, reason: str) -> None:
        """Close the connection and count it as rejected for `reason`."""
        self.close_reason = reason
        self._record_rejection(reason)
        self.close()

    def _time_out(self, reason: TimeoutReason) -> None:
        """Close the connection and count it as timed out for `reason`."""
        self.close_reason = reason.value
        self._network.stats.timed_out[reason.value] += 1
        self.close()

    def _record_rejection(self, reason: str, detail: str = "") -> None:
        address = None if self._transport is None else self._transport.get_extra_info("peername")
        self._network.record_rejection(reason, self.peer, address, detail)

    def _on_handshake_timeout(self) -> None:
        if self._is_half_closed:
            self.close()
        else:
            self._time_out(TimeoutReason.HANDSHAKE)

    def _half_close(self) -> None:
        """Half-close the connection so that the peer can still read why it was rejected.

        If the peer does not then close its side, the handshake timeout does.
        """
        self._is_half_closed = self._is_inactive = True
        self.was_refused = True
        self._buffer.clear()
        if self._transport is not None:
            # After a full close, further data from the peer would cause a reset that discards the reason.
            with contextlib.suppress(OSError):  # already disconnected
                self._transport.write_eof()

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes waiting in the send buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def send_frame(self, body: bytes) -> None:
        """Send `body` as one frame, or disconnect the peer if its send buffer has overflowed."""
        if self._is_inactive or self._transport is None:
            return
        if self._is_full and self.unsent_bytes > SEND_BUFFER_MAX_BYTES:
            return self._time_out(TimeoutReason.SEND_BUFFER_OVERFLOW)
        frame = pack_frame(self._keys[0], self._sequences[0], body)
        self._sequences[0] += 1
        self._last_sent_at = self._now()
        stats = self._network.stats
        stats.frames_out += 1
        stats.bytes_out += len(frame)
        self._write(frame)

    def _write(self, data: bytes) -> None:
        if self._is_inactive or self._transport is None:
            return
        if self._tls is not None:
            self._tls.write_plaintext(data)
            data = self._tls.drain_outgoing()
        self._transport.write(data)

    def data_received(self, data: bytes) -> None:
        """Decrypt and process received bytes, closing the connection if they are invalid."""
        if self._is_inactive:
            return  # discard data that the loop read before the close
        self._last_received_at = self._now()
        size = len(data) - LENGTH_BYTES
        try:
            if self._tls is None:
                is_alone = self.ready and size >= 0 and not self._buffer
                if is_alone and LENGTH_PREFIX.unpack_from(data)[0] == size:
                    self._on_frame(data[LENGTH_BYTES:])  # usually exactly one frame arrives
                else:
                    self._split_and_handle_frames(data)
            else:
                self._process_tls_bytes(self._tls, data)
        except ConnectionRejected as rejected:
            self.reject(rejected.args[0])
        except TlsError as error:
            self._record_rejection(error.reason, error.detail)
            self._flush_tls()
            if self.ready:
                self.close()
            else:
                self._half_close()

    def _process_tls_bytes(self, tls: TlsPipe, data: bytes) -> None:
        if tls.feed_encrypted(data) and self.dialed:
            if (self.peer or "").lower() not in tls.peer_certificate_names:
                self.was_refused = True
                raise ConnectionRejected(ANOTHER_NODES_CERTIFICATE)
            self._send_hello()
        if tls.is_open:
            for piece in tls.read_decrypted():
                self._split_and_handle_frames(piece)
                if self._is_inactive:
                    return
        self._flush_tls()

    def _flush_tls(self) -> None:
        """Send pending TLS protocol data: handshake messages, alerts and key updates."""
        waiting = b"" if self._tls is None else self._tls.drain_outgoing()
        if not waiting or self._transport is None:
            return
        if self.unsent_bytes > SEND_BUFFER_MAX_BYTES:
            return self._time_out(TimeoutReason.SEND_BUFFER_OVERFLOW)
        self._transport.write(waiting)

    def _split_and_handle_frames(self, data: bytes) -> None:
        """Split received bytes into frames and handle each, raising `ConnectionRejected` for an invalid one."""
        buffer = self._buffer
        if buffer:
            buffer += data
        received = buffer or data
        position, end = 0, len(received)
        network = self._network
        while not self._is_inactive and end - position >= LENGTH_BYTES:
            (length,) = LENGTH_PREFIX.unpack_from(received, position)
            begin = position + LENGTH_BYTES
            if length > HELLO_BYTES_MAX and not (
                self.ready and length <= network.config.frame_bytes_max
            ):
                head = b"" if self._has_keys else bytes(received[position:begin])
                if looks_like_http(head):
                    return self._reject_http_client()
                raise ConnectionRejected(
                    UNEXPECTED_TLS if looks_like_tls(head) else "frame too large"
                )
            if begin + length > end:
                break
            position = begin + length
            frame = bytes(received[begin:position])
            if not self.ready:
                self._on_setup_frame(frame)
                continue
            self._on_frame(frame)
        if self._is_inactive:
            return
        if received is buffer:
            del buffer[:position]
        elif position < end:
            buffer += received[position:]

    def _on_frame(self, frame: bytes) -> None:
        """Authenticate a frame on an established connection and deliver its messages."""
        network, sequences = self._network, self._sequences
        body = verify_frame(self._keys[1], sequences[1], frame)
        sequences[1] += 1
        stats = network.stats
        stats.frames_in += 1
        stats.bytes_in += len(frame)
        if not body:
            return  # a ping
        if body == REDIAL_BODY:
            return self.needs_replacement.set()
        detector = self._rollback_detector
        if detector is not None and body[:1] == run_frames.PROGRESS_PREFIX:
            return detector.on_progress_report(self.peer or "", run_frames.decode_progress(body))
        kind, items = decode_body(body, network.config.entry_bytes_max)
        if kind == KIND_RAFT:
            if detector is not None:
                detector.observe_messages(self.peer or "", items)
            network.receiver.on_messages(self.peer or "", items)
        else:
            network.receiver.on_payloads(self.peer or "", items)

    def _reject_http_client(self) -> None:
        """Send a wrong-port error to an HTTP client that connected to the Raft port."""
        self._write(wrong_port_response("the other nodes"))
        self._record_rejection("HTTP")
        self._half_close()

    def _on_setup_frame(self, frame: bytes) -> None:
        """Handle a frame during connection setup: a handshake message, or the peer's accept-or-reject decision."""
        if self._rollback_detector is not None and self._peer_run is None:
            body = verify_frame(self._keys[1], run_frames.INTRODUCTION_SEQUENCE, frame)
            self._on_run_introduction(self._rollback_detector, run_frames.decode_introduction(body))
        elif self._has_keys:
            body = verify_frame(self._keys[1], VERDICT_SEQUENCE, frame)
            self._on_handshake_verdict(decode_handshake_verdict(body))
        else:
            self._on_handshake(frame)

    def _on_handshake(self, frame: bytes) -> None:
        if self.dialed:
            self._finish_outgoing_handshake(frame)
        elif self._secret is None:
            self._respond_to_hello(frame)
        else:
            expected = compute_handshake_hmac(self._secret, b"dialer", *self._hellos)
            if not hmac.compare_digest(frame, expected):
                raise ConnectionRejected("wrong secret")
            self._derive_keys_and_check_peer(self._secret)

    def _respond_to_hello(self, frame: bytes) -> None:
        sender, self._peer_introduction = self._network.check_hello(frame)
        if self._tls is not None and sender.lower() not in self._tls.peer_certificate_names:
            self.peer = sender
            raise ConnectionRejected(ANOTHER_NODES_CERTIFICATE)
        own = self._network.build_hello(sender)
        self.peer = sender
        self._hellos = (frame, own)
        self._secret = self._network.config.secret
        response = own + compute_handshake_hmac(self._secret, b"acceptor", *self._hellos)
        self._write_handshake(response)

    def _finish_outgoing_handshake(self, frame: bytes) -> None:
        response, peer_proof = frame[:-PROOF_BYTES], frame[-PROOF_BYTES:]
        self._hellos = (self._own_hello, response)
        # Check the proof first, so that unauthenticated data is never parsed.
        for secret in self._network.config.valid_secrets:
            expected = compute_handshake_hmac(secret, b"acceptor", *self._hellos)
            if hmac.compare_digest(peer_proof, expected):
                self._secret = secret
                break
        else:
            raise ConnectionRejected("wrong secret")
        sender, self._peer_introduction = self._network.check_hello(response)
        if sender != self.peer:
            raise ConnectionRejected("another node")
        own_proof = compute_handshake_hmac(secret, b"dialer", *self._hellos)
        self._write_handshake(own_proof)
        self._derive_keys_and_check_peer(secret)

    def _send_hello(self) -> None:
        """Send the hello that starts the handshake on an outgoing connection."""
        self._own_hello = self._network.build_hello(self.peer or "")
        self._write_handshake(self._own_hello)

    def _write_handshake(self, data: bytes) -> None:
        self._write(LENGTH_PREFIX.pack(len(data)) + data)

    def _derive_keys_and_check_peer(self, secret: bytes) -> None:
        out, back = (b"dialer key", b"acceptor key")
        if not self.dialed:
            out, back = back, out
        self._keys = (
            compute_handshake_hmac(secret, out, *self._hellos),
            compute_handshake_hmac(secret, back, *self._hellos),
        )
        self._has_keys = True
        peer, detector = self.peer or "", self._network.rollback_detector
        if detector is None:
            self._send_verdict(self._network.gate.check_peer(peer, self._peer_introduction))
        elif all(map(run_frames.offers_run_frames, self._hellos)):
            self._rollback_detector = detector
            directory = self._peer_introduction.directory.hex()
            body = run_frames.encode_introduction(detector.build_introduction(peer, directory))
            self._write(pack_frame(self._keys[0], run_frames.INTRODUCTION_SEQUENCE, body))
        else:
            self._end_handshake_with_older_release()

    def _end_handshake_with_older_release(self) -> None:
        """Refuse an older release without a verdict, because it knows none for this case."""
        self._record_rejection(OLDER_RELEASE)
        self._half_close()

    def refuse_older_release(self, release: str) -> None:
        """Close this established connection, and remember the peer's process, whose next handshakes then fail."""
        if self._peer_run is not None:
            self._network.older_runs[self.peer or ""] = self._peer_run.run_id
        self.was_refused, self.close_reason = True, OLDER_RELEASE
        self._record_rejection(OLDER_RELEASE, release)
        self.close()

    def _on_run_introduction(self, detector: RollbackDetector, theirs: RunIntroduction) -> None:
        self._peer_run, peer = theirs, self.peer or ""
        if self._network.older_runs.get(peer) == theirs.run_id:
            self._end_handshake_with_older_release()
            return
        detector.check_self(peer, theirs)
        established = self._network.find_connection(peer)
        if detector.is_rolled_back:
            self._send_verdict(HandshakeVerdict(ROLLED_BACK))
        elif established and established.is_live and established._is_with_another_process(theirs):
            self._refuse_second_process(established)
        else:
            self._send_verdict(self._network.gate.check_peer(peer, self._peer_introduction))

    @property
    def is_live(self) -> bool:
        """Whether data has arrived as recently as it does from a healthy peer."""
        return self._now() - self._last_received_at <= LIVE_PING_PERIODS * PING_SECONDS

    def _record_contest(self) -> bool:
        """Note that another process was refused, and return whether the peer has sent a frame since the previous refusal."""
        previous = self._frames_at_contest
        self._frames_at_contest = self._sequences[1]
        return previous is not None and self._sequences[1] > previous

    def _is_with_another_process(self, run: RunIntroduction) -> bool:
        return self._peer_run is not None and self._peer_run.run_id != run.run_id

    def _refuse_second_process(self, established: PeerConnection) -> None:
        """End a handshake under the name of a live peer, and record nothing about that peer's data directory.

        A process with the same directory id gets no verdict. It may be the restarted peer, which only has to try again.
        The refusal is therefore counted and logged only on evidence that both processes run.
        """
        if self._peer_introduction.directory != established._peer_introduction.directory:
            self._write_verdict(HandshakeVerdict(DIRECTORY_MISMATCH))
        do_both_run = established._record_contest()
        if do_both_run:
            self._record_rejection(SECOND_PROCESS)
        self._half_close()

    def _write_verdict(self, verdict: HandshakeVerdict) -> None:
        body = msgpack.packb([KIND_VERDICT, verdict.code, verdict.admit_index])
        self._write(pack_frame(self._keys[0], VERDICT_SEQUENCE, body))

    def _send_verdict(self, verdict: HandshakeVerdict) -> None:
        self._write_verdict(verdict)
        if verdict.code != ACCEPTED:
            self._record_rejection(verdict.code)
            self._half_close()

    def _on_handshake_verdict(self, verdict: HandshakeVerdict) -> None:
        peer, gate = self.peer or "", self._network.gate
        detector, directory = self._rollback_detector, self._peer_introduction.directory.hex()
        if verdict.code != ACCEPTED:
            self.was_refused = True
            gate.on_refused_by_peer(peer, verdict.code)
            if detector is not None and verdict.code == ROLLED_BACK:
                detector.on_peer_rolled_back(peer, directory)
                raise ConnectionRejected(ROLLED_BACK)
            raise ConnectionRejected(f"refused by peer: {verdict.code}")
        if not gate.on_peer_accepted(peer, self._peer_introduction, verdict):
            return self.close()
        if (
            detector
            and self._peer_run
            and not detector.on_peer_accepted(peer, directory, self._peer_run)
        ):
            return self.close()
        self.ready = True
        if self._timer is not None:
            self._timer.cancel()
        self._last_sent_at = self._last_received_at = self._checked_at = self._now()
        self._frame_progress = 0, 0, self._checked_at
        self._timer = asyncio.get_running_loop().call_later(PING_SECONDS, self._ping_or_time_out)
        self._network.on_established(self)

    def _ping_or_time_out(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        if was_paused := now - self._checked_at > 2 * PING_SECONDS:
            # This process was paused, so the peer's data may still be unread.
            self._last_received_at = now
        self._checked_at = now
        timeout = IDLE_TIMEOUT_SECONDS + self._network.idle_allowance_seconds
        if now - self._last_received_at > timeout:
            return self._time_out(TimeoutReason.SILENT_PEER)
        frames, buffered, advanced_at = self._frame_progress
        has_grown = len(self._buffer) >= buffered + PARTIAL_FRAME_BYTES_MIN
        if was_paused or not self._buffer or self._sequences[1] > frames or has_grown:
            self._frame_progress = self._sequences[1], len(self._buffer), now
        elif now - advanced_at > timeout:
            return self._time_out(TimeoutReason.INCOMPLETE_FRAME)
        self._timer = loop.call_later(PING_SECONDS, self._ping_or_time_out)
        if (
            self._rollback_detector
            and (index := self._rollback_detector.stored_commit_index) != self._reported_index
        ):
            self._reported_index = index
            self.send_frame(run_frames.encode_progress(index))
        elif now - self._last_sent_at >= PING_SECONDS:
            self.send_frame(b"")
