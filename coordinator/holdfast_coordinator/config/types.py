"""The types of the validated cluster configuration, and `ConfigError`.

No repr shows a secret. The only files read here are the TLS certificates that a configuration names.
"""

from __future__ import annotations

import difflib
import ipaddress
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from holdfast import wire
from holdfast.protocol.hosts import is_loopback_host
from holdfast.runtime.text.escaping import shorten
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.access import IdentityRegistry
from holdfast_coordinator.config import certificates, values
from holdfast_coordinator.config.certificates import CertificateError, CertificateFiles
from holdfast_coordinator.config.http_settings import NODE_PLACEHOLDER, HttpTls
from holdfast_coordinator.process import server_certificates
from holdfast_coordinator.process.logs import LogSettings

if TYPE_CHECKING:
    from collections.abc import Mapping

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_RULE: Final = "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"

MS_PER_DAY: Final = 86_400_000

REPORTED_SETTINGS_MAX: Final = 32
"""Maximum number of settings in a node's report for one kind of concern; a generated file may have thousands."""

RedisDatabases = Literal["separate", "shared"]
EncryptedBy = Literal["proxy", "network"]


def is_valid_name(text: str) -> bool:
    """Return whether `text` is a valid node or cluster name."""
    return _NAME_PATTERN.fullmatch(text) is not None


class ConfigError(Exception):
    """The configuration is invalid; the message names the file, the line, the setting and the problem."""

    def __init__(self, file: Path, path: str, detail: str, line: int | None = None) -> None:
        self.file = file
        self.path = path
        self.detail = detail
        self.line = line
        place = str(file) if line is None else f"{file}:{line}"
        where = f"{place}: {path}: " if path else f"{place}: "
        # Escape control characters: the message quotes the file and is printed in terminals.
        message = shorten(where + detail)
        super().__init__("".join(c if c.isprintable() else repr(c)[1:-1] for c in message))


class Secret:
    """A wrapper that keeps secret bytes out of reprs and logs."""

    __slots__ = ("_value",)

    def __init__(self, value: bytes) -> None:
        self._value = value

    def reveal(self) -> bytes:
        """Return the secret bytes."""
        return self._value

    def __repr__(self) -> str:
        return "Secret(***)"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self._value == other._value

    def __hash__(self) -> int:
        return hash(self._value)


@dataclass(frozen=True, slots=True)
class Concern:
    """A warning about a setting that is valid, but is unsafe or probably a mistake.

    A node's status report includes only `kind` and `setting`, because `detail` may reveal a key prefix.
    """

    kind: Literal[
        "placeholder_secret",
        "placeholder_token",
        "literal_pattern",
        "insecure",
        "plaintext_raft",
    ]
    setting: str
    """The path of the setting, or the environment variable."""
    detail: str
    placeholder: Secret | None = None
    """The placeholder that this concern is about, if any: a secret, or the digest of a token."""
    line: int | None = None

    @property
    def name(self) -> str:
        """The setting's path in cluster.yml, without the leading `$.`."""
        return self.setting.removeprefix("$.")


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits of the HTTP server, configurable under `limits` in cluster.yml."""

    body_bytes_max: int = wire.BODY_BYTES_MAX
    """Maximum size of a request body.

    The default fits 64 keys of 512 bytes.
    """
    list_limit_max: int = wire.LIST_LIMIT_MAX
    """Maximum locks per page of a listing.

    Building a page blocks the event loop, for a few milliseconds per 1,000 locks.
    """
    requests_in_flight_max: int = 20_000
    """Maximum concurrent requests, including waiting ones but not the calls on a stream. Each needs about 20 KiB."""
    waiters_shown_max: int = 100
    """Maximum waiters listed in a response. `queue_length` has the total."""
    header_bytes_max: int = 8_190
    """Maximum size of the request line or of one header.

    Two percent-encoded keys of 512 bytes take 3 KiB.
    """
    headers_max: int = 64
    """Maximum headers per request.

    A browser behind two proxies sends thirty.
    """
    head_read_ms_max: int = 10_000
    """Timeout for receiving the headers of a request.

    It starts with the first byte, or for the first request with the connection. Normal clients send all headers in one
    packet.
    """
    connections_max: int = 20_000
    """Maximum connections per node. Each needs about 60 KiB with TLS, or 20 KiB without. A node with too few file descriptors
    lowers the limit. A full node still serves probes, metrics and `doctor`.
    """
    connections_per_peer_max: int = 5_000
    """Maximum connections from one IPv4 address or IPv6 /64 network. A Python client opens up to about 1,200, and clients
    behind a proxy share its address.
    """
    watchers_max: int = 1_000
    """Maximum watches per node.

    A thousand use a tenth of the node's CPU time and receive events within a second.
    """


@dataclass(frozen=True, slots=True)
class TenantRateLimit:
    """A tenant's limit on acquires per second, enforced by each node separately.

    The tenant is identified by either a key `prefix` or an `owner`.
    """

    prefix: str | None
    owner: str | None
    acquires_per_second: int

    @property
    def name(self) -> str:
        """The tenant's name: its key prefix, or `owner X`."""
        return self.prefix if self.prefix is not None else f"owner {self.owner}"


@dataclass(frozen=True, slots=True)
class Address:
    """The host and port at which a node is reached, or on which it listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether the host is `localhost` or a loopback IP address; other names are not resolved."""
        return is_loopback_host(self.host)

    @property
    def is_unspecified(self) -> bool:
        """Whether the host is a wildcard address such as `0.0.0.0`."""
        ip = parse_ip_or_none(self.host)
        return ip is not None and ip.is_unspecified


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The name, addresses and data directory of one node."""

    name: str
    http: Address
    raft: Address
    data_dir: Path
    redis: Address | None = None
    """The address for Redis clients, or None if the Redis port is disabled."""

    @property
    def addresses(self) -> dict[str, Address]:
        """The address of each port that is enabled, keyed by the name of its setting."""
        redis = {} if self.redis is None else {"redis": self.redis}
        return {"http": self.http, "raft": self.raft, **redis}


@dataclass(frozen=True, slots=True)
class ListenSetting:
    """Where a node on this machine listens instead of on the addresses that it announces."""

    host: str | None = None
    """The host of each port that has no address below. Such a port keeps its announced number."""
    http: Address | None = None
    raft: Address | None = None
    redis: Address | None = None

    def apply_to(self, node: NodeConfig) -> NodeConfig:
        """Return `node` with the addresses on which it listens."""
        return replace(
            node,
            http=self._choose(self.http, node.http),
            raft=self._choose(self.raft, node.raft),
            redis=None if node.redis is None else self._choose(self.redis, node.redis),
        )

    def _choose(self, given: Address | None, announced: Address) -> Address:
        return given or Address(self.host or announced.host, announced.port)


class RaftTiming(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The Raft heartbeat interval and the range of the election timeout.

    A node draws its timeout at random from that range. Slow disks and repeated elections lengthen it.
    """

    heartbeat_ms: int = 100
    election_ms_min: int = 400
    election_ms_max: int = 800


@dataclass(frozen=True, slots=True)
class TlsSettings:
    """The PEM paths for TLS between nodes; relative paths start at `directory`, which contains cluster.yml."""

    directory: Path
    ca: str
    certificate: str
    key: str

    def files_for_node(self, node: str) -> CertificateFiles:
        """Return the certificate paths of `node`."""
        paths = (
            self.directory / template.replace(NODE_PLACEHOLDER, node)
            for template in (self.ca, self.certificate, self.key)
        )
        return CertificateFiles(*paths)


class SnapshotThresholds(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The thresholds at which a node compacts its journal into a snapshot; nodes may differ.

    While a follower catches up, the leader's journal may grow to four times both thresholds, or to four times their defaults
    while a new node joins.
    """

    after_entries: int = 100_000
    """Most log entries between snapshots. A restart replays them; 100,000 take a few seconds."""
    after_mib: int = 64
    """Journal size that triggers a snapshot if it is reached before `after_entries`."""
    keep_entries: int = 10_000
    """Entries kept after a snapshot, so that a briefly disconnected follower can catch up from the log."""
    scrub_seconds: int = 21_600
    """Time between the starts of two scrubs, each of which verifies every file of the node's record store.

    A scrub is paced to finish within half of this interval.
    """


class HistorySettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The age and the size up to which a node keeps the lock history on disk; nodes may differ."""

    retention_days: float = 30
    size_mib_max: int = 16_384

    @property
    def retention_ms(self) -> int:
        """The retention time in milliseconds."""
        return round(self.retention_days * MS_PER_DAY)

    @property
    def bytes_max(self) -> int:
        """The disk budget in bytes."""
        return self.size_mib_max << 20


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The validated configuration of a cluster.

    `warnings` describe settings that work but are probably unintended. `secret` is never empty: a cluster configured
    without one gets a well-known value.
    """

    file: Path
    cluster: str
    incarnation: int
    """The number of restores from a backup; incremented with each restore and never lowered."""
    epoch: int
    """The version of the addresses in `nodes`; incremented with each change, so that stale files are detected."""
    data_dir: Path
    nodes: tuple[NodeConfig, ...]
    timing: RaftTiming
    snapshots: SnapshotThresholds
    machine_limits: Limits
    """The replicated limits and quotas that the file asks for. Those in force are in the lock table."""
    initial_limits: Limits
    """The limits with which a new cluster starts its log: `machine_limits`, but with the defaults of older versions."""
    http_limits: HttpLimits
    rates: tuple[TenantRateLimit, ...]
    secret: Secret = field(repr=False)
    has_secret: bool
    raft_tls: TlsSettings | None
    """The mutual TLS settings for connections between nodes, or None for plaintext."""
    warnings: tuple[str, ...] = ()
    http_tls: HttpTls | None = None
    """The HTTPS settings, or None for plain HTTP."""
    access: IdentityRegistry | None = None
    """The client identities and their rights, or None if every client has full access."""
    insecure: bool = False
    """Whether the operator has allowed reachable addresses without a secret, access rules or TLS."""
    encrypted_by: EncryptedBy | None = None
    """What encrypts the traffic instead of the node, according to the operator."""
    log: LogSettings = field(default_factory=LogSettings)
    """The logging settings."""
    quota_labels: Mapping[str, str] = field(default_factory=dict)
    """The metric label of each quota (its name or list position), keyed by its prefix or `owner X`."""
    format_level_max: int = HIGHEST_LEVEL
    """The highest data format level that the node advertises, which caps the level of the cluster."""
    console: bool = True
    """Whether the node serves the web console at `/ui/`."""
    redis_databases: RedisDatabases | None = None
    """The database mode that the node's Redis port proposes, or None to leave the cluster's mode unchanged."""
    secondary_secret: Secret | None = field(default=None, repr=False)
    """Another secret that peers may use during a rotation."""
    history: HistorySettings = field(default_factory=HistorySettings)
    """The retention and the disk budget of the lock history."""
    concerns: tuple[Concern, ...] = ()
    """The valid but unsafe or ineffective settings. Unlike `warnings`, these are also reported by `holdfast doctor`."""
    needs_restart: tuple[str, ...] = ()
    """The settings that the last reload found changed in the file, but that take effect only after a restart."""
    listen: ListenSetting = ListenSetting()
    """This machine's `HOLDFAST_LISTEN`. Unlike `nodes`, it is never sent to a peer or a client."""

    def list_warnings(self) -> list[str]:
        """Return all warning messages: `warnings`, followed by each further item of `concerns` with its file, line and setting."""
        return [
            *self.warnings,
            *(
                str(ConfigError(self.file, each.setting, each.detail, each.line))
                for each in self.concerns
                if each.detail not in self.warnings
            ),
        ]

    def summarize_concerns(self) -> dict[str, list[str]]:
        """Map each kind of warning, including `needs_restart`, to the names of up to `REPORTED_SETTINGS_MAX` settings."""
        names = {"needs_restart": list(self.needs_restart)}
        for each in self.concerns:
            names.setdefault(each.kind, []).append(each.name)
        return {kind: found[:REPORTED_SETTINGS_MAX] for kind, found in names.items() if found}

    def node(self, name: str) -> NodeConfig:
        """Return the configuration of the node `name`, or raise a `ConfigError` that lists the known nodes."""
        for node in self.nodes:
            if node.name == name:
                return node
        known = ", ".join(node.name for node in self.nodes)
        hint = did_you_mean(name, [node.name for node in self.nodes])
        raise ConfigError(
            self.file, "$.nodes", f"there is no node {name!r}{hint}; the nodes are {known}"
        )

    def listening_node(self, name: str) -> NodeConfig:
        """Return the node `name` with the addresses on which it listens when it runs on this machine."""
        return self.listen.apply_to(self.node(name))

    def check_certificates(self, node: str) -> list[str]:
        """Verify the local TLS files of `node` and return warnings, or raise `ConfigError`."""
        setting, found = "raft_tls", []
        try:
            if self.raft_tls is not None:
                files = self.raft_tls.files_for_node(node)
                certificates.load_peer_tls_contexts(files, node)
                found += certificates.certificate_warnings(files)
            setting = "http_tls"
            if self.http_tls is not None:
                shown = self.http_tls.files_for_node(node)
                server_certificates.load_server_context(shown)
                authorities = [] if self.raft_tls is None else [files.ca]
                if shown.ca is not None:
                    authorities.append(shown.ca)
                host = self.node(node).http.host
                found += server_certificates.find_certificate_warnings(shown, host, authorities)
        except CertificateError as error:
            raise ConfigError(self.file, f"$.{setting}.{error.field}", str(error)) from error
        return found

    def check_local_certificates(self) -> list[str]:
        """Verify the TLS files of every node whose certificate is on this machine, and return warnings.

        If TLS is configured, the files of at least one node must be present, except in the operator's bundle.
        """
        if self.raft_tls is None and self.http_tls is None:
            return []
        names = [node.name for node in self.nodes if self._has_local_certificate(node.name)]
        if not names and self.file.with_name("operator.token").exists():
            return [
                "the nodes' certificates were not checked, because the operator's bundle has none"
            ]
        return [
            warning
            for name in names or [self.nodes[0].name]
            for warning in self.check_certificates(name)
        ]

    def _has_local_certificate(self, node: str) -> bool:
        files = [
            each.files_for_node(node) for each in (self.raft_tls, self.http_tls) if each is not None
        ]
        return any(each.certificate.exists() or each.key.exists() for each in files)

    def http_url(self, node: NodeConfig) -> str:
        """Return the base URL of a node's HTTP API."""
        return f"{'http' if self.http_tls is None else 'https'}://{node.http}"

    @property
    def host_names(self) -> frozenset[str] | None:
        """The names besides loopback that a request's `Host` header may have, or None if it may have any.

        They are limited if nothing but loopback protects the nodes.
        """
        if self.access is not None or self.insecure:
            return None
        hosts = (address.host for node in self.nodes for address in node.addresses.values())
        return frozenset(map(str.lower, (*hosts, *(node.name for node in self.nodes))))

    @property
    def cluster_id(self) -> str:
        """The id that peers must share: the cluster name, followed by `#<incarnation>` after a restore."""
        return f"{self.cluster}#{self.incarnation}" if self.incarnation else self.cluster

    @property
    def endpoints(self) -> str:
        """The comma-separated URLs of all nodes, as passed to a client."""
        return ",".join(self.http_url(node) for node in self.nodes)

    @property
    def failures_tolerated(self) -> int:
        """The number of nodes that can fail without losing the quorum."""
        return tolerated_failures(len(self.nodes))

    @property
    def raft_addresses(self) -> dict[str, tuple[str, int]]:
        """The Raft host and port of every node, keyed by node name."""
        return {node.name: (node.raft.host, node.raft.port) for node in self.nodes}


def check_name(path: Path, where: str, name: str) -> None:
    """Raise `ConfigError` unless `name` is a valid cluster, node or quota name."""
    if not is_valid_name(name):
        raise ConfigError(
            path, where, f"{values.format_value(where, name)} is not a name: {NAME_RULE}"
        )


def check_range(path: Path, where: str, value: int, low: int, high: int, suffix: str = "") -> None:
    """Raise `ConfigError` unless the setting's value is between `low` and `high`, inclusive."""
    if not low <= value <= high:
        raise ConfigError(path, where, f"{value} is outside {low} to {high}{suffix}")


def tolerated_failures(nodes: int) -> int:
    """Return how many nodes of a cluster can fail without losing the quorum."""
    return (nodes - 1) // 2


def parse_ip_or_none(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse `host` as an IP address; return None for a host name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def did_you_mean(name: str, known: list[str]) -> str:
    """Return a "did you mean" suffix with the closest known name, or an empty string."""
    near = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    return f"; did you mean {near[0]!r}?" if near else ""
