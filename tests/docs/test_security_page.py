"""What docs/operations/security.md shows works: its cluster.yml, its commands for certificates, its figures, its words."""

from __future__ import annotations

import dataclasses
import re
import ssl
import subprocess
from pathlib import Path

import pytest

import holdfast
from holdfast.connection import credentials
from holdfast_coordinator import server_certificates
from holdfast_coordinator.access import Right
from holdfast_coordinator.config import INSECURE, HttpLimits, certificates, load

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/operations/security.md").read_text(encoding="utf-8")
OPENSSL_SECONDS_MAX = 50


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def test_documented_secure_config_loads_and_grants_stated_rights(tmp_path: Path) -> None:
    """Without a warning; everybody in it may do what the page says."""
    (written,) = blocks("yaml")
    path = tmp_path / "cluster.yml"
    path.write_text(written)
    found = load(path, {"HOLDFAST_SECRET": "a secret that stands in for the file"})
    assert found.warnings == ()
    assert found.access is not None
    assert found.http_tls is not None
    who = {identity.name: identity for identity in found.access.identities}
    assert who["payments"].can_access(Right.ACQUIRE, "payments/1")
    assert not who["payments"].can_access(Right.READ, "payments/1")
    assert who["ann"].can_access_all_keys(Right.ADMIN)
    assert who["prometheus"].rights == {}


def strict_client(authority: Path) -> ssl.SSLContext:
    """As `ssl.create_default_context` makes it on Python 3.13 and later, whatever Python this is."""
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.check_hostname = False  # there is no host: the names are compared below
    return context


def server_of(pair: Path) -> ssl.SSLContext:
    """Shows the certificate of `pair`, without suffix."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.with_suffix(".pem"), pair.with_suffix(".key"))
    return context


@pytest.mark.usefixtures("external_programs")
def test_documented_openssl_commands_produce_valid_certificates(tmp_path: Path) -> None:
    """With the openssl of this machine; and a client can show the one of the worker."""
    (commands,) = blocks("sh")
    subprocess.run(  # noqa: S603 - the page's own commands
        ["/bin/bash", "-eu", "-c", commands],
        cwd=tmp_path,
        check=True,
        capture_output=True,
        timeout=OPENSSL_SECONDS_MAX,
    )
    nodes, callers = tmp_path / "nodes-ca.pem", tmp_path / "callers-ca.pem"
    files = (tmp_path / "n1.pem", tmp_path / "n1.key")
    certificates.load_peer_tls_contexts(certificates.CertificateFiles(nodes, *files), "n1")
    for authority, name in (("nodes", "n1"), ("nodes", "n1-http"), ("callers", "worker")):
        chain = ["-CAfile", f"{authority}-ca.pem", f"{name}.pem"]
        strict = ["openssl", "verify", "-x509_strict", *chain]
        subprocess.run(strict, cwd=tmp_path, check=True, capture_output=True)  # noqa: S603 - names of this test
        at_node = certificates.handshake_in_memory(
            strict_client(tmp_path / f"{authority}-ca.pem"), server_of(tmp_path / name)
        )
        assert at_node[0].version() == "TLSv1.3"
    shown = (tmp_path / "n1-http.pem", tmp_path / "n1-http.key")
    served = server_certificates.HttpsCertificateFiles(*shown, ca=callers)
    server_certificates.load_server_context(served)
    assert server_certificates.find_certificate_warnings(served, "n1.example") == []
    holdfast.tls_context(
        ca_file=nodes,
        certificate_file=tmp_path / "worker.pem",
        key_file=tmp_path / "worker.key",
    )


def test_documented_limits_match_defaults() -> None:
    rows = dict(re.findall(r"^\| `(\w+)` \| (\d+) \|", PAGE, re.MULTILINE))
    defaults = dataclasses.asdict(HttpLimits())
    elsewhere = {"list_limit_max", "waiters_shown_max", "watchers_max"}
    assert {name: int(value) for name, value in rows.items()} == {
        name: value for name, value in defaults.items() if name not in elsewhere
    }


def test_page_lists_the_permissions_env_variables_and_insecure_setting_of_the_code() -> None:
    """The rights, the variables, and the sentence that switches it all off."""
    for right in Right:
        assert f"| `{right}` |" in PAGE
    for name, value in vars(credentials).items():
        if name.startswith("ENV_"):
            assert f"| `{value}` |" in PAGE
    assert f'`insecure: "{INSECURE}"`' in PAGE


def test_files_and_tests_cited_by_threat_model_exist() -> None:
    """Every file, and every test by its name."""
    model = (ROOT / "THREAT_MODEL.md").read_text(encoding="utf-8")
    paths = re.findall(r"`(tests/[\w/.]+?)(?:::(\w+))?`", model)
    assert len(paths) > 10
    for path, name in paths:
        assert (ROOT / path).exists(), path
        assert not name or f"def {name}(" in (ROOT / path).read_text(encoding="utf-8"), name
