"""Tests that tokens never travel in plain text by default, and of the settings `encrypted_by` and `insecure`."""

from __future__ import annotations

from typing import get_args, get_type_hints

import pytest
import yaml

from holdfast.monitoring.health.config_concerns import _TEXTS_BY_KIND
from holdfast_coordinator.config import INSECURE, ConfigError, load
from holdfast_coordinator.config.types import Concern

GUARDED = {
    "secret": "correct-horse-battery-staple",
    "access": {"identities": [{"name": "a", "bearer_sha256": ["0" * 64]}]},
}
TLS = {"http_tls": {"certificate": "c", "key": "k"}}
LOOPBACK = {"http": "127.0.0.1:7601", "raft": "127.0.0.1:7701", "redis": "127.0.0.1:7801"}


@pytest.fixture
def load_node(tmp_path):
    def load_node(settings, listen="", **addresses):
        node = {"name": "n1", **LOOPBACK, **addresses}
        path = tmp_path / "cluster.yml"
        document = {"cluster": "c", "data_dir": "d", "nodes": [node]} | settings
        path.write_text(yaml.safe_dump(document))
        return load(path, {"HOLDFAST_LISTEN": listen})

    return load_node


@pytest.mark.parametrize(
    ("exposed", "port"),
    [
        ({"http": "192.0.2.1:7601"}, "HTTP port 192.0.2.1:7601"),
        ({"http": "n1.example:7601"}, "HTTP port n1.example:7601"),
        ({"redis": "192.0.2.1:7801"}, "Redis port 192.0.2.1:7801"),
        ({"listen": "redis=0.0.0.0:7801"}, "Redis port 0.0.0.0:7801"),
        ({"listen": "http=[::]:1"}, "HTTP port [::]:1"),
    ],
)
def test_reachable_port_with_tokens_is_refused_unless_something_encrypts(load_node, exposed, port):
    with pytest.raises(ConfigError, match=r"Set http_tls.*`encrypted_by: network`") as refusal:
        load_node(GUARDED, **exposed)
    assert f"to the {port} in plain text" in refusal.value.detail
    for remedy in (TLS, {"encrypted_by": "proxy"}, {"encrypted_by": "network"}):
        assert load_node(GUARDED | remedy, **exposed).concerns == ()
    assert load_node(GUARDED | {"insecure": INSECURE}, **exposed).insecure


@pytest.mark.parametrize("value", [None, "", "none", True, False])
def test_only_a_named_means_of_encryption_replaces_tls(load_node, value):
    with pytest.raises(ConfigError, match="encrypted_by"):
        load_node(GUARDED | {"encrypted_by": value}, http="192.0.2.1:7601")


def test_only_an_encrypting_network_covers_raft(load_node):
    for means, concerns in (("proxy", {"plaintext_raft": ["raft_tls"]}), ("network", {})):
        config = load_node(GUARDED | {"encrypted_by": means}, raft="192.0.2.1:7701")
        assert config.summarize_concerns() == concerns


def test_host_names_are_limited_only_without_access_and_insecure(load_node):
    names = load_node({"secret": GUARDED["secret"]}, raft="Peer.example:7701").host_names
    assert names == {"n1", "127.0.0.1", "peer.example"}
    assert load_node(GUARDED).host_names is None
    assert load_node({"insecure": INSECURE}).host_names is None


def test_loopback_ports_are_no_concern(load_node):
    assert load_node(GUARDED).concerns == ()


def test_insecure_cluster_without_tokens_is_reported_only_as_insecure(load_node):
    config = load_node({"insecure": INSECURE}, redis="192.0.2.1:7801")
    assert config.summarize_concerns() == {"insecure": ["insecure"]}


def test_doctor_has_a_text_for_every_kind_of_concern():
    assert set(get_args(get_type_hints(Concern)["kind"])) <= _TEXTS_BY_KIND.keys()
