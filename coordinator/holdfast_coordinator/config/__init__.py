"""Loading and validation of the cluster configuration file, cluster.yml.

Every mistake that can be detected without opening a socket is rejected here, with the file, the setting and the value. No
repr, error or log line shows a secret. All nodes must have the same `cluster` and `nodes`, and those that create a cluster
also the same `limits` and `quotas`. The environment is passed in as a parameter.

`file` parses the YAML and `values` normalizes single values. `nodes`, `bounds`, `secrets`, `quotas`, `http_settings` and
`exposure` validate the sections, and `empty_settings` rejects settings that are present but empty. `listening` reads where this
machine listens. `concerns` finds valid settings that deserve a warning. `types` defines the result.

A new setting is a field in the struct of its section, with a docstring below it. Run `make generate`, which puts the first
paragraph of that docstring on the configuration page.
"""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast import wire
from holdfast.runtime.text import placeholders, small_files
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.incarnations import INCARNATION_MAX
from holdfast.table.limits.definitions import FORMER_DEFAULTS, with_former_defaults
from holdfast_coordinator import access
from holdfast_coordinator.access import AccessConfigError, AccessSettings, IdentityRegistry
from holdfast_coordinator.config import bounds, concerns, empty_settings, exposure, setting_paths
from holdfast_coordinator.config import file as config_file
from holdfast_coordinator.config import nodes as config_nodes
from holdfast_coordinator.config import quotas as config_quotas
from holdfast_coordinator.config.exposure import INSECURE as INSECURE
from holdfast_coordinator.config.file import NodeSection, QuotaSection, RaftTlsSection
from holdfast_coordinator.config.http_settings import HttpTls, HttpTlsSection
from holdfast_coordinator.config.listening import read_listen_setting
from holdfast_coordinator.config.nodes import parse_address
from holdfast_coordinator.config.secrets import ENV_SECRET as ENV_SECRET
from holdfast_coordinator.config.secrets import ENV_SECRET_FILE as ENV_SECRET_FILE
from holdfast_coordinator.config.secrets import LoadedSecret, load_secret
from holdfast_coordinator.config.types import (
    Address,
    ClusterConfig,
    Concern,
    ConfigError,
    EncryptedBy,
    HistorySettings,
    HttpLimits,
    NodeConfig,
    RaftTiming,
    RedisDatabases,
    Secret,
    SnapshotThresholds,
    TenantRateLimit,
    TlsSettings,
    check_name,
    check_range,
)
from holdfast_coordinator.process import logs
from holdfast_coordinator.process.logs import LogSettings

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = [
    "Address",
    "ClusterConfig",
    "ConfigError",
    "HistorySettings",
    "HttpLimits",
    "NodeConfig",
    "RaftTiming",
    "Secret",
    "SnapshotThresholds",
    "TenantRateLimit",
    "TlsSettings",
    "load",
    "parse_address",
]


class ClusterFile(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of cluster.yml, before validation.

    Unknown settings are refused; the names under `limits` are checked against the fields of `Limits` and `HttpLimits`. A number
    is in the unit that its name gives, and is an integer, except for `history.retention_days`.
    """

    cluster: str
    data_dir: str
    nodes: list[NodeSection]
    incarnation: int = 0
    epoch: int = 0
    secret: str | None = None
    secret_file: str | None = None
    secondary_secret: str | None = None
    secondary_secret_file: str | None = None
    raft_tls: RaftTlsSection | None = None
    http_tls: HttpTlsSection | None = None
    access: AccessSettings | None = None
    encrypted_by: EncryptedBy | None = None
    insecure: str | None = None
    timing: RaftTiming = RaftTiming()
    snapshots: SnapshotThresholds = SnapshotThresholds()
    history: HistorySettings = HistorySettings()
    limits: dict[str, Any] = {}
    quotas: list[QuotaSection] = []
    log: LogSettings = LogSettings()
    format_level_max: int = HIGHEST_LEVEL
    console: bool = True
    redis_databases: RedisDatabases | None = None

    def __repr__(self) -> str:  # the generated one would show the secret
        return f"ClusterFile(cluster={self.cluster!r})"


def load(path: Path, environ: Mapping[str, str]) -> ClusterConfig:
    """Read and validate the configuration file at `path`.

    `HOLDFAST_SECRET` or `HOLDFAST_SECRET_FILE` in `environ` overrides the secret in the file. `HOLDFAST_LISTEN` says where
    a node on this machine listens.

    Raises:
        ConfigError: The file, or a file that it names, is unreadable or invalid. No other error is raised.
    """
    text = config_file.read_config_text(path)
    try:
        return _build_config(path, text, environ)
    except ConfigError as error:
        if error.line is not None or not error.path.startswith("$"):
            raise
        line = setting_paths.find_setting_line(text, error.path)
        raise ConfigError(path, error.path, error.detail, line) from error.__cause__


def _build_config(path: Path, text: str, environ: Mapping[str, str]) -> ClusterConfig:
    document = config_file.parse_yaml(path, text)
    raw = config_file.convert_document(path, document, ClusterFile)
    check_name(path, "$.cluster", raw.cluster)
    check_range(path, "$.incarnation", raw.incarnation, 0, INCARNATION_MAX)
    check_range(path, "$.epoch", raw.epoch, 0, wire.INTEGER_MAX)
    data_dir, warnings = _resolve_data_dir(path, raw.data_dir)
    nodes = config_nodes.validate_nodes(path, raw.nodes, data_dir)
    timing = bounds.validate_timing(path, raw.timing)
    machine_limits, http_limits = bounds.validate_limits(path, raw.limits)
    quotas = config_quotas.validate_quotas(path, raw.quotas)
    machine_limits = dataclasses.replace(machine_limits, quotas=quotas.replicated)
    primary, secondary = _load_secrets(path, raw, environ)
    secret = primary.value
    warnings += [*primary.warnings, *secondary.warnings]
    access_rules = _validate_access(path, raw)
    insecure = exposure.parse_insecure_setting(path, raw.insecure)
    listen = read_listen_setting(path, environ)
    announced_and_listening = (*nodes, *map(listen.apply_to, nodes))
    if not insecure:
        exposure.require_loopback_or_auth(
            path, nodes, listen, secret=secret is not None, access=access_rules is not None
        )
    warnings += config_nodes.topology_warnings(nodes)
    exposures = (exposure.INSECURE_CONCERN,) if insecure else ()
    warnings += [each.detail for each in exposures]
    # Public on purpose: this secret only keeps two clusters on one machine from connecting to each other.
    well_known = Secret(f"holdfast loopback {raw.cluster}".encode())
    config = ClusterConfig(
        file=path,
        cluster=raw.cluster,
        incarnation=raw.incarnation,
        epoch=raw.epoch,
        data_dir=data_dir,
        nodes=nodes,
        timing=timing,
        snapshots=bounds.validate_snapshots(path, raw.snapshots),
        machine_limits=machine_limits,
        initial_limits=with_former_defaults(machine_limits, FORMER_DEFAULTS.keys() - raw.limits),
        http_limits=http_limits,
        rates=quotas.rates,
        quota_labels=quotas.labels,
        secret=secret or well_known,
        secondary_secret=None if secondary.value == secret else secondary.value,
        has_secret=secret is not None,
        raft_tls=_validate_raft_tls(path, raw.raft_tls),
        warnings=tuple(warnings),
        http_tls=_validate_http_tls(path, raw.http_tls),
        access=access_rules,
        insecure=insecure,
        encrypted_by=raw.encrypted_by,
        log=_resolve_log_settings(path, raw.log, environ),
        format_level_max=bounds.validate_format_level(path, raw.format_level_max),
        console=raw.console,
        redis_databases=raw.redis_databases,
        history=bounds.validate_history(path, raw.history),
        concerns=_find_concerns(text, raw, announced_and_listening, (primary, secondary))
        + exposures,
        listen=listen,
    )
    # After the checks above, because they explain the empty values that they refuse more precisely.
    empty_settings.reject_empty_settings(path, document, _list_unused(primary, secondary))
    exposure.require_encrypted_tokens(config)
    return config


def _find_concerns(
    text: str, raw: ClusterFile, nodes: tuple[NodeConfig, ...], secrets: tuple[LoadedSecret, ...]
) -> tuple[Concern, ...]:
    found = [
        *(
            concern
            for each in secrets
            for concern in concerns.find_placeholder_secret(each.source, each.value)
        ),
        *concerns.find_in_access(raw.access),
        *concerns.find_in_quotas(raw.quotas),
    ]
    is_raft_encrypted = raw.raft_tls is not None or raw.encrypted_by == "network"
    lines = setting_paths.find_setting_lines(text, [each.setting for each in found])
    return (
        *(dataclasses.replace(each, line=line) for each, line in zip(found, lines, strict=True)),
        *concerns.find_plaintext_raft(nodes, is_encrypted=is_raft_encrypted),
    )


def _list_unused(primary: LoadedSecret, secondary: LoadedSecret) -> list[str]:
    """Return the secret settings that may be empty, because their secret was loaded from another source."""
    return [
        name + suffix
        for name, loaded in (("secret", primary), ("secondary_secret", secondary))
        if loaded.value is not None
        for suffix in ("", "_file")
    ]


def _load_secrets(
    path: Path, raw: ClusterFile, environ: Mapping[str, str]
) -> tuple[LoadedSecret, LoadedSecret]:
    """Return the primary and the secondary secret."""
    primary = load_secret(path, raw.secret, raw.secret_file, environ)
    secondary = load_secret(
        path, raw.secondary_secret, raw.secondary_secret_file, environ, "secondary_secret"
    )
    if secondary.value is not None and primary.value is None:
        detail = "is only an addition to the cluster secret; set secret_file (or secret) too"
        raise ConfigError(path, "$.secondary_secret", detail)
    return primary, secondary


def _resolve_data_dir(path: Path, raw: str) -> tuple[Path, list[str]]:
    if not raw or "\0" in raw:
        raise ConfigError(path, "$.data_dir", f"{raw!r} is not a directory name")
    literal_path = path.parent / raw
    if raw.startswith("~") and literal_path.is_dir():
        warning = (
            f"data_dir: using the existing data in {str(literal_path)!r}, because earlier versions did not expand ~. Stop "
            f"the nodes of this machine and move it to {str(Path(raw).expanduser())!r}"
        )
        return literal_path.resolve(), [warning]
    expanded = Path(_expand_path(path, "$.data_dir", raw, path.parent))
    # Any other path with a variable names a missing file, but a node would create this folder.
    if placeholders.has_variable(raw) and not os.path.lexists(expanded):
        detail = f"{raw!r}: variables and templates are not expanded; write the path itself"
        raise ConfigError(path, "$.data_dir", detail)
    return expanded.resolve(), []


def _expand_path(path: Path, where: str, raw: str, base_dir: Path | None = None) -> str:
    """Expand `~` in a configured path and resolve it against `base_dir`."""
    try:
        return str(small_files.expand_path(raw, base_dir))
    except ValueError as error:
        raise ConfigError(path, where, str(error)) from None


def _validate_raft_tls(path: Path, raw: RaftTlsSection | None) -> TlsSettings | None:
    """Validate the TLS file names without reading the files, which may be on another machine."""
    if raw is None:
        return None
    return TlsSettings(path.parent, **_expand_file_names(path, "$.raft_tls", raw))


def _expand_file_names(
    path: Path, where: str, raw: RaftTlsSection | HttpTlsSection
) -> dict[str, str]:
    """Validate the file names of a TLS section, and return them by setting with `~` expanded."""
    files = {}
    for name, value in msgspec.structs.asdict(raw).items():
        if isinstance(value, str):
            if not value or "\0" in value:
                raise ConfigError(path, f"{where}.{name}", f"{value!r} is not a file name")
            files[name] = _expand_path(path, f"{where}.{name}", value)
    return files


def _resolve_log_settings(path: Path, raw: LogSettings, environ: Mapping[str, str]) -> LogSettings:
    format_name = small_files.read_env_variable(environ, logs.ENV_FORMAT)
    chosen = {} if format_name is None else {logs.ENV_FORMAT: format_name.strip().lower()}
    try:
        return msgspec.structs.replace(raw, format=logs.resolve_log_format(chosen, raw.format))
    except ValueError as error:
        raise ConfigError(path, f"{logs.ENV_FORMAT} in the environment", str(error)) from None


def _validate_access(path: Path, raw: ClusterFile) -> IdentityRegistry | None:
    if raw.access is None:
        return None
    has_ca = raw.http_tls is not None and raw.http_tls.ca is not None
    try:
        return access.parse_access(raw.access, by_certificate=has_ca)
    except AccessConfigError as error:
        raise ConfigError(path, f"$.access{error.where}", str(error)) from None


def _validate_http_tls(path: Path, raw: HttpTlsSection | None) -> HttpTls | None:
    """Validate the `http_tls` section without reading its files."""
    if raw is None:
        return None
    files = _expand_file_names(path, "$.http_tls", raw)
    if raw.require_client_certificate and raw.ca is None:
        detail = "needs ca, the file of the CA that signs client certificates"
        raise ConfigError(path, "$.http_tls.require_client_certificate", detail)
    return HttpTls(path.parent, msgspec.structs.replace(raw, **files))
