"""TLS encryption and decryption for peer connections, on memory buffers instead of sockets.

No data passes until the peer has presented a certificate signed by this node's CA. An OpenSSL failure ends the
connection with one of the fixed reasons below and an alert for the peer. peer_connection.py checks the names in the
certificate.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.config.certificates import describe_verification_error, subject_alt_names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.config.certificates import PeerTlsContexts

HANDSHAKE_BYTES_MAX: Final = 512 * 1024
"""The maximum number of bytes accepted before the TLS handshake completes.

OpenSSL accepts a certificate chain of 100 KiB, and event loops read 256 KiB at once.
"""

READ_BYTES: Final = 64 * 1024
"""The number of decrypted bytes requested per read; a TLS record holds 16 KiB."""

NO_TLS_ALERT: Final = b"\x15\x03\x03\x00\x02\x02\x46"
"""A fatal `protocol_version` TLS alert for plaintext peers, to which OpenSSL itself sends nothing."""

_HANDSHAKE_RECORD = 0x16
_INITIAL_RECORD_TYPES = frozenset({0x15, _HANDSHAKE_RECORD})
"""The possible first bytes of a TLS stream: the alert and handshake record types."""

NO_TLS = "no TLS"
UNEXPECTED_TLS = "unexpected TLS"
NO_CERTIFICATE = "no certificate"
OWN_CERTIFICATE_REFUSED = "own certificate refused by peer"
ANOTHER_NODES_CERTIFICATE = "certificate of another node"
TLS_FAILED = "TLS failed"


class TlsError(Exception):
    """A fatal TLS failure, with a fixed `reason` and OpenSSL's description as `detail`."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


def looks_like_tls(head: bytes) -> bool:
    """Return whether a connection's first bytes are a TLS record header.

    Read as the length of a hello, these bytes would far exceed the limit, so the two cannot be confused.
    """
    return (
        len(head) >= 3
        and head[0] in _INITIAL_RECORD_TYPES
        and head[1] == 3
        and head[2] in (1, 2, 3, 4)
    )


class TlsPipe:
    """One end of a TLS connection, operating on memory buffers.

    After each call, write the result of `drain_outgoing` to the socket.
    """

    def __init__(self, contexts: PeerTlsContexts, *, dials: bool) -> None:
        self.is_open = False
        """Whether the TLS handshake is complete and the peer's certificate is verified.

        A dialer learns only later whether its own certificate was accepted.
        """
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = contexts.dialer if dials else contexts.acceptor
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not dials)
        self._received_bytes = 0

    @property
    def peer_certificate_names(self) -> frozenset[str]:
        """The lowercase names in the peer's certificate; empty until the handshake completes."""
        return subject_alt_names(self._tls.getpeercert()) if self.is_open else frozenset()

    def drain_outgoing(self) -> bytes:
        """Remove and return the encrypted bytes waiting to be sent."""
        return self._outgoing.read()

    def start_handshake(self) -> None:
        """Start the TLS handshake as the client."""
        self._advance_handshake()

    def feed_encrypted(self, data: bytes) -> bool:
        """Process bytes from the socket and return whether they completed the handshake, or raise `TlsError`."""
        self._incoming.write(data)
        if self.is_open:
            return False
        if self._received_bytes == 0 and data[0] not in _INITIAL_RECORD_TYPES:
            self._outgoing.write(NO_TLS_ALERT)
            raise TlsError(NO_TLS)
        self._received_bytes += len(data)
        if self._received_bytes > HANDSHAKE_BYTES_MAX:
            raise TlsError(TLS_FAILED, f"the TLS handshake exceeds {HANDSHAKE_BYTES_MAX} bytes")
        return self._advance_handshake()

    def read_decrypted(self) -> Iterator[bytes]:
        """Yield the decrypted data received so far, raising `TlsError` if decryption fails."""
        while True:
            try:
                data = self._tls.read(READ_BYTES)
            except ssl.SSLWantReadError:
                return
            except ssl.SSLError as error:
                raise _to_tls_error(error) from None
            if not data:
                return  # the peer has shut down TLS
            yield data

    def write_plaintext(self, data: bytes) -> None:
        """Encrypt `data` for sending; the handshake must be complete."""
        view = memoryview(data)
        while view:
            view = view[self._tls.write(view) :]

    def _advance_handshake(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise _to_tls_error(error) from None
        self.is_open = True
        return True


def _to_tls_error(error: ssl.SSLError) -> TlsError:
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsError(describe_verification_error(error), error.verify_message)
    openssl_reason = error.reason or type(error).__name__
    if openssl_reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsError(NO_CERTIFICATE)
    if "ALERT" in openssl_reason and (
        "CERTIFICATE" in openssl_reason or "UNKNOWN_CA" in openssl_reason
    ):
        return TlsError(OWN_CERTIFICATE_REFUSED, openssl_reason)
    if "ALERT_PROTOCOL_VERSION" in openssl_reason:
        return TlsError(NO_TLS, openssl_reason)
    return TlsError(TLS_FAILED, openssl_reason)
