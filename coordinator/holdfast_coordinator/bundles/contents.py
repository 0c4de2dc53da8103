"""Builds the files that `holdfast init` writes, as a mapping from relative paths to contents. Nothing here writes to disk."""

from __future__ import annotations

import hashlib
import re
import secrets
import shlex
from dataclasses import dataclass, field
from string import Template
from typing import TYPE_CHECKING, Final

from holdfast.protocol.bearer import BEARER_PREFIX, RANDOM_BYTES
from holdfast_coordinator.bundles import read_packaged_file
from holdfast_coordinator.bundles.authority import Authority
from holdfast_coordinator.bundles.cluster_file import insert_backup_identity, render_config

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from holdfast_coordinator.bundles.hosts import Node
    from holdfast_coordinator.bundles.release import Release

Files = dict[str, bytes]

OPERATOR: Final = "operator"
WORKERS: Final = "workers"
METRICS: Final = "metrics"
"""The identities of a new cluster. The first two are also the folders of their bundles."""
WORKERS_FOLDER: Final = "/etc/holdfast/workers"
"""Where the workers' holdfast.env expects its bundle, because systemd and Docker expand nothing in such a file."""

SERVICE_ENVIRONMENT: Final = (
    b"# The variables of this machine's node, such as HOLDFAST_LOG_FORMAT. Later bundles keep them.\n"
    b"# Behind NAT or a floating address, the node must listen on another address than it has in cluster.yml.\n"
    b"# 0.0.0.0 serves only IPv4, and :: only IPv6.\n"
    b"#HOLDFAST_LISTEN=0.0.0.0\n"
)
_SYSTEMD_FILES: Final = (
    "holdfast.sysusers",
    "holdfast@.service",
    "holdfast-backup.service",
    "holdfast-backup.timer",
)
_INSTALLER_FILES: Final = (
    "install.sh",
    "installer/files.sh",
    "installer/releases.sh",
    "installer/service.sh",
    "installer/trial.sh",
    "installer/ask_cluster.py",
    "installer/check_addresses.py",
    "installer/check_release.py",
)
_ENDPOINTS_LINE: Final = re.compile(rb"^export HOLDFAST_ENDPOINTS='([^'\n]+)(?=')", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Cluster:
    """The nodes, configuration, secret and certificate authority from which `holdfast init` generates its files."""

    nodes: Sequence[Node]
    config_text: str = field(repr=False)
    secret: bytes = field(repr=False)
    """The content of the secret's file."""
    authority: Authority
    trusted: bytes
    """The certificates of all trusted authorities; there are two while one replaces the other."""
    base_text: str = field(repr=False)
    """The operator's cluster.yml before this command added nodes; install.sh may replace a file with that content."""
    backup_files: Files = field(repr=False)
    """The token and the settings of the scheduled backups, which the operator's bundle passes on to every node."""


def _generate_token() -> str:
    return BEARER_PREFIX + secrets.token_urlsafe(RANDOM_BYTES)


def create_backup_files() -> Files:
    """Return the files for scheduled backups: a new bearer token and the default settings."""
    return {
        "backup.token": f"{_generate_token()}\n".encode(),
        "backup.env": read_packaged_file("backup.env").encode(),
    }


def create_cluster(
    name: str, nodes: Sequence[Node], now: datetime
) -> tuple[Cluster, dict[str, str]]:
    """Generate the secret and certificate authority of a new cluster. Return the cluster and each identity's bearer token."""
    tokens = {identity: _generate_token() for identity in (WORKERS, OPERATOR, METRICS)}
    authority = Authority.create(name, now)
    secret = f"{secrets.token_hex(RANDOM_BYTES)}\n".encode()
    backup_files = create_backup_files()
    backup_token = backup_files["backup.token"].decode().strip()
    text = insert_backup_identity(render_config(name, nodes, tokens), backup_token)
    trusted = authority.export().certificate
    return Cluster(nodes, text, secret, authority, trusted, text, backup_files), tokens


def build_node_bundles(
    cluster: Cluster, now: datetime, expiry: datetime, release: Release
) -> Files:
    """Return every node's installation files, with new certificates and the wheels of `release`."""
    common = {
        **{name: read_packaged_file(name).encode() for name in _INSTALLER_FILES},
        "constraints.txt": release.read_constraints(),
        **release.wheels,
    }
    bundles = {}
    for node in cluster.nodes:
        installed = _build_installed_files(cluster, node, now, expiry)
        manifest = _format_manifest(cluster, node, now, release, installed)
        for name, content in {**installed, "manifest": manifest, **common}.items():
            bundles[f"{node.name}/{name}"] = content
    return bundles


def _build_installed_files(cluster: Cluster, node: Node, now: datetime, expiry: datetime) -> Files:
    hosts = [each.host for each in node.addresses if not each.is_unspecified]
    raft = cluster.authority.issue_for_raft(node.name, now, expiry)
    http = cluster.authority.issue_for_http(node.name, hosts, now, expiry)
    endpoints = ",".join(each.url for each in cluster.nodes)
    # install.sh writes them in this order: a running node must trust an authority before it shows its certificates.
    return {
        "cluster.secret": cluster.secret,
        "tls/ca.pem": cluster.trusted,
        f"tls/{node.name}.pem": raft.certificate,
        f"tls/{node.name}.key": raft.key,
        f"tls/{node.name}-http.pem": http.certificate,
        f"tls/{node.name}-http.key": http.key,
        "cluster.yml": cluster.config_text.encode(),
        "holdfast.env": SERVICE_ENVIRONMENT,
        "endpoints.env": f"HOLDFAST_ENDPOINTS={endpoints}\nHOLDFAST_CA_FILE=/etc/holdfast/tls/ca.pem\n".encode(),
        **cluster.backup_files,
        **{name: read_packaged_file(name).encode() for name in _SYSTEMD_FILES},
    }


def _format_manifest(
    cluster: Cluster, node: Node, now: datetime, release: Release, installed: Files
) -> bytes:
    """Return the file that tells install.sh what to install. That script describes the format."""
    base = _compute_checksum(cluster.base_text.encode())
    wheel_origin = "given" if release.is_given else "inherited"
    lines = [f"{node.name} {round(now.timestamp() * 1000)} {base} {wheel_origin}\n"]
    lines += [f"{_compute_checksum(content)} {name}\n" for name, content in installed.items()]
    return "".join(lines).encode()


def _compute_checksum(content: bytes) -> str:
    """Return the SHA-256 of `content` as install.sh computes it: without the `incarnation:` line, which a restore rewrites."""
    lines = content.removesuffix(b"\n").split(b"\n")
    kept = b"".join(line + b"\n" for line in lines if not line.startswith(b"incarnation:"))
    return hashlib.sha256(kept).hexdigest()


def build_caller_bundles(cluster: Cluster, tokens: Mapping[str, str], directory: Path) -> Files:
    """Return the connection settings and credentials for the workers and the operator. `directory` is the absolute output path."""
    endpoints = ",".join(node.url for node in cluster.nodes)
    files = {
        f"{WORKERS}/holdfast.env": (
            f"# For EnvironmentFile= of systemd and --env-file of Docker, with this bundle at {WORKERS_FOLDER}.\n"
            f"HOLDFAST_ENDPOINTS={endpoints}\n"
            f"HOLDFAST_CA_FILE={WORKERS_FOLDER}/ca.pem\n"
            f"HOLDFAST_BEARER_FILE={WORKERS_FOLDER}/{WORKERS}.token\n"
        ).encode(),
        f"{OPERATOR}/ca.key": cluster.authority.export().key,
        f"{OPERATOR}/cluster.secret": cluster.secret,
        f"{OPERATOR}/cluster.yml": cluster.config_text.encode(),
        f"{OPERATOR}/{METRICS}.token": f"{tokens[METRICS]}\n".encode(),
        **{f"{OPERATOR}/{name}": content for name, content in cluster.backup_files.items()},
    }
    config_line = 'export HOLDFAST_CONFIG="$holdfast_bundle/cluster.yml"\n'
    for identity, more in ((WORKERS, ""), (OPERATOR, config_line)):
        folder = shlex.quote(str(directory / identity))
        script = Template(read_packaged_file("env.sh.template")).substitute(
            identity=identity, endpoints=endpoints, folder=folder, more=more
        )
        files[f"{identity}/env.sh"] = script.encode(errors="surrogateescape")
        files[f"{identity}/ca.pem"] = cluster.trusted
        files[f"{identity}/{identity}.token"] = f"{tokens[identity]}\n".encode()
    return files


def read_endpoints(script: bytes) -> set[str] | None:
    """Return the URLs of HOLDFAST_ENDPOINTS in an env.sh, or None if the operator has changed the form of that line."""
    line = _ENDPOINTS_LINE.search(script)
    return None if line is None else set(line[1].decode(errors="replace").split(","))


def append_endpoints(script: bytes, nodes: Sequence[Node]) -> bytes:
    """Return an env.sh with the URLs of `nodes` added to HOLDFAST_ENDPOINTS, or unchanged if that line is not recognized."""
    urls = "".join(f",{node.url}" for node in nodes).encode()
    return _ENDPOINTS_LINE.sub(lambda line: line[0] + urls, script, count=1)
