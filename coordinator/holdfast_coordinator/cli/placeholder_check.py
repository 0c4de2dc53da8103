"""Refuses to start a new cluster whose secret or bearer token is still placeholder text.

An existing cluster may still start, because its secret can only be rotated while it runs. A node that joins an existing cluster
with an empty directory may start too, and so may a restored cluster.
"""

from __future__ import annotations

import dataclasses
import http.client
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.cli import local_nodes
from holdfast_coordinator.config import ConfigError
from holdfast_coordinator.offline.bootstrap_check import is_new_cluster

if TYPE_CHECKING:
    from holdfast_coordinator.config import ClusterConfig

PROBE_SECONDS: Final = 2.0
"""Timeout for asking one peer whether it is ready."""


def refuse_for_new_cluster(config: ClusterConfig, node: str | None = None) -> None:
    """Raise `ConfigError` if `config` has a placeholder secret or token, unless the cluster is known to exist already.

    `node` is the node that is about to start with `--bootstrap`. Its peers are asked whether the cluster exists, because a
    container that has lost its volume restarts with that flag and looks like a new cluster.
    """
    placeholder = next((each for each in config.concerns if each.placeholder is not None), None)
    # Only a restore creates a cluster of a later incarnation.
    if placeholder is None or config.incarnation > 0 or not is_new_cluster(config):
        return
    if node is not None and _is_any_peer_ready(config, node):
        return
    detail = (
        f"{placeholder.detail}. A new cluster does not start with it. "
        "To join a cluster that already uses it, run holdfast serve without --bootstrap"
    )
    raise ConfigError(config.file, placeholder.setting, detail, placeholder.line)


def _is_any_peer_ready(config: ClusterConfig, name: str) -> bool:
    own = config.node(name)
    tls = local_nodes.create_readiness_tls_context(dataclasses.replace(config, nodes=(own,)))
    for peer in (node.http for node in config.nodes if node != own):
        connection = (
            http.client.HTTPConnection(peer.host, peer.port, timeout=PROBE_SECONDS)
            if tls is None
            else http.client.HTTPSConnection(
                peer.host, peer.port, timeout=PROBE_SECONDS, context=tls
            )
        )
        if _is_ready(connection):
            return True
    return False


def _is_ready(connection: http.client.HTTPConnection) -> bool:
    try:
        connection.request("GET", "/readyz")
        with connection.getresponse() as response:
            return response.status == http.HTTPStatus.OK
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()
