"""Loading, validation and reloading of a node's TLS certificates.

A certificate that peers would reject is rejected here first, by an in-memory handshake. Peers use mutual TLS and compare
subject alternative names exactly: no wildcards, no common name. Only TLS 1.3 is allowed, because both ends are Holdfast.
Session resumption is off, so every connection presents its certificate. OpenSSL checks expiry against the wall clock.
"""

from __future__ import annotations

import contextlib
import logging
import ssl
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.text import pem_files
from holdfast.runtime.text.file_reloader import FileReloader
from holdfast.runtime.text.pem_files import PemError
from holdfast.runtime.text.pem_files import describe_ssl_error as describe_ssl_error
from holdfast.runtime.wall_clock import utc_now

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

HANDSHAKE_ROUNDS_MAX: Final = 4
"""Rounds needed to finish a TLS 1.3 handshake: client hello, server hello, client certificate, and one spare."""

RETRY_SECONDS: Final = 1.0
"""The pause before a certificate that was not yet valid is loaded again."""

_EXPIRED, _NOT_YET_VALID = 10, 9
_UNKNOWN_CA = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's verification codes (`X509_V_ERR_...`), which have not changed for decades."""

TLS_PROTOCOLS: Final = (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The PEM files for TLS between nodes: trusted CA, certificate chain, and unencrypted private key."""

    ca: Path
    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True)
class HttpsCertificateFiles:
    """The PEM files of a node's HTTPS listener.

    Attributes:
        ca: The CA of client certificates. None if the node requests no client certificate.
        requires_client_certificate: Whether connections without a client certificate are rejected.
    """

    certificate: Path
    key: Path
    ca: Path | None = None
    requires_client_certificate: bool = False

    @property
    def paths(self) -> tuple[Path, ...]:
        """The paths of all configured PEM files."""
        return tuple(path for path in (self.certificate, self.key, self.ca) if path is not None)


class CertificateError(Exception):
    """A certificate, key or CA file is unusable; `field` names the setting (`ca`, `certificate` or `key`)."""

    def __init__(self, field: str, file: Path, detail: str) -> None:
        self.field = field
        self.file = file
        super().__init__(f"{str(file)!r} {detail}")


class NotYetValidError(CertificateError):
    """A certificate or one of its issuers is not yet valid. Unlike an expiry, this passes without an operator."""


@dataclass(frozen=True, slots=True)
class PeerTlsContexts:
    """The mutual TLS contexts for incoming (`acceptor`) and outgoing (`dialer`) peer connections."""

    acceptor: ssl.SSLContext
    dialer: ssl.SSLContext


def load_peer_tls_contexts(files: CertificateFiles, node: str) -> PeerTlsContexts:
    """Build the TLS contexts of `node` from its PEM files, or raise `CertificateError`."""
    texts = {name: read_pem(name, getattr(files, name)) for name in ("ca", "certificate")}
    check_private_key(files.key)
    contexts = PeerTlsContexts(
        _build_context(ssl.PROTOCOL_TLS_SERVER, files, texts),
        _build_context(ssl.PROTOCOL_TLS_CLIENT, files, texts),
    )
    names = _verify_own_certificate(contexts, files)
    if node.lower() not in names:
        held = ", ".join(sorted(names)) or "none"
        detail = (
            f"does not name node {node}: its subjectAltName must hold DNS:{node} (it holds {held}); "
            "the other nodes refuse it"
        )
        raise CertificateError("certificate", files.certificate, detail)
    return contexts


def subject_alt_names(certificate: Mapping[str, Any] | None, kind: str = "DNS") -> frozenset[str]:
    """Return the lowercase subject alternative names of type `kind` from a `getpeercert` result."""
    entries = (certificate or {}).get("subjectAltName", ())
    return frozenset(value.lower() for each, value in entries if each == kind)


def describe_verification_error(error: ssl.SSLCertVerificationError) -> str:
    """Map a certificate verification error to one of four fixed reason strings."""
    if error.verify_code in _UNKNOWN_CA:
        return "certificate of an unknown CA"
    if error.verify_code == _EXPIRED:
        return "certificate expired"
    if error.verify_code == _NOT_YET_VALID:
        return "certificate not yet valid"
    return "certificate refused"


def raise_if_refused_for_dates(error: ssl.SSLCertVerificationError, certificate: Path) -> None:
    """Raise a `CertificateError` that names the clock, if a certificate has expired or is not yet valid."""
    if error.verify_code not in (_EXPIRED, _NOT_YET_VALID):
        return
    detail = (
        f"or one of its issuers is refused: {error.verify_message}. The clock of this machine shows "
        f"{utc_now():%Y-%m-%d %H:%M:%S} UTC; set the clock if that is wrong"
    )
    if error.verify_code == _EXPIRED:
        raise CertificateError(
            "certificate", certificate, f"{detail}, or else renew the certificate"
        ) from None
    raise NotYetValidError("certificate", certificate, detail) from None


def certificate_warnings(files: CertificateFiles) -> list[str]:
    """Return warnings about key permissions and strict verification, for files that loaded successfully."""
    authorities = [read_pem("ca", files.ca)]
    return key_permission_warnings(files.key) + strict_verification_warnings(
        files.certificate, files.key, authorities
    )


def strict_verification_warnings(
    certificate: Path, key: Path, authorities: Sequence[str]
) -> list[str]:
    """Return a warning if the certificate passes normal verification but fails strict X.509 verification.

    `authorities` are the PEM texts of the trusted CAs. A certificate signed by none of them cannot be checked.
    """
    acceptor, dialer = (ssl.SSLContext(side) for side in TLS_PROTOCOLS)
    load_cert_and_key(acceptor, certificate, key)
    dialer.check_hostname = False
    dialer.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    for text in authorities:
        dialer.load_verify_locations(cadata=text)
    if _probe_handshake_error(dialer, acceptor) is not None:
        return []  # signed by another CA
    dialer.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    reason = _probe_handshake_error(dialer, acceptor)
    if reason is None:
        return []
    return [
        f"{certificate}: clients on Python 3.13 and later refuse it: {reason}. `holdfast init` makes "
        "certificates for every client"
    ]


def _probe_handshake_error(dialer: ssl.SSLContext, acceptor: ssl.SSLContext) -> str | None:
    """Return why the TLS client rejects the server's certificate, or None if the handshake succeeds."""
    try:
        handshake_in_memory(dialer, acceptor)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    return None


def key_permission_warnings(key: Path) -> list[str]:
    """Return a warning if the private key file is world-readable."""
    try:
        mode = stat.S_IMODE(key.stat().st_mode)
    except OSError:
        return []  # reported when the key is loaded
    if mode & stat.S_IROTH:
        return [f"{key}: every user of this machine can read the key (chmod 600)"]
    return []


class CertificateReloader[T](FileReloader[T]):
    """The TLS contexts of a node, reloaded when the certificate files change."""

    _retry_at = 0.0

    def _claim_retry(self) -> bool:
        """Retry only what time can mend, and rarely, because anyone who can connect could keep the node loading."""
        now = boot_seconds()
        if self._failure_type is not NotYetValidError or now < self._retry_at:
            return False
        self._retry_at = now + RETRY_SECONDS
        return True

    def contexts(self) -> T:
        """Return the last good TLS contexts for a new connection."""
        if self.value is not self.read():
            log.info("%s has read its new certificate", self.owner)
        return self.value


class PeerCertificates(CertificateReloader[PeerTlsContexts]):
    """The TLS contexts for connections between nodes, reloaded when their files change."""

    def __init__(self, files: CertificateFiles, node: str) -> None:
        """Load the certificates of `node`, or raise `CertificateError`."""
        paths = (files.ca, files.certificate, files.key)
        super().__init__(paths, lambda _: load_peer_tls_contexts(files, node), f"node {node}")


def read_pem(field: str, path: Path) -> str:
    """Return the PEM blocks of a file, or raise `CertificateError`."""
    try:
        return pem_files.read_pem_blocks(path)
    except PemError as error:
        raise CertificateError(field, path, error.detail) from None


def check_private_key(path: Path) -> None:
    """Raise `CertificateError` unless the file contains an unencrypted private key."""
    text = read_pem("key", path)
    if "PRIVATE KEY-----" not in text:
        raise CertificateError("key", path, "holds no private key in PEM form")
    if "ENCRYPTED" in text:
        detail = "is protected by a passphrase, which a node cannot prompt for; use an unencrypted key (chmod 600)"
        raise CertificateError("key", path, detail)


def _build_context(protocol: int, files: CertificateFiles, texts: dict[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Node names are not host names (they may contain `_`, or look like an address), and wildcards must not match. Instead, both
    # sides compare the subject alternative names before sending any data.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    # Trust only the cluster's CA, not the system trust store.
    add_ca(context, "ca", files.ca, texts["ca"])
    # Parse the certificate in a throwaway context: the real one must not trust its own certificate as a CA.
    add_ca(ssl.SSLContext(protocol), "certificate", files.certificate, texts["certificate"])
    load_cert_and_key(context, files.certificate, files.key)
    return context


def load_cert_and_key(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Load a certificate chain and its key into `context`, or raise `CertificateError`."""
    try:
        pem_files.load_cert_and_key(context, certificate, key)
    except PemError as error:
        field = "key" if error.file == key else "certificate"
        raise CertificateError(field, error.file, error.detail) from None


def add_ca(context: ssl.SSLContext, field: str, path: Path, text: str) -> None:
    """Make `context` trust the CA certificates in `text`, or raise `CertificateError`."""
    try:
        context.load_verify_locations(cadata=text)
    except ssl.SSLError as error:
        detail = f"holds no certificate in PEM form: {describe_ssl_error(error)}"
        raise CertificateError(field, path, detail) from None


def handshake_in_memory(
    dialer_context: ssl.SSLContext, acceptor_context: ssl.SSLContext
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run a TLS handshake in memory and return the client and server ends, or raise `ssl.SSLError`."""
    to_acceptor, to_dialer = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialer = dialer_context.wrap_bio(to_dialer, to_acceptor)
    acceptor = acceptor_context.wrap_bio(to_acceptor, to_dialer, server_side=True)
    for end in (dialer, acceptor) * HANDSHAKE_ROUNDS_MAX:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dialer, acceptor


def _verify_own_certificate(contexts: PeerTlsContexts, files: CertificateFiles) -> frozenset[str]:
    """Verify the node's certificate in a handshake with itself and return its DNS names."""
    try:
        _, acceptor = handshake_in_memory(contexts.dialer, contexts.acceptor)
    except ssl.SSLCertVerificationError as error:
        raise_if_refused_for_dates(error, files.certificate)
        detail = (
            f"would be refused by the other nodes: {error.verify_message}. It must be signed by "
            f"{str(files.ca)!r}, and allow serverAuth and clientAuth"
        )
        raise CertificateError("certificate", files.certificate, detail) from None
    except ssl.SSLError as error:
        detail = f"cannot be used: {describe_ssl_error(error)}"
        raise CertificateError("certificate", files.certificate, detail) from None
    return subject_alt_names(acceptor.getpeercert())
