"""Generator of docs/reference/configuration.md, which `make generate` runs.

Names, types and defaults come from the schema structs. Descriptions come from `SETTINGS`, or else from the attribute's
docstring in its struct or in `ClusterConfig`. An undocumented setting is an error, and so is a `SETTINGS` entry for a
setting that does not exist.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
import sys
import textwrap
import types
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, Union, get_args, get_origin

import msgspec
from configuration_page_text import PAGE_HEADER, SECTION_INTROS

from holdfast import wire
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from holdfast.table.incarnations import INCARNATION_MAX
from holdfast.table.limits.definitions import KEYS_PER_ACQUIRE_CEILING, Limits
from holdfast_coordinator import access, config
from holdfast_coordinator.config import bounds, setting_paths
from holdfast_coordinator.config.exposure import INSECURE
from holdfast_coordinator.config.nodes import NODES_MAX
from holdfast_coordinator.config.quotas import QUOTAS_MAX
from holdfast_coordinator.config.secrets import SECRET_BYTES_MAX, SECRET_BYTES_MIN
from holdfast_coordinator.config.types import NAME_RULE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.config.setting_paths import SettingField


@dataclass(frozen=True, slots=True)
class ValueRange:
    """The inclusive range of a numeric setting; a test checks it against the loader."""

    low: int
    high: int

    def __str__(self) -> str:
        if self.high == wire.INTEGER_MAX:
            return f"at least {_format_number(self.low)}"
        return f"{_format_number(self.low)} to {_format_number(self.high)}"


@dataclass(frozen=True, slots=True)
class SettingDoc:
    """The documentation of one setting: its unit, allowed values (None if unrestricted) and description."""

    unit: str
    limits: ValueRange | str | None
    description: str


_TIMING_RANGE: Final = ValueRange(bounds.HEARTBEAT_MS_MIN, bounds.TIMING_MS_MAX)
_SNAPSHOTS_RANGE: Final = ValueRange(1, bounds.SNAPSHOTS_MAX)
POSITIVE_RANGE: Final = ValueRange(1, wire.INTEGER_MAX)
_SECRET_LENGTH: Final = f"{SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes"
_SAME_ON_ALL_NODES: Final = "The same on every node."

SETTINGS: Final[dict[str, SettingDoc]] = {
    "cluster": SettingDoc(
        "name",
        NAME_RULE,
        f"A node refuses connections and data of a cluster with another name. {_SAME_ON_ALL_NODES}",
    ),
    "data_dir": SettingDoc(
        "directory",
        "relative to this file; `~` is the home folder",
        "Each node uses `<data_dir>/<name>`. Use a local disk with power-loss protection.",
    ),
    "nodes[]": SettingDoc(
        "list", f"1 to {NODES_MAX}", f"All nodes of the cluster; see below. {_SAME_ON_ALL_NODES}"
    ),
    "nodes[].name": SettingDoc(
        "name",
        "as `cluster`",
        "Identifies the node and cannot change. Names must differ in more than case, because each names a folder.",
    ),
    "nodes[].http": SettingDoc(
        "host:port",
        "port 1 to 65535; IPv6 in brackets",
        "Address for callers. A host name is resolved when the node starts.",
    ),
    "nodes[].raft": SettingDoc(
        "host:port",
        "as `http`, and an address of this machine that the others reach",
        "Address for the other nodes. Only the cluster's nodes should be able to reach this port.",
    ),
    "nodes[].redis": SettingDoc(
        "host:port",
        "as `http`",
        "Address for [Redis clients](../guide/redis-port.md), with the TLS of `http_tls` and the identities of `access`.",
    ),
    "secret": SettingDoc(
        "text",
        _SECRET_LENGTH,
        "Shared secret that authenticates the nodes. Prefer `secret_file` or the environment, which fewer people can read.",
    ),
    "secret_file": SettingDoc(
        "file",
        f"{_SECRET_LENGTH}; relative to this file",
        "File with the secret, as UTF-8 text or binary. Whitespace around a text is ignored.",
    ),
    "secondary_secret": SettingDoc(
        "text", _SECRET_LENGTH, "A second valid secret, for a [rotation](../operations/security.md#rotate-the-cluster-secret)."
    ),
    "secondary_secret_file": SettingDoc("file", f"{_SECRET_LENGTH}; relative to this file", "File with the second secret."),
    "raft_tls": SettingDoc(
        "section",
        None,
        "TLS 1.3 between the nodes, with mutual authentication. Set it on all nodes or on none. "
        "Renewed certificates are loaded without a restart.",
    ),
    "raft_tls.ca": SettingDoc(
        "file",
        "PEM",
        "Authority that signs the nodes' certificates. Use it for nothing else, because its certificates identify nodes.",
    ),
    "raft_tls.certificate": SettingDoc(
        "file",
        "PEM, its chain included",
        "The node's certificate, valid for serverAuth and clientAuth, with `DNS:<name of the node>` as subjectAltName. "
        "`{node}` in the file name is replaced by the node's name.",
    ),
    "raft_tls.key": SettingDoc("file", "PEM, no passphrase", "Private key. Only the node's user should be able to read it."),
    "timing": SettingDoc("section", None, "How soon the nodes detect a dead leader."),
    "timing.heartbeat_ms": SettingDoc(
        "ms", _TIMING_RANGE, "Interval of the leader's heartbeats. It must be below a third of `election_ms_min`."
    ),
    "timing.election_ms_min": SettingDoc(
        "ms",
        _TIMING_RANGE,
        "A node without a heartbeat for a random time between this value and `election_ms_max` starts an election. "
        "Slow disks and repeated elections lengthen that time. "
        "The value should exceed the longest pause of a machine or disk.",
    ),
    "timing.election_ms_max": SettingDoc(
        "ms", _TIMING_RANGE, "Upper bound of the random election timeout. Keep it well above `election_ms_min`, "
        "because nodes that start elections at the same time split the vote."
    ),
    "snapshots": SettingDoc(
        "section", None, "When a node replaces its journal by a snapshot. May differ by node."
    ),
    "snapshots.after_entries": SettingDoc(
        "entries", _SNAPSHOTS_RANGE, "Most log entries between snapshots. A restart replays them."
    ),
    "snapshots.after_mib": SettingDoc("MiB", _SNAPSHOTS_RANGE, "Journal growth that triggers a snapshot before `after_entries`. "
        "While a follower catches up, the leader's journal may grow to four times both limits, "
        "or four times their defaults while a new node joins."),
    "snapshots.keep_entries": SettingDoc(
        "entries",
        _SNAPSHOTS_RANGE,
        "Entries that stay in the journal after a snapshot, so that a node that was briefly disconnected needs no snapshot.",
    ),
    "snapshots.scrub_seconds": SettingDoc(
        "s",
        ValueRange(1, bounds.SCRUB_SECONDS_MAX),
        "Time between two [scrubs](../internals/engine.md#damage) of the node's record store. "
        "Each is paced to finish within half of this interval.",
    ),
    "history": SettingDoc(
        "section", None, "How much [history](../guide/lock-types.md#watches-and-history) a node keeps on disk. May differ by node."
    ),
    "history.retention_days": SettingDoc(
        "days",
        f"above 0, at most {bounds.RETENTION_DAYS_MAX:,}",
        "Older events are deleted. Fractions are allowed.",
    ),
    "history.size_mib_max": SettingDoc(
        "MiB", ValueRange(1, bounds.HISTORY_MIB_MAX), "Disk budget of the history, as uncompressed size. "
        "The budget is capped at half of the file system. "
        "Over budget, the oldest events are deleted before `retention_days` have passed."
    ),
    "log": SettingDoc("section", None, "What a node logs. May differ by node."),
    "limits": SettingDoc("section", None, "Limits for callers; see below."),
    "quotas[]": SettingDoc(
        "list",
        f"at most {QUOTAS_MAX}",
        "Each quota sets at least one limit for one tenant. "
        "Quotas are [replicated](#replicated-limits), except for `acquires_per_second`.",
    ),
    "quotas[].prefix": SettingDoc(
        "text",
        f"1 to {wire.KEY_BYTES_MAX} bytes",
        "Applies to all keys with this prefix. Set exactly one of `prefix` and `owner`.",
    ),
    "quotas[].owner": SettingDoc(
        "text", f"1 to {wire.OWNER_BYTES_MAX} bytes", "Applies to all sessions with this owner."
    ),
    "quotas[].name": SettingDoc(
        "name",
        "as `cluster`, but not only digits",
        "The quota's label in metrics, which never show prefixes or owners. Default: the quota's position in the list, from 1.",
    ),
    "quotas[].sessions": SettingDoc("sessions", POSITIVE_RANGE, "Maximum open sessions. Allowed only in a quota with `owner`."),
    "quotas[].holds": SettingDoc("keys", POSITIVE_RANGE, "Maximum held keys. A hold of three keys counts as three."),
    "quotas[].waiters": SettingDoc("keys", POSITIVE_RANGE, "Maximum keys that the tenant's requests wait for."),
    "quotas[].acquires_per_second": SettingDoc(
        "per second", POSITIVE_RANGE, "Maximum acquires per second at each node, so three nodes accept up to three times as many."
    ),
    "incarnation": SettingDoc(
        "number",
        ValueRange(0, INCARNATION_MAX),
        f"Generation of the cluster. Raise it by one for each [restore](../operations/backup-and-restore.md). {_SAME_ON_ALL_NODES}",
    ),
    "epoch": SettingDoc(
        "number",
        ValueRange(0, wire.INTEGER_MAX),
        "Version of the addresses in `nodes`. Raise it by one for each [change of an address](../operations/members.md).",
    ),
    "format_level_max": SettingDoc(
        "level",
        ValueRange(LOWEST_SERVED_LEVEL, HIGHEST_LEVEL),
        "Caps the format level during an [upgrade](../operations/upgrading.md), so that you can still downgrade the nodes.",
    ),
    "console": SettingDoc("true or false", None, "Serves the [console](../operations/console.md) at `/ui/`. May differ by node."),
    "redis_databases": SettingDoc(
        "word",
        "`separate`, `shared`",
        "Whether each [Redis database number](../guide/redis-port.md#databases) has its own locks. "
        "If this setting is omitted, the cluster keeps its current mode; a new cluster starts as `separate`.",
    ),
    "encrypted_by": SettingDoc(
        "word",
        "`proxy`, `network`",
        "States [what encrypts the callers' tokens](../operations/security.md#encryption) instead of `http_tls`.",
    ),
    "insecure": SettingDoc(
        "sentence",
        f"`{INSECURE}`",
        "Lets the nodes listen beyond loopback even though the cluster has no secret, no `access` section or no encryption.",
    ),
    "http_tls": SettingDoc("section", None, "HTTPS for callers. Renewed certificates are loaded without a restart."),
    "http_tls.certificate": SettingDoc(
        "file",
        "PEM, its chain included",
        "The node's certificate, valid for serverAuth and for the host names that callers use. "
        "`{node}` in the file name is replaced by the node's name.",
    ),
    "http_tls.key": SettingDoc("file", "PEM, no passphrase", "Private key. Only the node's user should be able to read it."),
    "http_tls.ca": SettingDoc("file", "PEM", "Authority that signs client certificates. If unset, the node requests none."),
    "http_tls.require_client_certificate": SettingDoc(
        "true or false", None, "Refuses connections without a client certificate. Needs `ca`."
    ),
    "access": SettingDoc("section", None, "[Identities and rights](../operations/security.md). Default: no access control."),
    "access.identities[]": SettingDoc("list", f"at most {access.IDENTITIES_MAX:,}", "Callers and their rights."),
    "access.metrics_open": SettingDoc("true or false", None, "Serves `/metrics` without an identity."),
    "access.identities[].name": SettingDoc(
        "name", "as `cluster`", "The identity's name in the audit log. Its sessions belong to this name."
    ),
    "access.identities[].bearer_sha256[]": SettingDoc(
        "list", f"at most {access.DIGESTS_MAX}, of 64 hexadecimal digits each", "SHA-256 digests of the identity's bearer tokens. "
        "`holdfast credential new` generates a token and its digest."
    ),
    "access.identities[].certificate_names[]": SettingDoc(
        "list", f"at most {access.CERTIFICATE_NAMES_MAX}",
        "DNS names or URIs in the identity's client certificate. Needs `http_tls.ca`."
    ),
    "access.identities[].may[]": SettingDoc("list", None, "The rights that the identity is granted."),
    "access.identities[].may[].rights[]": SettingDoc("list", "`acquire`, `read`, `force`, `admin`", "What the identity may do."),
    "access.identities[].may[].prefixes[]": SettingDoc(
        "list", f"at most {access.PREFIXES_MAX} for each right", "Limits the rights to these key prefixes. Default: all keys."
    ),
}  # fmt: skip
"""The documentation of each setting, keyed by its path in cluster.yml."""

LIMIT_RANGES: Final[dict[str, ValueRange]] = {
    "keys_per_acquire_max": ValueRange(1, KEYS_PER_ACQUIRE_CEILING),
    "wait_ms_max": ValueRange(bounds.WAIT_MS_MAX_FLOOR, wire.INTEGER_MAX),
}
"""The ranges of the limits that do not accept every positive integer."""

_FIRST_SENTENCE_ONLY: Final = frozenset({
    "ttl_ms_min", "keys_per_acquire_max", "waiters_per_key_max", "request_ids_per_session_max", "body_bytes_max",
    "list_limit_max", "header_bytes_max", "headers_max", "watchers_max",
})  # fmt: skip
"""The limits whose docstrings go on to justify the default, which the page leaves out."""

_UNITS: Final = (
    ("_ms_", "ms"), ("bytes_", "bytes"), ("_mib_", "MiB"), ("per_second_", "per second"), ("list_limit", "locks"),
    ("blocks", "blocks"), ("sessions", "sessions"), ("waiters", "waiters"), ("request_ids", "ids"), ("endings", "holds"),
    ("requests", "requests"), ("watchers", "streams"), ("connections", "connections"), ("headers", "lines"),
)  # fmt: skip
_DEFAULT_UNIT: Final = "keys"


class UndocumentedSetting(Exception):
    """A setting has no description, or `SETTINGS` describes a setting that does not exist."""


def render_config_reference() -> str:
    """Return the configuration reference as Markdown."""
    parts = [PAGE_HEADER]
    unused = dict(SETTINGS)
    for path, fields in setting_paths.walk_sections(config.ClusterFile):
        if path:
            parts.append(f"\n## `{path}`\n")
            parts += [f"\n{SECTION_INTROS[path]}\n"] if path in SECTION_INTROS else []
        rows = [
            (field.name, *_setting_cells(field, unused.pop(field.path, None))) for field in fields
        ]
        parts.append(_render_table(rows))
    if unused:
        raise UndocumentedSetting(f"there is no such setting: {', '.join(sorted(unused))}")
    parts.append(f"\n## `limits`\n\n{SECTION_INTROS['limits']}\n")
    for title, owner in (("machine", Limits), ("http", config.HttpLimits)):
        parts.append(f"\n{SECTION_INTROS[f'limits.{title}']}\n{_render_table(_limit_rows(owner))}")
    return "".join(parts)


def _setting_cells(field: SettingField, setting: SettingDoc | None) -> tuple[str, str, str, str]:
    """Return the table cells of a setting: unit, default, allowed values and description."""
    if setting is not None:
        limits = "" if setting.limits is None else str(setting.limits)
        return setting.unit, _format_default(field), limits, setting.description
    choices = get_args(field.type) if get_origin(field.type) is Literal else ()
    words = ", ".join(f"`{word}`" for word in choices)
    return _unit_of_type(field), _format_default(field), words, _find_description(field)


def _limit_rows(owner: type) -> list[tuple[str, str, str, str, str]]:
    docs = attribute_docstrings(owner)
    for name in _FIRST_SENTENCE_ONLY & docs.keys():
        docs[name] = docs[name].partition(". ")[0] + "."
    return [
        (
            each.name,
            infer_unit(each.name),
            _format_number(each.default),
            str(LIMIT_RANGES.get(each.name, "")),
            docs[each.name],
        )
        for each in dataclasses.fields(owner)
        if type(each.default) is int
    ]


def infer_unit(name: str) -> str:
    """Infer the unit of a limit from its name."""
    return next((unit for part, unit in _UNITS if part in f"{name}_"), _DEFAULT_UNIT)


def _find_description(field: SettingField) -> str:
    """Return a setting's attribute docstring, from its section's struct or from `ClusterConfig`."""
    owner, _, name = field.path.removesuffix("[]").rpartition(".")
    struct = setting_paths.section_type_at_path(
        config.ClusterFile, f"$.{owner.replace('[]', '[0]')}" if owner else "$"
    )
    becomes = config.ClusterConfig if not owner else None
    for each in (struct, becomes):
        if each is not None and name in (docs := attribute_docstrings(each)):
            return docs[name]
    raise UndocumentedSetting(
        f"{field.path}: put a docstring below it in {struct and struct.__name__}, or add it to SETTINGS"
    )


def attribute_docstrings(owner: type) -> dict[str, str]:
    """Return the attribute docstrings of a class by name, each joined into one line."""
    (tree,) = ast.parse(textwrap.dedent(inspect.getsource(owner))).body
    assert isinstance(tree, ast.ClassDef)  # noqa: S101
    return dict(_iter_attribute_docstrings(tree.body))


def _iter_attribute_docstrings(body: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    for before, after in itertools.pairwise(body):
        if (
            isinstance(before, ast.AnnAssign)
            and isinstance(before.target, ast.Name)
            and isinstance(after, ast.Expr)
            and isinstance(after.value, ast.Constant)
            and isinstance(after.value.value, str)
        ):
            yield before.target.id, " ".join(after.value.value.split())


def _unit_of_type(field: SettingField) -> str:
    if field.section is not None:
        return "list" if field.path.endswith("[]") else "section"
    kinds = {int: infer_unit(field.name), bool: "true or false", str: "text", float: "number"}
    hint = field.type
    if get_origin(hint) in {Union, types.UnionType}:
        hint = next(each for each in get_args(hint) if each is not type(None))
    if get_origin(hint) is Literal:
        return "word"
    return kinds.get(hint, "list" if get_origin(hint) is list else "section")


def _format_default(field: SettingField) -> str:
    value = field.default
    if value is msgspec.NODEFAULT:
        return "required"
    if value is None:
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return _format_number(value)
    return (
        "as below" if field.section is not None and value else "none" if not value else f"`{value}`"
    )


def _format_number(value: Any) -> str:
    return f"{value:,}"


def _render_table(rows: list[tuple[str, str, str, str, str]]) -> str:
    lines = ["| setting | unit | default | limits | meaning |", "|---|---|---|---|---|"]
    for name, *cells in rows:
        escaped = [cell.replace("|", "\\|") for cell in cells]
        lines.append(f"| `{name}` | {' | '.join(escaped)} |")
    return "\n" + "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(render_config_reference())
