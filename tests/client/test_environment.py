"""Tests of `connect()` without arguments, which reads the address and credentials from the environment."""

from __future__ import annotations

import pytest
import trustme

import holdfast
from holdfast.locks.sessions.hold import Hooks
from holdfast.locks.settings import Omitted, settings_of

NODE = "https://a.example:7601"


def read_settings(endpoints=Omitted.FROM_ENVIRONMENT, **options):
    return settings_of(endpoints, ttl=10, owner=None, timeout=15, hooks=Hooks(), **options)


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", NODE)
    monkeypatch.setenv("HOLDFAST_BEARER", "of-the-environment")
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))


def test_omitted_address_takes_the_credentials_that_were_not_given():
    found = read_settings()
    assert (found.endpoints, found.token) == ((NODE,), "of-the-environment")
    assert len(found.tls.get_ca_certs()) == 1
    assert read_settings(token="given").token == "given"  # noqa: S105, S106 - of a test


@pytest.mark.parametrize("address", [NODE, f"{NODE}/", [NODE]])
def test_given_node_of_the_environment_gets_its_credentials(address, monkeypatch):
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", f"https://second.example:7601, {NODE}")
    found = read_settings(address)
    assert (found.endpoints, found.token) == ((NODE,), "of-the-environment")
    assert len(found.tls.get_ca_certs()) == 1


@pytest.mark.parametrize("address", ["http://other.example:7601", f"{NODE},https://other.example"])
def test_other_address_gets_no_credential_of_the_environment(address):
    found = read_settings(address)
    assert (found.token, found.tls) == (None, None)


def test_store_in_the_environment_ignores_the_credentials_of_a_cluster(monkeypatch):
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", "memory://")
    with holdfast.connect_sync() as hf, hf.lock("of-the-environment") as grant:
        assert grant.key == "of-the-environment"


@pytest.mark.parametrize("connect", [holdfast.connect, holdfast.connect_sync])
def test_omitted_address_with_an_empty_variable_names_the_variable(monkeypatch, connect):
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", "")
    with pytest.raises(TypeError, match="HOLDFAST_ENDPOINTS is not set"):
        connect()
