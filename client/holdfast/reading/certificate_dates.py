"""Extraction of the expiry date from X.509 certificates, for monitoring.

Only the validity field is parsed (RFC 5280, section 4.1). The TLS library decides whether to trust a certificate.
"""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from holdfast.reading.pem_files import PEM_BYTES_MAX

BEGIN: Final = "-----BEGIN CERTIFICATE-----"
END: Final = "-----END CERTIFICATE-----"
_SEQUENCE, _UTC_TIME, _GENERALIZED_TIME, _VERSION = 0x30, 0x17, 0x18, 0xA0


def earliest_expiry_ms(path: Path) -> int:
    """Return the earliest expiry among the certificates in a PEM file, in Unix milliseconds.

    Raises:
        ValueError: The file has no certificate or a malformed one.
        OSError: The file cannot be read.
    """
    with path.open("rb") as file:
        text = file.read(PEM_BYTES_MAX).decode("ascii", "replace")
    ends = [_parse_expiry(ssl.PEM_cert_to_DER_cert(pem)) for pem in _split_pem(text)]
    if not ends:
        raise ValueError("the file holds no certificate in PEM form")
    return int(min(ends).timestamp() * 1000)


def _split_pem(text: str) -> list[str]:
    parts = text.split(BEGIN)[1:]
    return [BEGIN + part.partition(END)[0] + END for part in parts]


def _parse_expiry(der: bytes) -> datetime:
    """Return the `notAfter` date of a DER certificate.

    Certificate -> TBSCertificate -> (version), serial number, signature, issuer, validity -> notBefore, notAfter.
    """
    certificate = _expect_der_tag(der, _SEQUENCE)
    fields = _expect_der_tag(certificate, _SEQUENCE)
    tag, _, rest = _read_der_element(fields)
    if tag == _VERSION:
        _, _, rest = _read_der_element(rest)
    for _ in ("signature", "issuer"):
        _, _, rest = _read_der_element(rest)
    validity = _expect_der_tag(rest, _SEQUENCE)
    _, _, rest = _read_der_element(validity)
    tag, value, _ = _read_der_element(rest)
    text = value.decode("ascii")
    if tag == _UTC_TIME:
        # Two digits of the year: 50 to 99 are of the last century.
        text = ("19" if text >= "5" else "20") + text
    elif tag != _GENERALIZED_TIME:
        raise ValueError("the certificate has an invalid expiry date")
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)


def _expect_der_tag(data: bytes, tag: int) -> bytes:
    found, value, _ = _read_der_element(data)
    if found != tag:
        raise ValueError("the PEM block is not a certificate")
    return value


def _read_der_element(data: bytes) -> tuple[int, bytes, bytes]:
    """Split DER data into the first element's tag, its value and the remainder, or raise `ValueError`."""
    if len(data) < 2:
        raise ValueError("the certificate is truncated")
    length, begin = data[1], 2
    if length >= 0x80:
        begin += length & 0x7F
        length = int.from_bytes(data[2:begin], "big")
    if len(data) < begin + length:
        raise ValueError("the certificate is truncated")
    return data[0], data[begin : begin + length], data[begin + length :]
