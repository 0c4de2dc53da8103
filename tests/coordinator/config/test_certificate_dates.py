"""Tests that a certificate which is not yet valid is tried again, at the start and in a running node."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from holdfast_coordinator.config import certificates
from holdfast_coordinator.config.certificates import CertificateError, NotYetValidError
from holdfast_coordinator.local_cluster import find_free_ports
from kit.command import run


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def move_dates(pem, issuer, days):
    """Return the certificate with a validity of two days around `days` from now."""
    old = x509.load_pem_x509_certificate(pem.bytes())
    begin = datetime.now(UTC) + timedelta(days - 1)
    end = begin + timedelta(2)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), 1, begin, end, list(old.extensions)
    )
    key = serialization.load_pem_private_key(issuer.private_key_pem.bytes(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def write_files(setting, name="n1", *, leaf=0, intermediate=0, root=0):
    """Write cluster.yml and a chain of three certificates, each moved by a number of days."""
    authority = trustme.CA()
    issuer = authority.create_child_ca()
    issued = issuer.issue_cert(name)
    chain = move_dates(issued.cert_chain_pems[0], issuer, leaf)
    chain += move_dates(issuer.cert_pem, authority, intermediate)
    Path("n1.pem").write_bytes(chain)
    Path("ca.pem").write_bytes(move_dates(authority.cert_pem, authority, root))
    issued.private_key_pem.write_to_path("n1.key")
    http, raft = find_free_ports(2)
    Path("cluster.yml").write_text(
        f"cluster: c\ndata_dir: data\nnodes: [{{name: n1, http: '127.0.0.1:{http}', raft: '127.0.0.1:{raft}'}}]\n"
        f"{setting}: {{ca: ca.pem, certificate: n1.pem, key: n1.key}}\n"
    )


@pytest.mark.parametrize(("days", "code"), [(2, 75), (-2, 2)], ids=["clock behind", "clock ahead"])
@pytest.mark.parametrize(
    ("setting", "moved"),
    [
        ("raft_tls", "leaf"),
        ("raft_tls", "intermediate"),
        ("raft_tls", "root"),
        ("http_tls", "leaf"),
        ("http_tls", "intermediate"),
    ],
)
def test_wrong_clock_is_named_and_is_temporary_only_if_behind(setting, moved, days, code):
    write_files(setting, **{moved: days})
    assert run("config", "check").exit_code == 2
    result = run("serve", "--node", "n1")
    assert result.exit_code == code
    assert "The clock of this machine shows" in result.stderr


def test_certificate_of_another_node_is_a_permanent_failure():
    write_files("raft_tls", "n2")
    result = run("serve", "--node", "n1")
    assert result.exit_code == 2
    assert "does not name node n1" in result.stderr


@pytest.mark.parametrize(("error", "last"), [(NotYetValidError, "new"), (CertificateError, "old")])
def test_running_node_retries_unchanged_files_only_if_not_yet_valid(error, last, monkeypatch):
    file = Path("n1.pem")
    now = 100.0
    monkeypatch.setattr(certificates, "boot_seconds", lambda: now)
    refusals = []

    def load(former):
        if former is None:
            return "old"
        if now == 100.0:
            refusals.append(now)
            raise error("certificate", file, "is refused")
        return "new"

    file.touch()
    reloader = certificates.CertificateReloader([file], load, "n1")
    file.write_text("renewed")
    assert {reloader.contexts() for _ in range(10)} == {"old"}
    assert len(refusals) <= 2
    now += certificates.RETRY_SECONDS
    assert reloader.contexts() == last
