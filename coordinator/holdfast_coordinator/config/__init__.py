"""Loading and validation of the cluster configuration file, cluster.yml.

Every mistake that can be detected without opening a socket is rejected here, with the file, the setting and the value. No
repr, error or log line shows a secret. All nodes must have the same `cluster`, `nodes`, `limits` and `quotas`: limits
decide the outcome of lock operations, so replicas would diverge otherwise. The environment is passed in as a parameter.

`file` parses the YAML and `values` normalizes single values. `nodes`, `bounds`, `secrets`, `quotas`, `http_settings` and
`exposure` validate the sections. `types` defines the result.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast import wire
from holdfast.reading import small_files
from holdfast.table import INCARNATION_MAX
from holdfast.table.levels import HIGHEST
from holdfast_coordinator import access, logs
from holdfast_coordinator.access import Access, AccessError, AccessFile
from holdfast_coordinator.config import bounds, exposure, http_settings
from holdfast_coordinator.config import file as config_file
from holdfast_coordinator.config import nodes as config_nodes
from holdfast_coordinator.config import quotas as config_quotas
from holdfast_coordinator.config import setting_paths as config_walk
from holdfast_coordinator.config.exposure import INSECURE as INSECURE
from holdfast_coordinator.config.file import (
    NodeFile,
    QuotaFile,
    SnapshotsFile,
    TimingFile,
    TlsFile,
)
from holdfast_coordinator.config.http_settings import HttpTls, HttpTlsFile
from holdfast_coordinator.config.nodes import parse_address
from holdfast_coordinator.config.secrets import ENV_SECRET as ENV_SECRET
from holdfast_coordinator.config.secrets import ENV_SECRET_FILE as ENV_SECRET_FILE
from holdfast_coordinator.config.secrets import secret_of
from holdfast_coordinator.config.types import (
    Address,
    ClusterConfig,
    ConfigError,
    HttpLimits,
    NodeConfig,
    Rate,
    Secret,
    Snapshots,
    Timing,
    TlsSettings,
    check_name,
)
from holdfast_coordinator.logs import LogFile

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = [
    "Address",
    "ClusterConfig",
    "ConfigError",
    "HttpLimits",
    "NodeConfig",
    "Rate",
    "Secret",
    "Snapshots",
    "Timing",
    "TlsSettings",
    "load",
    "parse_address",
]


class ClusterFile(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of cluster.yml, before validation.

    The names under `limits` are checked against the fields of `Limits` and `HttpLimits`.
    """

    cluster: str
    data_dir: str
    nodes: list[NodeFile]
    incarnation: int = 0
    epoch: int = 0
    secret: str | None = None
    secret_file: str | None = None
    raft_tls: TlsFile | None = None
    http_tls: HttpTlsFile | None = None
    access: AccessFile | None = None
    insecure: str | None = None
    timing: TimingFile = TimingFile()
    snapshots: SnapshotsFile = SnapshotsFile()
    limits: dict[str, Any] = {}
    quotas: list[QuotaFile] = []
    log: LogFile = LogFile()
    format_level_max: int = HIGHEST
    console: bool = True

    def __repr__(self) -> str:  # the generated one would show the secret
        return f"ClusterFile(cluster={self.cluster!r})"




def load(path: Path, environ: Mapping[str, str]) -> ClusterConfig:
    """Read and validate the configuration file at `path`.

    `HOLDFAST_SECRET` or `HOLDFAST_SECRET_FILE` in `environ` overrides the secret in the file.

    Raises:
        ConfigError: The file, or a file that it names, is unreadable or invalid. No other error is raised.
    """
    text = config_file.read(path)
    try:
        return _load(path, text, environ)
    except ConfigError as error:
        if error.line is not None or not error.path.startswith("$"):
            raise
        line = config_walk.line_of(text, error.path)
        raise ConfigError(path, error.path, error.detail, line) from error.__cause__


def _load(path: Path, text: str, environ: Mapping[str, str]) -> ClusterConfig:
    written = config_file.converted(path, text, ClusterFile)
    check_name(path, "$.cluster", written.cluster)
    if not 0 <= written.incarnation <= INCARNATION_MAX:
        detail = f"{written.incarnation} is outside 0 to {INCARNATION_MAX}"
        raise ConfigError(path, "$.incarnation", detail)
    if not 0 <= written.epoch <= wire.INTEGER_MAX:
        raise ConfigError(path, "$.epoch", f"{written.epoch} is outside 0 to {wire.INTEGER_MAX}")
    data_dir, warnings = _data_dir(path, written.data_dir)
    nodes = config_nodes.checked(path, written.nodes, data_dir)
    timing = bounds.timing(path, written.timing)
    machine_limits, http_limits = bounds.limits(path, written.limits)
    quotas = config_quotas.checked(path, written.quotas)
    secret, found = secret_of(path, written.secret, written.secret_file, environ)
    warnings += found
    may_call = _access(path, written)
    insecure = exposure.is_insecure(path, written.insecure)
    if not insecure:
        exposure.require_loopback(
            path, nodes, secret=secret is not None, access=may_call is not None
        )
    warnings += config_nodes.topology_warnings(nodes)
    warnings += exposure.warnings(
        nodes,
        insecure=insecure,
        tls=written.http_tls is not None,
        access=may_call is not None,
    )
    # Public on purpose: this secret only keeps two clusters on one machine from connecting to each other.
    well_known = Secret(f"holdfast loopback {written.cluster}".encode())
    return ClusterConfig(
        file=path,
        cluster=written.cluster,
        incarnation=written.incarnation,
        epoch=written.epoch,
        data_dir=data_dir,
        nodes=nodes,
        timing=timing,
        snapshots=bounds.snapshots(path, written.snapshots),
        machine_limits=dataclasses.replace(machine_limits, quotas=quotas.replicated),
        http_limits=http_limits,
        rates=quotas.rates,
        quota_labels=quotas.labels,
        secret=secret or well_known,
        has_secret=secret is not None,
        raft_tls=_tls(path, "$.raft_tls", written.raft_tls),
        warnings=tuple(warnings),
        http_tls=_http_tls(path, written.http_tls),
        access=may_call,
        log=_log(path, written.log, environ),
        format_level_max=bounds.format_level(path, written.format_level_max),
        console=written.console,
    )


def _data_dir(path: Path, written: str) -> tuple[Path, list[str]]:
    if not written or "\0" in written:
        raise ConfigError(path, "$.data_dir", f"{written!r} is not a directory name")
    named_so = path.parent / written
    if written.startswith("~") and named_so.is_dir():
        warning = (
            f"data_dir: using the existing data in {str(named_so)!r}, because earlier versions did not expand ~. Stop "
f"the nodes of this machine and move it to {str(Path(written).expanduser())!r}"
        )
        return named_so.resolve(), [warning]
    return Path(_file_name(path, "$.data_dir", written, path.parent)).resolve(), []


def _file_name(path: Path, where: str, written: str, below: Path | None = None) -> str:
    """Expand `~` in a configured path and resolve it against `base_dir`."""
    try:
        return str(small_files.path_of(written, below))
    except ValueError as error:
        raise ConfigError(path, where, str(error)) from None


def _tls(path: Path, where: str, written: TlsFile | None) -> TlsSettings | None:
    """Validate the TLS file names without reading the files, which may be on another machine."""
    if written is None:
        return None
    for name in TlsFile.__struct_fields__:
        value = getattr(written, name)
        if not value or "\0" in value:
            raise ConfigError(path, f"{where}.{name}", f"{value!r} is not a file name")
    files = (
        _file_name(path, f"{where}.{name}", getattr(written, name))
        for name in TlsFile.__struct_fields__
    )
    return TlsSettings(path.parent, *files)


def _log(path: Path, written: LogFile, environ: Mapping[str, str]) -> LogFile:
    said = small_files.variable(environ, logs.ENV_FORMAT)
    chosen = {} if said is None else {logs.ENV_FORMAT: said.strip().lower()}
    try:
        return msgspec.structs.replace(written, format=logs.chosen_format(chosen, written.format))
    except ValueError as error:
        raise ConfigError(path, f"{logs.ENV_FORMAT} in the environment", str(error)) from None


def _access(path: Path, written: ClusterFile) -> Access | None:
    tls = written.http_tls
    try:
        if written.access is None:
            return None
        return access.checked(written.access, by_certificate=tls is not None and tls.ca is not None)
    except AccessError as error:
        raise ConfigError(path, f"$.access{error.where}", str(error)) from None


def _http_tls(path: Path, written: HttpTlsFile | None) -> HttpTls | None:
    """Validate the `http_tls` section without reading its files."""
    if written is None:
        return None
    try:
        return http_settings.tls(path.parent, written)
    except http_settings.HttpSettingError as error:
        raise ConfigError(path, f"$.http_tls.{error.name}", str(error)) from None
