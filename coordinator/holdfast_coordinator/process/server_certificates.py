"""Loads and validates the HTTPS server certificate (`http_tls` in cluster.yml).

A certificate that every client would reject is rejected at load time, with the file and the reason. Only TLS 1.3 is
allowed, without session resumption. Unlike a Raft certificate, it may be signed by any CA that the clients trust.
Client certificates are requested only if `ca` is set.

Replaced files apply to new connections, and open ones stay even after their certificate has expired. A certificate that does
not match its key is logged and not used. A node that refuses a client's certificate just closes the connection, and counts it
in `holdfast_http_connections_ended_total{reason="tls_failed"}`.
"""

from __future__ import annotations

import ipaddress
import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast_coordinator.config import certificates
from holdfast_coordinator.config.certificates import HttpsCertificateFiles as HttpsCertificateFiles

if TYPE_CHECKING:
    from collections.abc import Sequence


def load_server_context(files: HttpsCertificateFiles) -> ssl.SSLContext:
    """Create the server's TLS context and test it with a handshake, or raise `CertificateError`."""
    text = certificates.read_pem("certificate", files.certificate)
    certificates.check_private_key(files.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    if files.ca is not None:
        certificates.add_ca(context, "ca", files.ca, certificates.read_pem("ca", files.ca))
        context.verify_mode = (
            ssl.CERT_REQUIRED if files.requires_client_certificate else ssl.CERT_OPTIONAL
        )
    certificates.add_ca(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), "certificate", files.certificate, text
    )
    certificates.load_cert_and_key(context, files.certificate, files.key)
    _verify_hostnames(files, text)
    return context


def read_certificate_hostnames(files: HttpsCertificateFiles) -> frozenset[str]:
    """Return the DNS names and IP addresses that the server certificate covers, or raise `CertificateError`."""
    return _verify_hostnames(files, certificates.read_pem("certificate", files.certificate))


def find_certificate_warnings(
    files: HttpsCertificateFiles, host: str, authorities: Sequence[Path] = ()
) -> list[str]:
    """Return warnings about a usable but questionable server certificate.

    Call after `load_server_context`. `host` is the node's configured host name, and `authorities` are the local files of CAs that
    may have signed the certificate.
    """
    found = certificates.key_permission_warnings(files.key)
    known = [certificates.read_pem("ca", path) for path in authorities]
    known.append(certificates.read_pem("certificate", files.certificate))
    found += certificates.strict_verification_warnings(files.certificate, files.key, known)
    names, host = read_certificate_hostnames(files), _normalize_host(host)
    wildcard = f"*.{host.partition('.')[2]}"
    if host not in names and wildcard not in names:
        held = ", ".join(sorted(names)) or "none"
        found.append(
            f"{files.certificate}: does not name {host} (certificate names: {held}), so clients that use this address "
            "will reject it"
        )
    return found


class ReloadingServerTlsContext(certificates.CertificateReloader[ssl.SSLContext]):
    """The server's TLS context, reloaded for new connections when its files change."""

    def __init__(self, files: HttpsCertificateFiles, node: str) -> None:
        """Load the certificate files, or raise `CertificateError`."""
        super().__init__(
            files.paths, lambda _: load_server_context(files), f"node {node}, for HTTP,"
        )


def _verify_hostnames(files: HttpsCertificateFiles, text: str) -> frozenset[str]:
    """Test the server certificate with an in-memory TLS handshake and return the names that it covers.

    The test client trusts exactly this certificate, so validity dates and key usage are checked, but not the signature.
    """
    acceptor_context, dialer_context = (ssl.SSLContext(side) for side in certificates.TLS_PROTOCOLS)
    certificates.load_cert_and_key(acceptor_context, files.certificate, files.key)
    dialer_context.check_hostname = False
    dialer_context.verify_mode = ssl.CERT_REQUIRED
    dialer_context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    certificates.add_ca(dialer_context, "certificate", files.certificate, text)
    try:
        dialer, _ = certificates.handshake_in_memory(dialer_context, acceptor_context)
    except ssl.SSLCertVerificationError as error:
        certificates.raise_if_refused_for_dates(error, files.certificate)
        detail = f"would be rejected by every client: {error.verify_message}. The certificate must allow serverAuth"
        raise certificates.CertificateError("certificate", files.certificate, detail) from None
    except ssl.SSLError as error:
        detail = f"cannot be used: {certificates.describe_ssl_error(error)}"
        raise certificates.CertificateError("certificate", files.certificate, detail) from None
    shown = dialer.getpeercert()
    addresses = certificates.subject_alt_names(shown, "IP Address")
    return certificates.subject_alt_names(shown) | frozenset(map(_normalize_host, addresses))


def _normalize_host(host: str) -> str:
    """Return the canonical form of a host name or IP address, for comparison; OpenSSL writes `::1` as `0:0:0:0:0:0:0:1`."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower()
