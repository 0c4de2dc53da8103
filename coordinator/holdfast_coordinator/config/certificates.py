"""A node's certificate: from three files to TLS contexts, tested in the way in which the other side will check them.

Rule: a certificate that the other nodes would refuse is refused here first, with the file, the reason, and what to do. Both sides
show a certificate, and callers compare its names (`names_of`) exactly: no wildcards, no common name. Only TLS 1.3, because both
ends are Holdfast's. No session is resumed, so every connection shows its certificate again.

Not known here: sockets, and callers. OpenSSL checks by the machine's wall clock whether a certificate has expired.
"""

from __future__ import annotations

import contextlib
import logging
import ssl
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from holdfast.reading import pem_files
from holdfast.reading.pem_files import PemError
from holdfast.reading.pem_files import reason_of as reason_of  # for `server_certificates`

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

FLIGHTS_MAX: Final = 4
"""Messages in both directions of a handshake of TLS 1.3: hello, answer, certificate; one more for what follows."""

_EXPIRED, _NOT_YET_VALID = 10, 9
_UNKNOWN_CA = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's verification codes (`X509_V_ERR_...`), which have not changed for decades."""

SIDES: Final = (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """PEM files: whom a node trusts, what it shows (chain included), and the key of that, without a passphrase."""

    ca: Path
    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True)
class ServerFiles:
    """PEM files of HTTPS: the node's certificate for callers (chain included), its key, and the authority of client certificates
    (None: the node asks for none). `demands`: connections without a client certificate are refused."""

    certificate: Path
    key: Path
    ca: Path | None = None
    demands: bool = False

    @property
    def paths(self) -> tuple[Path, ...]:
        return tuple(path for path in (self.certificate, self.key, self.ca) if path is not None)


class CertificateError(Exception):
    """The files cannot be used. `field` is `ca`, `certificate` or `key`; `str()` says which file, why, and what to do."""

    def __init__(self, field: str, file: Path, detail: str) -> None:
        self.field = field
        self.file = file
        super().__init__(f"{str(file)!r} {detail}")


@dataclass(frozen=True, slots=True)
class Contexts:
    """For the two ends of a connection. Both demand a certificate of the other."""

    acceptor: ssl.SSLContext
    dialer: ssl.SSLContext


def load(files: CertificateFiles, node: str) -> Contexts:
    """Read the files and check that they are good for `node`. Raises `CertificateError`."""
    texts = {name: read_pem(name, getattr(files, name)) for name in ("ca", "certificate")}
    read_key(files.key)
    contexts = Contexts(
        _context(ssl.PROTOCOL_TLS_SERVER, files, texts),
        _context(ssl.PROTOCOL_TLS_CLIENT, files, texts),
    )
    names = _try_out(contexts, files)
    if node.lower() not in names:
        held = ", ".join(sorted(names)) or "none"
        detail = (
            f"does not name node {node}: its subjectAltName must hold DNS:{node} (it holds {held}); "
            "the other nodes refuse it"
        )
        raise CertificateError("certificate", files.certificate, detail)
    return contexts


def names_of(certificate: Mapping[str, Any] | None, kind: str = "DNS") -> frozenset[str]:
    """The DNS names of a certificate that was verified (as `getpeercert` gives it), in lower case; or its names of another kind."""
    entries = (certificate or {}).get("subjectAltName", ())
    return frozenset(value.lower() for each, value in entries if each == kind)


def why_refused(error: ssl.SSLCertVerificationError) -> str:
    """One of a few fixed reasons."""
    if error.verify_code in _UNKNOWN_CA:
        return "certificate of an unknown CA"
    if error.verify_code == _EXPIRED:
        return "certificate expired"
    if error.verify_code == _NOT_YET_VALID:
        return "certificate not yet valid"
    return "certificate refused"


def warnings(files: CertificateFiles) -> list[str]:
    """What works, and is not as it should be. Call it after `load`."""
    authorities = [read_pem("ca", files.ca)]
    return key_warnings(files.key) + strict_warnings(files.certificate, files.key, authorities)


def strict_warnings(certificate: Path, key: Path, authorities: Sequence[str]) -> list[str]:
    """Whether clients with strict verification refuse what others accept. `authorities`: PEM blocks to verify with. An authority
    that is in none of them cannot be checked."""
    acceptor, dialer = (ssl.SSLContext(side) for side in SIDES)
    load_chain(acceptor, certificate, key)
    dialer.check_hostname = False
    dialer.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    for text in authorities:
        dialer.load_verify_locations(cadata=text)
    if _refusal(dialer, acceptor) is not None:
        return []  # signed by another CA
    dialer.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    reason = _refusal(dialer, acceptor)
    if reason is None:
        return []
    return [
        f"{certificate}: clients on Python 3.13 and later refuse it: {reason}. docs/operations/security.md has commands that make "
        "certificates for every client"
    ]


def _refusal(dialer: ssl.SSLContext, acceptor: ssl.SSLContext) -> str | None:
    """Why the dialer does not accept the certificate."""
    try:
        shake_hands(dialer, acceptor)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    return None


def key_warnings(key: Path) -> list[str]:
    try:
        mode = stat.S_IMODE(key.stat().st_mode)
    except OSError:
        return []  # `load` says so
    if mode & stat.S_IROTH:
        return [f"{key}: every user of this machine can read the key (chmod 600)"]
    return []


class Reread(Generic[T]):
    """What was made of some files, for each new connection. Files that were replaced meanwhile are read again; if they cannot be
    used, what there was before stays, and the log says so once."""

    def __init__(self, paths: Sequence[Path], load: Callable[[], T], whose: str) -> None:
        """`whose`: for the log. Raises `CertificateError`."""
        self._paths = tuple(paths)
        self._load = load
        self._whose = whose
        self._stamp = _stamp(self._paths)
        self._made = load()

    def contexts(self) -> T:
        """Costs a call of stat for each file, unless something has changed."""
        stamp = _stamp(self._paths)
        if stamp != self._stamp:
            # First the stamp, then the files: should they change in between, the next connection reads them again.
            self._stamp = stamp
            try:
                self._made = self._load()
            except CertificateError as error:
                # No traceback: the sentence is for an operator.
                log.error("%s; %s keeps its former certificate", error, self._whose)  # noqa: TRY400
            else:
                log.warning("%s has read its new certificate", self._whose)
        return self._made


class Certificates(Reread[Contexts]):
    """The contexts for each new connection between nodes."""

    def __init__(self, files: CertificateFiles, node: str) -> None:
        """Raises `CertificateError`."""
        paths = (files.ca, files.certificate, files.key)
        super().__init__(paths, lambda: load(files, node), f"node {node}")


def _stamp(paths: Sequence[Path]) -> tuple[tuple[int, int, int] | None, ...]:
    """Changes when a file is written or replaced."""
    return tuple(_stamp_of(path) for path in paths)


def _stamp_of(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def read_pem(field: str, path: Path) -> str:
    """The PEM blocks of a file. Raises `CertificateError`."""
    try:
        return pem_files.blocks(path)
    except PemError as error:
        raise CertificateError(field, path, error.detail) from None


def read_key(path: Path) -> None:
    """Check that there is a private key, without a passphrase. Raises `CertificateError`."""
    text = read_pem("key", path)
    if "PRIVATE KEY-----" not in text:
        raise CertificateError("key", path, "holds no private key in PEM form")
    if "ENCRYPTED" in text:
        detail = "is protected by a passphrase, which nobody can type at a start; give a key without one (chmod 600)"
        raise CertificateError("key", path, detail)


def _context(protocol: int, files: CertificateFiles, texts: dict[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Names of nodes are no host names (they may hold `_`, or look like an address), and wildcards must not count:
    # `names_of` is compared instead, by both sides, before anything is said.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    # Only this CA: whatever the machine trusts otherwise is none of the cluster's.
    add_ca(context, "ca", files.ca, texts["ca"])
    # Into a context of its own: this one must not trust what it shows.
    add_ca(ssl.SSLContext(protocol), "certificate", files.certificate, texts["certificate"])
    load_chain(context, files.certificate, files.key)
    return context


def load_chain(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """What `context` shows. Raises `CertificateError`."""
    try:
        pem_files.load_chain(context, certificate, key)
    except PemError as error:
        field = "key" if error.file == key else "certificate"
        raise CertificateError(field, error.file, error.detail) from None


def add_ca(context: ssl.SSLContext, field: str, path: Path, text: str) -> None:
    """Whom `context` trusts. Raises `CertificateError`."""
    try:
        context.load_verify_locations(cadata=text)
    except ssl.SSLError as error:
        detail = f"holds no certificate in PEM form: {reason_of(error)}"
        raise CertificateError(field, path, detail) from None


def shake_hands(
    dialer_context: ssl.SSLContext, acceptor_context: ssl.SSLContext
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Both ends of a connection in memory, dialer first, after each has verified what the other shows. Raises `ssl.SSLError`."""
    to_acceptor, to_dialer = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialer = dialer_context.wrap_bio(to_dialer, to_acceptor)
    acceptor = acceptor_context.wrap_bio(to_acceptor, to_dialer, server_side=True)
    for end in (dialer, acceptor) * FLIGHTS_MAX:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dialer, acceptor


def _try_out(contexts: Contexts, files: CertificateFiles) -> frozenset[str]:
    """Shake hands with ourselves: each end verifies what the other will show. The names in it."""
    try:
        _, acceptor = shake_hands(contexts.dialer, contexts.acceptor)
    except ssl.SSLCertVerificationError as error:
        detail = (
            f"would be refused by the other nodes: {error.verify_message}. It must be signed by "
            f"{str(files.ca)!r}, be valid now by the clock of this machine, and allow serverAuth and clientAuth"
        )
        raise CertificateError("certificate", files.certificate, detail) from None
    except ssl.SSLError as error:
        detail = f"cannot be used: {reason_of(error)}"
        raise CertificateError("certificate", files.certificate, detail) from None
    return names_of(acceptor.getpeercert())
