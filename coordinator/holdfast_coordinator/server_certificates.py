"""The certificate of the HTTP side: `http_tls` of cluster.yml, from files to one TLS context, tested first.

Rule: as in `certificates.py`, a certificate that every caller would refuse is refused here, with the file and the reason; TLS 1.3
only, and no session is resumed. Unlike there, callers are not nodes: any CA that they trust may have signed the certificate, and
they need certificates only if `ca` says who signs them. Not known here: sockets, and the identity of a certificate.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast_coordinator.config.certificates import (
    SIDES,
    CertificateError,
    Reread,
    add_ca,
    key_warnings,
    load_chain,
    names_of,
    read_key,
    read_pem,
    reason_of,
    shake_hands,
    strict_warnings,
)
from holdfast_coordinator.config.certificates import ServerFiles as ServerFiles

if TYPE_CHECKING:
    from collections.abc import Sequence


def load(files: ServerFiles) -> ssl.SSLContext:
    """Read the files and try them out. Raises `CertificateError`."""
    text = read_pem("certificate", files.certificate)
    read_key(files.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    if files.ca is not None:
        add_ca(context, "ca", files.ca, read_pem("ca", files.ca))
        context.verify_mode = ssl.CERT_REQUIRED if files.demands else ssl.CERT_OPTIONAL
    add_ca(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), "certificate", files.certificate, text)
    load_chain(context, files.certificate, files.key)
    _test_handshake(files, text)
    return context


def server_names(files: ServerFiles) -> frozenset[str]:
    """DNS names and IP addresses for which callers accept the certificate. Raises `CertificateError`."""
    return _test_handshake(files, read_pem("certificate", files.certificate))


def warnings(files: ServerFiles, host: str, authorities: Sequence[Path] = ()) -> list[str]:
    """What works, and is not as it should be. `host`: where callers find the node, as cluster.yml says. `authorities`: files with
    those that may have signed the certificate, as far as this machine has them. Call it after `load`."""
    found = key_warnings(files.key)
    known = [read_pem("ca", path) for path in authorities]
    known.append(read_pem("certificate", files.certificate))
    found += strict_warnings(files.certificate, files.key, known)
    names, host = server_names(files), host.lower()
    wildcard = f"*.{host.partition('.')[2]}"
    if host not in names and wildcard not in names:
        held = ", ".join(sorted(names)) or "none"
        found.append(
            f"{files.certificate}: does not name {host} (it holds {held}): callers who use this address refuse it"
        )
    return found


class ServerCertificate(Reread[ssl.SSLContext]):
    """The context for each new connection of a caller, from files that may be replaced."""

    def __init__(self, files: ServerFiles, node: str) -> None:
        """Raises `CertificateError`."""
        super().__init__(files.paths, lambda: load(files), f"node {node}, for HTTP,")


def _test_handshake(files: ServerFiles, text: str) -> frozenset[str]:
    """Do a handshake with a test client that trusts exactly this certificate: it checks the dates and the use, not the
    signature."""
    acceptor_context, dialer_context = (ssl.SSLContext(side) for side in SIDES)
    load_chain(acceptor_context, files.certificate, files.key)
    dialer_context.check_hostname = False
    dialer_context.verify_mode = ssl.CERT_REQUIRED
    dialer_context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    add_ca(dialer_context, "certificate", files.certificate, text)
    try:
        dialer, _ = shake_hands(dialer_context, acceptor_context)
    except ssl.SSLCertVerificationError as error:
        detail = (
            f"would be refused by every caller: {error.verify_message}. It must be valid now by the clock of this "
            "machine, and allow serverAuth"
        )
        raise CertificateError("certificate", files.certificate, detail) from None
    except ssl.SSLError as error:
        detail = f"cannot be used: {reason_of(error)}"
        raise CertificateError("certificate", files.certificate, detail) from None
    shown = dialer.getpeercert()
    return names_of(shown) | names_of(shown, "IP Address")
