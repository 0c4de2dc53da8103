"""The certificate authority of a cluster, which signs the certificates of its nodes for Raft and for HTTP.

The certificates pass OpenSSL's strict verification, the default of Python 3.13.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from holdfast_coordinator.config.types import parse_ip_or_none

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

AUTHORITY_LIFETIME: Final = timedelta(days=3653)
"""The lifetime of a new authority. It is ten years, because replacing it changes a file of every caller."""
BACKDATING: Final = timedelta(days=1)
"""How long before its issue a certificate becomes valid, so that a machine whose clock is behind accepts it."""

_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class KeyPair(NamedTuple):
    """A certificate and its unencrypted private key, in PEM form."""

    certificate: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class Authority:
    """A CA certificate with its private key."""

    certificate: x509.Certificate
    key: _SigningKey = field(repr=False)

    @classmethod
    def create(cls, cluster: str, now: datetime) -> Self:
        """Create a self-signed certificate authority for a new cluster."""
        key = ec.generate_private_key(ec.SECP256R1())
        # The key's identifier keeps the subjects of two authorities apart while one replaces the other.
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()
        subject = _build_name(cluster, f"Holdfast authority {identifier[:8]}")
        builder = (
            _start_certificate(subject, key, now, now + AUTHORITY_LIFETIME)
            .issuer_name(subject)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_build_key_usage(is_authority=True), critical=True)
        )
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, certificates: bytes, key: bytes) -> Self:
        """Load the CA from its private `key` and the matching certificate in the PEM `certificates`, or raise `ValueError`."""
        try:
            loaded = serialization.load_pem_private_key(key, password=None)
        except TypeError:
            raise ValueError("the key has a passphrase") from None
        except ValueError, UnsupportedAlgorithm:
            raise ValueError("the key is not a private key in PEM form") from None
        if not isinstance(loaded, _SigningKey):
            raise ValueError("the key is neither an ECDSA nor an RSA key")  # noqa: TRY004 - the content of a file
        try:
            candidates = x509.load_pem_x509_certificates(certificates)
        except ValueError:
            raise ValueError("the certificate is not in PEM form") from None
        matching = [each for each in candidates if each.public_key() == loaded.public_key()]
        if not matching:
            raise ValueError("the key belongs to another certificate")
        return cls(max(matching, key=lambda each: each.not_valid_after_utc), loaded)

    @property
    def expiry(self) -> datetime:
        """The time after which no certificate of this authority is accepted."""
        return self.certificate.not_valid_after_utc

    def export(self) -> KeyPair:
        """Return the authority's own certificate and key."""
        return _export(self.certificate, self.key)

    def issue_for_raft(self, node: str, now: datetime, expiry: datetime) -> KeyPair:
        """Issue the certificate with which `node` accepts and opens connections to its peers."""
        uses = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
        return self._issue(_build_name(node, "Raft peer"), [x509.DNSName(node)], uses, now, expiry)

    def issue_for_http(
        self, node: str, hosts: Iterable[str], now: datetime, expiry: datetime
    ) -> KeyPair:
        """Issue the certificate that `node` shows to callers who reach it at one of `hosts`."""
        names = [
            x509.DNSName(host) if (ip := parse_ip_or_none(host)) is None else x509.IPAddress(ip)
            for host in dict.fromkeys(hosts)
        ]
        uses = (ExtendedKeyUsageOID.SERVER_AUTH,)
        return self._issue(_build_name(node, "HTTP server"), names, uses, now, expiry)

    def _issue(
        self,
        subject: x509.Name,
        names: Sequence[x509.GeneralName],
        uses: Sequence[x509.ObjectIdentifier],
        now: datetime,
        expiry: datetime,
    ) -> KeyPair:
        key = ec.generate_private_key(ec.SECP256R1())
        builder = (
            _start_certificate(subject, key, now, expiry)
            .issuer_name(self.certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_build_key_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(self._build_key_identifier(), critical=False)
        )
        return _export(builder.sign(self.key, hashes.SHA256()), key)

    def _build_key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the CA's key identifier. Prefer the value in the CA certificate, as other tools compute it differently."""
        for extension in self.certificate.extensions:
            if isinstance(own := extension.value, x509.SubjectKeyIdentifier):
                return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())


def _start_certificate(
    subject: x509.Name, key: _SigningKey, now: datetime, expiry: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATING)
        .not_valid_after(expiry)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _build_name(owner: str, role: str) -> x509.Name:
    """Return an X.509 subject with the common name `role`, which must contain a space so that it never matches a host name."""
    unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, owner)
    return x509.Name([unit, x509.NameAttribute(NameOID.COMMON_NAME, role)])


def _build_key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _export(certificate: x509.Certificate, key: _SigningKey) -> KeyPair:
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return KeyPair(
        certificate.public_bytes(pem), key.private_bytes(pem, pkcs8, serialization.NoEncryption())
    )
