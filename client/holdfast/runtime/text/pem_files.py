"""Loading of TLS certificates and keys from PEM files, with actionable error messages.

As in OpenSSL, text outside the PEM blocks is ignored and may have any encoding. Errors never include key material.
"""

from __future__ import annotations

import re
import ssl
import tempfile
from pathlib import Path
from typing import Final

from holdfast.runtime.text import small_files

PEM_BYTES_MAX: Final = 1 << 20
"""The maximum size of a PEM file. A real certificate chain takes only a few kilobytes."""

CHAIN_MAX: Final = 16
"""The maximum number of certificates in a file to match against a key. A typical chain has two to four."""

_BLOCK: Final = re.compile(
    # A block ends before the next one begins. Otherwise each one without an end would be read to the end of the file.
    rb"-----BEGIN (?P<kind>[A-Z0-9 ]+)-----(?:(?!-----BEGIN ).)*?-----END (?P=kind)-----",
    re.DOTALL,
)


class PemError(ValueError):
    """A certificate or key file is unusable. `detail` gives the cause and remedy, as a phrase to follow the file name."""

    def __init__(self, file: Path, detail: str) -> None:
        super().__init__(f"{str(file)!r} {detail}")
        self.file = file
        self.detail = detail


def read_pem_blocks(path: Path, *, whole: bool = False) -> str:
    """Read the PEM blocks of a file without the surrounding text, or raise `PemError`. `whole` refuses a partial last block."""
    try:
        data = small_files.read_file_with_limit(path, PEM_BYTES_MAX)
    except small_files.UnreadableFile:
        raise PemError(path, "is not a PEM file: it is too long") from None
    except (OSError, ValueError) as error:
        raise PemError(path, f"cannot be read: {describe_ssl_error(error)}") from None
    found = [match[0] for match in _BLOCK.finditer(data)]
    if not found:
        raise PemError(path, _describe_missing_blocks(data))
    if not all(b"\n" in block for block in found):
        raise PemError(
            path, "has a PEM block without line feeds; save it with LF or CRLF line ends"
        )
    if whole and b"-----BEGIN " in data.rpartition(found[-1])[2]:
        raise PemError(path, "is cut off: its last block has no end")
    try:
        return b"\n".join(found).decode("ascii") + "\n"
    except UnicodeDecodeError:
        raise PemError(path, "is not a PEM file: a block has non-ASCII characters") from None


def _describe_missing_blocks(data: bytes) -> str:
    if b"-----BEGIN " in data:
        return "is cut off: it holds no certificate in PEM form, and no key"
    try:
        small_files.decode_text(data)
    except small_files.UnreadableFile as error:
        return (
            f"is not a PEM file: it {error}. Convert DER or PKCS #12 with "
            "openssl x509 -inform DER, openssl pkey -inform DER, or openssl pkcs12"
        )
    return "is not a PEM file: it has no line that starts with -----BEGIN"


def load_cert_and_key(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Load a certificate chain and its private key into a TLS context, or raise `PemError`."""
    try:
        context.load_cert_chain(certificate, key, password=lambda: b"")
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise _key_mismatch_error(certificate, key) from None
        raise PemError(key, f"cannot be used: {describe_ssl_error(error)}") from None
    except OSError as error:  # replaced between two readings
        raise PemError(key, f"cannot be read: {describe_ssl_error(error)}") from None


def _key_mismatch_error(certificate: Path, key: Path) -> PemError:
    place = _find_cert_position_for_key(certificate, key)
    if place is None:
        detail = f"is not the key of {str(certificate)!r}; give the matching private key"
        return PemError(key, detail)
    detail = (
        f"has the certificate of {str(key)!r} at position {place}; order the chain leaf first, with each certificate "
        "followed by its issuer"
    )
    return PemError(certificate, detail)


def describe_ssl_error(error: Exception) -> str:
    """Return a short, readable description of an OpenSSL or operating system error."""
    if isinstance(error, ssl.SSLError):
        return (error.reason or str(error.args[-1])).replace("_", " ").lower()
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


def _find_cert_position_for_key(certificate: Path, key: Path) -> int | None:
    """Return the 1-based position of the certificate that matches a private key, or None."""
    chain = [match[0] for match in _BLOCK.finditer(certificate.read_bytes())]
    for number, block in enumerate(chain[:CHAIN_MAX], 1):
        # OpenSSL takes a certificate and its key from files only. This one holds nothing secret.
        with tempfile.NamedTemporaryFile(suffix=".pem") as alone:
            alone.write(block + b"\n")
            alone.flush()
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(alone.name, key)
            except ssl.SSLError:
                continue
            return number
    return None
