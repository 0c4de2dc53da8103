"""Tests that the configuration, certificates, limits and names in docs/operations/security.md match the product."""

from __future__ import annotations

import dataclasses
import re
import subprocess
from pathlib import Path

import pytest

from holdfast.stores.connection import credentials
from holdfast_coordinator.access import Right
from holdfast_coordinator.config import INSECURE, HttpLimits, load
from kit.command import run_for_json

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/operations/security.md").read_text(encoding="utf-8")


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def test_documented_secure_config_loads_and_grants_stated_rights(tmp_path: Path) -> None:
    (access,) = [each for each in blocks("yaml") if each.startswith("access:")]
    example = (ROOT / "deploy/systemd/cluster.yml").read_text()
    path = tmp_path / "cluster.yml"
    path.write_text(example.partition("\naccess:")[0] + access)
    found = load(path, {"HOLDFAST_SECRET": "a secret that stands in for the file"})
    assert found.warnings == ()
    assert found.access is not None
    assert found.http_tls is not None
    who = {identity.name: identity for identity in found.access.identities}
    for right in (Right.ACQUIRE, Right.READ):
        assert who["payments"].can_access(right, "payments/1")
        assert who["payments"].can_access(right, "customers/7")
        assert not who["payments"].can_access(right, "payments-old/1")
    assert not who["payments"].can_access(Right.FORCE, "payments/1")
    assert who["ann"].can_access_all_keys(Right.ADMIN)


@pytest.mark.usefixtures("external_programs")
def test_documented_command_produces_certificates_that_openssl_verifies(tmp_path: Path) -> None:
    deployment = (ROOT / "docs/operations/deployment.md").read_text(encoding="utf-8")
    (hosts,) = re.findall(r"^holdfast init (.*) --wheel", deployment, re.MULTILINE)
    run_for_json("init", *hosts.split(), "--directory", tmp_path)
    for name, purpose, host in (
        ("n1", "sslclient", "n1"),
        ("n1", "sslserver", "n1"),
        ("n1-http", "sslserver", hosts.split()[0]),
    ):
        strict = [
            "openssl",
            "verify",
            "-x509_strict",
            "-purpose",
            purpose,
            "-verify_hostname",
            host,
        ]
        chain = ["-CAfile", "workers/ca.pem", f"n1/tls/{name}.pem"]
        verdict = subprocess.check_output([*strict, *chain], cwd=tmp_path, text=True)  # noqa: S603 - names of this test
        assert verdict.endswith(": OK\n")


def test_documented_limits_match_defaults() -> None:
    reference = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    table = reference.partition("### Limits of the HTTP server")[2].partition("\n#")[0]
    rows = re.findall(r"^\| `(\w+)` \| ([\d,]+) \|", table, re.MULTILINE)
    documented = {name: int(value.replace(",", "")) for name, value in rows}
    assert documented == dataclasses.asdict(HttpLimits())


def test_page_lists_the_permissions_env_variables_and_insecure_setting_of_the_code() -> None:
    for right in Right:
        assert f"| `{right}` |" in PAGE
    for name, value in vars(credentials).items():
        if name.startswith("ENV_"):
            assert f"| `{value}` |" in PAGE
    assert f'`insecure: "{INSECURE}"`' in PAGE


def test_files_and_tests_cited_by_threat_model_exist() -> None:
    model = (ROOT / "THREAT_MODEL.md").read_text(encoding="utf-8")
    paths = re.findall(r"`(tests/[\w/.]+?)(?:::(\w+))?`", model)
    assert len(paths) > 10
    for path, name in paths:
        assert (ROOT / path).exists(), path
        assert not name or f"def {name}(" in (ROOT / path).read_text(encoding="utf-8"), name
