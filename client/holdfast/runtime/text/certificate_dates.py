"""Extraction of the expiry date from X.509 certificates, for monitoring.

The TLS library decides whether to trust a certificate.
"""

from __future__ import annotations

from pathlib import Path

from holdfast.runtime.text.pem_files import PEM_BYTES_MAX


def earliest_expiry_ms(path: Path) -> int:
    """Return the earliest expiry among the certificates in a PEM file, in Unix milliseconds.

    Raises:
        ValueError: The file has no certificate or a malformed one.
        OSError: The file cannot be read.
        ImportError: `cryptography` is not installed. Only the server requires it.
    """
    from cryptography import x509

    with path.open("rb") as file:
        data = file.read(PEM_BYTES_MAX)
    try:
        chain = x509.load_pem_x509_certificates(data)
    except ValueError, x509.InvalidVersion:
        raise ValueError("the file holds no certificate in PEM form, or a damaged one") from None
    return int(min(each.not_valid_after_utc for each in chain).timestamp() * 1000)
