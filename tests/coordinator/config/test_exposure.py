"""Tests of the warnings about `insecure`, and about tokens that travel without TLS."""

from __future__ import annotations

from typing import get_args, get_type_hints

import pytest
import yaml

from holdfast.health.config_concerns import _TEXTS_BY_KIND
from holdfast_coordinator.config import INSECURE, load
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
    ("exposed", "ports"),
    [
        ({"http": "192.0.2.1:7601"}, "the HTTP port 192.0.2.1:7601"),
        ({"redis": "192.0.2.1:7801"}, "the Redis port 192.0.2.1:7801"),
        ({"listen": "redis=0.0.0.0:7801"}, "the Redis port 0.0.0.0:7801"),
        ({"listen": "http=[::]:1,redis=[::]:2"}, "the HTTP port [::]:1 and the Redis port [::]:2"),
    ],
)
def test_public_client_port_is_a_concern_only_without_tls(load_node, exposed, ports):
    config = load_node(GUARDED, **exposed)
    assert config.summarize_concerns() == {"plaintext_tokens": ["http_tls"]}
    assert sum(f"are sent unencrypted to {ports}:" in each for each in config.list_warnings()) == 1
    assert load_node(GUARDED | TLS, **exposed).concerns == ()


def test_loopback_ports_are_no_concern(load_node):
    assert load_node(GUARDED).concerns == ()


def test_insecure_cluster_without_tokens_is_reported_only_as_insecure(load_node):
    config = load_node({"insecure": INSECURE}, redis="192.0.2.1:7801")
    assert config.summarize_concerns() == {"insecure": ["insecure"]}


def test_doctor_has_a_text_for_every_kind_of_concern():
    assert set(get_args(get_type_hints(Concern)["kind"])) <= _TEXTS_BY_KIND.keys()
