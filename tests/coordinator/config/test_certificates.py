"""Tests that problems with the `raft_tls` files are reported at startup, with the file name and a remedy."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
import trustme
import yaml
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePrivateKey,
    generate_private_key,
)
from cryptography.hazmat.primitives.hashes import SHA256

from holdfast.cli.app import command
from holdfast_coordinator import config
from holdfast_coordinator.config import ClusterConfig, ConfigError
from holdfast_coordinator.config.certificates import (
    CertificateError,
    CertificateFiles,
    load_peer_tls_contexts,
)

pytestmark = pytest.mark.slow

LONG_AGO = {
    "not_before": datetime(2019, 1, 1, tzinfo=UTC),
    "not_after": datetime(2020, 1, 1, tzinfo=UTC),
}


@pytest.fixture
def ca() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def files(tmp_path: Path, ca: trustme.CA) -> CertificateFiles:
    """Write valid certificate files for node n1 where the configuration from `loaded` expects them."""
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    found = CertificateFiles(tmp_path / "ca.pem", tmp_path / "n1.pem", tmp_path / "n1.key")
    issue(ca, found, "n1")
    return found


def issue(ca: trustme.CA, files: CertificateFiles, name: str, **dates: datetime) -> None:
    leaf = ca.issue_cert(name, **dates)
    leaf.cert_chain_pems[0].write_to_path(files.certificate)
    leaf.private_key_pem.write_to_path(files.key)
    files.key.chmod(0o600)


def loaded(directory: Path, **changes: Any) -> ClusterConfig:
    """Write a three-node cluster.yml with `changes` next to the certificate files, and load it."""
    raw = {
        "cluster": "c",
        "data_dir": "data",
        "nodes": [
            {"name": f"n{n}", "http": f"127.0.0.1:760{n}", "raft": f"127.0.0.1:770{n}"}
            for n in (1, 2, 3)
        ],
        "raft_tls": {"ca": "ca.pem", "certificate": "{node}.pem", "key": "{node}.key"},
    }
    path = directory / "cluster.yml"
    path.write_text(yaml.safe_dump({name: each for name, each in (raw | changes).items() if each}))
    return config.load(path, {})


def test_peer_tls_contexts_require_certificate_and_tls_1_3(
    files: CertificateFiles,
) -> None:
    contexts = load_peer_tls_contexts(files, "n1")
    for context in (contexts.acceptor, contexts.dialer):
        assert context.verify_mode is ssl.CERT_REQUIRED
        assert context.minimum_version is ssl.TLSVersion.TLSv1_3
        assert len(context.get_ca_certs()) == 1
    assert contexts.acceptor.num_tickets == 0


def test_certificate_node_name_is_case_insensitive(ca: trustme.CA, files: CertificateFiles) -> None:
    """A node must accept a TLS certificate that spells the node's name in a different case.

    Certificate tools may lowercase names. This is safe, because no two node names may differ only in case.
    """
    load_peer_tls_contexts(files, "N1")


def test_pem_preamble_may_use_any_encoding(files: CertificateFiles) -> None:
    """A node must load a certificate file even if the text before its PEM block is not UTF-8.

    `openssl pkcs12` writes such text: a certificate name in the encoding of the machine that created the file.
    """
    for path in (files.ca, files.certificate, files.key):
        path.write_bytes(
            b"\xef\xbb\xbfBag Attributes\n    friendlyName: Z\xfcrich\n" + path.read_bytes()
        )
    assert len(load_peer_tls_contexts(files, "n1").acceptor.get_ca_certs()) == 1


Break = Callable[[trustme.CA, CertificateFiles], None]


def in_wrong_order(ca: trustme.CA, files: CertificateFiles) -> None:
    files.certificate.write_bytes(files.ca.read_bytes() + files.certificate.read_bytes())


def binary(ca: trustme.CA, files: CertificateFiles) -> None:
    files.certificate.write_bytes(ssl.PEM_cert_to_DER_cert(files.certificate.read_text()))


def passphrase(ca: trustme.CA, files: CertificateFiles) -> None:
    key = serialization.load_pem_private_key(files.key.read_bytes(), None)
    form = serialization.PrivateFormat.PKCS8
    hidden = serialization.BestAvailableEncryption(b"passphrase")
    files.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, hidden))


def another_key(ca: trustme.CA, files: CertificateFiles) -> None:
    ca.issue_cert("n1").private_key_pem.write_to_path(files.key)


BROKEN: list[tuple[str, Break, str, list[str]]] = [
    ("no ca", lambda _, f: f.ca.unlink(), "ca", ["cannot be read: No such file"]),
    ("no key", lambda _, f: f.key.unlink(), "key", ["cannot be read: No such file"]),
    ("no certificate", lambda _, f: f.certificate.unlink(), "certificate", ["No such file"]),
    ("binary", lambda _, f: f.ca.write_bytes(bytes(range(256))), "ca", ["is not a PEM file"]),
    ("empty", lambda _, f: f.key.write_text(""), "key", ["is not a PEM file"]),
    (
        "the certificate as key",
        lambda _, f: f.key.write_text(f.certificate.read_text()),
        "key",
        ["holds no private key"],
    ),
    (
        "the key as certificate",
        lambda _, f: f.certificate.write_text(f.key.read_text()),
        "certificate",
        ["holds no certificate"],
    ),
    (
        "a damaged key",
        lambda _, f: f.key.write_text(
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"
        ),
        "key",
        ["cannot be used"],
    ),
    ("a passphrase", passphrase, "key", ["protected by a passphrase", "use an unencrypted key"]),
    (
        "the chain in the wrong order",
        in_wrong_order,
        "certificate",
        ["at position 2", "leaf first"],
    ),
    ("DER", binary, "certificate", ["is not a PEM file", "openssl x509 -inform DER"]),
    (
        "UTF-16",
        lambda _, f: f.ca.write_bytes(f.ca.read_text().encode("utf-16")),
        "ca",
        ["is not UTF-8 text", "save it as UTF-8"],
    ),
    (
        "carriage returns",
        lambda _, f: f.ca.write_bytes(f.ca.read_bytes().replace(b"\n", b"\r")),
        "ca",
        ["without line feeds", "LF or CRLF"],
    ),
    ("cut off", lambda _, f: f.ca.write_bytes(f.ca.read_bytes()[:-30]), "ca", ["is cut off"]),
    ("another key", another_key, "key", ["is not the key of", "n1.pem"]),
    (
        "another ca",
        lambda _, f: trustme.CA().cert_pem.write_to_path(f.ca),
        "certificate",
        ["would be refused by the other nodes", "ca.pem"],
    ),
    (
        "expired",
        lambda ca, f: issue(ca, f, "n1", **LONG_AGO),
        "certificate",
        ["certificate has expired", "clock of this machine"],
    ),
    (
        "another node",
        lambda ca, f: issue(ca, f, "n2"),
        "certificate",
        ["does not name node n1", "DNS:n1", "it holds n2"],
    ),
]


@pytest.mark.parametrize(
    ("what", "spoil", "field", "words"), BROKEN, ids=[each[0] for each in BROKEN]
)
def test_invalid_tls_file_is_reported_with_setting_and_path(
    tmp_path: Path,
    ca: trustme.CA,
    files: CertificateFiles,
    what: str,
    spoil: Break,
    field: str,
    words: list[str],
) -> None:
    spoil(ca, files)
    with pytest.raises(CertificateError) as caught:
        load_peer_tls_contexts(files, "n1")
    assert (caught.value.field, caught.value.file) == (field, getattr(files, field))
    found = loaded(tmp_path)
    with pytest.raises(ConfigError) as refused:
        found.check_certificates("n1")
    assert refused.value.path == f"$.raft_tls.{field}"
    for words_of in (str(caught.value), str(refused.value)):
        assert str(getattr(files, field)) in words_of
        assert all(word in words_of for word in words)
    for words_of_command in (["config", "check"], ["serve", "--node", "n1"]):
        result = CliRunner().invoke(command, [*words_of_command, "--config", str(found.file)])
        assert result.exit_code == 2
        assert f"$.raft_tls.{field}" in result.stderr


def test_config_check_validates_only_locally_present_certificates(
    tmp_path: Path, ca: trustme.CA, files: CertificateFiles
) -> None:
    """Checking a cluster's configuration must tolerate missing TLS certificates, unless all of them are missing.

    Each machine normally has only the certificate of its own node.
    """
    found = loaded(tmp_path)
    assert found.check_local_certificates() == []
    n3 = CertificateFiles(files.ca, tmp_path / "n3.pem", tmp_path / "n3.key")
    issue(ca, n3, "n2")
    with pytest.raises(ConfigError, match="does not name node n3"):
        found.check_local_certificates()
    for path in (files.certificate, files.key, n3.certificate, n3.key):
        path.unlink()
    with pytest.raises(ConfigError, match=r"n1\.pem' cannot be read"):
        found.check_local_certificates()


def test_world_readable_private_key_is_warning(tmp_path: Path, files: CertificateFiles) -> None:
    files.key.chmod(0o644)
    assert loaded(tmp_path).check_certificates("n1") == [
        f"{files.key}: every user of this machine can read the key (chmod 600)"
    ]


def lax_pair(files: CertificateFiles) -> None:
    """Write a certificate for n1 and 127.0.0.1 from a CA without `keyUsage`, as `openssl req -x509` creates by default."""
    now = datetime.now(UTC)

    def signed(
        subject: str, key: EllipticCurvePrivateKey, *extensions: x509.ExtensionType
    ) -> x509.Certificate:
        builder = x509.CertificateBuilder(
            x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "lax")]),
            x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, subject)]),
            key.public_key(),
            x509.random_serial_number(),
            now - timedelta(days=1),
            now + timedelta(days=1),
        )
        for extension in extensions:
            critical = isinstance(extension, x509.BasicConstraints)
            builder = builder.add_extension(extension, critical)
        return builder.sign(authority, SHA256())

    authority, key = generate_private_key(SECP256R1()), generate_private_key(SECP256R1())
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority.public_key())
    ca = signed("lax", authority, x509.BasicConstraints(ca=True, path_length=None), identifier)
    names = [x509.DNSName("n1"), x509.IPAddress(IPv4Address("127.0.0.1"))]
    leaf = signed(
        "n1",
        key,
        x509.SubjectAlternativeName(names),
        x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier),
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
    )
    pem = serialization.Encoding.PEM
    files.ca.write_bytes(ca.public_bytes(pem))
    files.certificate.write_bytes(leaf.public_bytes(pem))
    form, plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    files.key.write_bytes(key.private_bytes(pem, form, plain))


def test_certificate_that_python_3_13_clients_would_reject_produces_a_warning(
    tmp_path: Path, files: CertificateFiles
) -> None:
    """A TLS certificate that Python 3.13 clients would reject must cause a warning, not a configuration error.

    Clusters that already use such certificates must keep running.
    """
    http_tls = {"certificate": "{node}.pem", "key": "{node}.key"}
    assert loaded(tmp_path).check_certificates("n1") == []
    lax_pair(files)
    warnings = loaded(tmp_path, http_tls=http_tls).check_certificates("n1")
    reason = "Python 3.13 and later refuse it: CA cert does not include key usage extension"
    assert len(warnings) == 2
    assert all(str(files.certificate) in each and reason in each for each in warnings)


@pytest.mark.parametrize(
    ("change", "path", "words"),
    [
        ({"ca": "ca.pem", "certificate": "c"}, "$.raft_tls.key", "is required"),
        ({"ca": "", "certificate": "c", "key": "k"}, "$.raft_tls.ca", "is not a file name"),
        ({"ca": "a\0b", "certificate": "c", "key": "k"}, "$.raft_tls.ca", "is not a file name"),
        ({"ca": 3, "certificate": "c", "key": "k"}, "$.raft_tls.ca", "got `int`"),
        (
            {"ca": "a", "certificates": "c", "certificate": "c", "key": "k"},
            "$.raft_tls.certificates",
            "did you mean 'certificate'?",
        ),
        ("ca.pem", "$.raft_tls", "Expected `object | null`, got `str`"),
    ],
)
def test_invalid_raft_tls_setting_is_reported_with_path(
    tmp_path: Path, change: Any, path: str, words: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, raft_tls=change)
    assert caught.value.path == path
    assert words in str(caught.value)


def test_certificate_checks_are_skipped_without_raft_tls(tmp_path: Path) -> None:
    found = loaded(tmp_path, raft_tls=None)
    assert found.raft_tls is None
    assert found.check_certificates("n1") == found.check_local_certificates() == []
