"""Generator of docs/reference/configuration.md, which `make generate` runs.

Names and defaults come from the schema structs. Descriptions come from `SETTINGS`, or else from the first paragraph of the
attribute's docstring in its struct or in `ClusterConfig`. A section's description stands above its table. An undocumented
setting is an error, and so is a `SETTINGS` entry for a setting that does not exist.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
import sys
import textwrap
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, get_args, get_origin

import msgspec
from configuration_page_text import (
    HTTP_LIMITS_INTRO,
    LIMITS_INTRO,
    PAGE_HEADER,
    REPLICATED_LIMITS_INTRO,
)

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
    from collections.abc import Iterable, Iterator

    from holdfast_coordinator.config.setting_paths import SettingField


@dataclass(frozen=True, slots=True)
class ValueRange:
    """The inclusive range of a numeric setting; a test checks it against the loader."""

    low: int
    high: int

    def __str__(self) -> str:
        if self.high == wire.INTEGER_MAX:
            return f"at least {self.low:,}"
        return f"{self.low:,} to {self.high:,}"


@dataclass(frozen=True, slots=True)
class SettingDoc:
    """The description of one setting or section, and the range of a numeric setting."""

    description: str
    limits: ValueRange | None = None


type _Row = tuple[str, str, SettingDoc]
"""A setting's name, its formatted default, and its documentation."""

_TIMING_RANGE: Final = ValueRange(bounds.HEARTBEAT_MS_MIN, bounds.TIMING_MS_MAX)
_SNAPSHOTS_RANGE: Final = ValueRange(1, bounds.SNAPSHOTS_MAX)
POSITIVE_RANGE: Final = ValueRange(1, wire.INTEGER_MAX)
_PER_NODE: Final = "These settings may differ by node."

SETTINGS: Final[dict[str, SettingDoc]] = {
    "cluster": SettingDoc(f"The cluster's name: {NAME_RULE}. Nodes, identities and quotas are named by the same rule."),
    "data_dir": SettingDoc("Each node uses `<data_dir>/<name>`. Use a local disk with power-loss protection."),
    "incarnation": SettingDoc(
        "Raise it by one for each [restore](../operations/backup-and-restore.md).", ValueRange(0, INCARNATION_MAX)
    ),
    "epoch": SettingDoc(
        "Raise it by one for each [change of an address](../operations/members.md).", ValueRange(0, wire.INTEGER_MAX)
    ),
    "secret": SettingDoc(
        f"The secret of {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX:,} bytes that authenticates the nodes. "
        "Prefer `secret_file` or the environment, which fewer people can read."
    ),
    "secret_file": SettingDoc("A text or binary file with the secret."),
    "secondary_secret": SettingDoc("A second valid secret, for a [rotation](../operations/security.md#rotate-the-cluster-secret)."),
    "secondary_secret_file": SettingDoc("A file with the second secret."),
    "encrypted_by": SettingDoc(
        "Whether a `proxy` or the `network` [encrypts the callers' tokens](../operations/security.md#encryption) "
        "instead of `http_tls`."
    ),
    "insecure": SettingDoc(
        f"The sentence `{INSECURE}` lets nodes listen beyond loopback without a secret, `access` or encryption."
    ),
    "format_level_max": SettingDoc(
        "Caps the format level during an [upgrade](../operations/upgrading.md), so that you can still downgrade.",
        ValueRange(LOWEST_SERVED_LEVEL, HIGHEST_LEVEL),
    ),
    "console": SettingDoc("Serves the [console](../operations/operators.md#the-console) at `/ui/`. It may differ by node."),
    "redis_databases": SettingDoc(
        "Whether [Redis database numbers](../guide/redis-port.md#databases) have `separate` or `shared` locks. "
        "If it is omitted, a cluster keeps its mode, and a new one uses `separate`."
    ),

    "nodes[]": SettingDoc(
        f"List 1 to {NODES_MAX} nodes, in any order. Three tolerate the loss of one, and five the loss of two.\n"
        "An even number tolerates no more than the odd number below it, and each grant must reach one more disk."
    ),
    "nodes[].name": SettingDoc("The node's permanent name."),
    "nodes[].http": SettingDoc("The `host:port` for callers, with IPv6 in brackets. A host name is resolved at the start."),
    "nodes[].raft": SettingDoc("The address for the other nodes. Only they should be able to reach it."),
    "nodes[].redis": SettingDoc("The address for [Redis clients](../guide/redis-port.md). `http_tls` and `access` apply to it."),

    "raft_tls": SettingDoc(
        "This section turns on mutual TLS 1.3 between the nodes. Set it on all nodes or on none.\n"
        "The files are PEM, and are renewed without a restart. `{node}` in a path stands for the node's name."
    ),
    "raft_tls.ca": SettingDoc("The authority of the nodes. Use it for nothing else, because its certificates identify nodes."),
    "raft_tls.certificate": SettingDoc(
        "The certificate and its chain, for serverAuth and clientAuth, with `DNS:<node name>` as subjectAltName."
    ),
    "raft_tls.key": SettingDoc("The private key, without a passphrase. Only the node's user should be able to read it."),

    "http_tls": SettingDoc("This section turns on HTTPS for callers. Its files follow the rules of `raft_tls`."),
    "http_tls.certificate": SettingDoc("The certificate and its chain, for serverAuth and the host names that callers use."),
    "http_tls.key": SettingDoc("The private key."),
    "http_tls.ca": SettingDoc("The authority of client certificates. Without it, the node requests none."),
    "http_tls.require_client_certificate": SettingDoc("Refuses connections without a client certificate. Needs `ca`."),

    "access": SettingDoc("Without this section, there is no [access control](../operations/security.md)."),
    "access.metrics_open": SettingDoc("Serves `/metrics` without an identity."),
    "access.identities[]": SettingDoc(f"`access` needs this list of at most {access.IDENTITIES_MAX:,} callers."),
    "access.identities[].name": SettingDoc("The name in the audit log, which also owns the identity's sessions."),
    "access.identities[].bearer_sha256[]": SettingDoc(
        f"Up to {access.DIGESTS_MAX} SHA-256 digests of bearer tokens, from `holdfast credential new`."
    ),
    "access.identities[].certificate_names[]": SettingDoc(
        f"Up to {access.CERTIFICATE_NAMES_MAX} DNS names or URIs of client certificates. Needs `http_tls.ca`."
    ),
    "access.identities[].may[]": SettingDoc("Each entry grants rights to the identity."),
    "access.identities[].may[].rights[]": SettingDoc("A list of `acquire`, `read`, `force` and `admin`."),
    "access.identities[].may[].prefixes[]": SettingDoc(
        f"Up to {access.PREFIXES_MAX} key prefixes for each right. Without them, the rights cover all keys."
    ),

    "timing": SettingDoc(
        "Lower values shorten the pause after a leader has died, but cause needless elections when it is only slow.\n"
        "Raise all three together if the nodes are far apart or their machines pause."
    ),
    "timing.heartbeat_ms": SettingDoc(
        "The interval of the leader's heartbeats, below a third of `election_ms_min`.", _TIMING_RANGE
    ),
    "timing.election_ms_min": SettingDoc(
        "The shortest silence before an election. It should exceed the longest pause of a machine or disk.", _TIMING_RANGE
    ),
    "timing.election_ms_max": SettingDoc("The longest silence. Keep it well above the shortest, or votes split.", _TIMING_RANGE),

    "snapshots": SettingDoc(
        "A node replaces its journal by a snapshot in a second process, which briefly needs as much memory as the node.\n"
        "While a follower catches up, the leader's journal may grow to four times both thresholds.\n"
        f"{_PER_NODE}"
    ),
    "snapshots.after_entries": SettingDoc("The log entries that trigger a snapshot. A restart replays them.", _SNAPSHOTS_RANGE),
    "snapshots.after_mib": SettingDoc("The journal growth that triggers one sooner.", _SNAPSHOTS_RANGE),
    "snapshots.keep_entries": SettingDoc("The entries kept for nodes that were briefly disconnected.", _SNAPSHOTS_RANGE),
    "snapshots.scrub_seconds": SettingDoc(
        "The time between two [scrubs](../internals/engine.md#damage).", ValueRange(1, bounds.SCRUB_SECONDS_MAX)
    ),

    "history": SettingDoc(
        "A node deletes its oldest [events](../guide/lock-types.md#watches-and-history) when either bound is reached.\n"
        f"{_PER_NODE}"
    ),
    "history.retention_days": SettingDoc(f"The maximum age, up to {bounds.RETENTION_DAYS_MAX:,}. Fractions are allowed."),
    "history.size_mib_max": SettingDoc(
        "The maximum uncompressed size, capped at half of the file system.", ValueRange(1, bounds.HISTORY_MIB_MAX)
    ),

    "quotas[]": SettingDoc(
        f"Each of up to {QUOTAS_MAX} [quotas](../operations/operators.md#quotas) has either a `prefix` or an `owner`, "
        "and at least one positive limit.\nQuotas are [replicated](#replicated-limits), except for `acquires_per_second`."
    ),
    "quotas[].name": SettingDoc("The label in metrics, instead of the quota's position in the list."),
    "quotas[].prefix": SettingDoc("Covers all keys with this prefix."),
    "quotas[].owner": SettingDoc("Covers all sessions with this owner."),
    "quotas[].sessions": SettingDoc("Maximum open sessions. Needs `owner`.", POSITIVE_RANGE),
    "quotas[].holds": SettingDoc("Maximum held keys. A hold of three keys counts as three.", POSITIVE_RANGE),
    "quotas[].waiters": SettingDoc("Maximum keys that requests wait for.", POSITIVE_RANGE),
    "quotas[].acquires_per_second": SettingDoc(
        "Maximum rate at each node, so three nodes accept up to three times as many.", POSITIVE_RANGE
    ),

    "log": SettingDoc(f"{_PER_NODE} See also [the log's events](metrics.md#events)."),
}  # fmt: skip
"""The documentation of each setting, keyed by its path in cluster.yml."""

LIMIT_RANGES: Final[dict[str, ValueRange]] = {
    "keys_per_acquire_max": ValueRange(1, KEYS_PER_ACQUIRE_CEILING),
    "wait_ms_max": ValueRange(bounds.WAIT_MS_MAX_FLOOR, wire.INTEGER_MAX),
}
"""The ranges of the limits that do not accept every positive integer."""


class UndocumentedSetting(Exception):
    """A setting has no description, or `SETTINGS` describes a setting that does not exist."""


def render_config_reference() -> str:
    """Return the configuration reference as Markdown."""
    sections = dict(setting_paths.walk_sections(config.ClusterFile))
    paths = {field.path for fields in sections.values() for field in fields}
    if unknown := SETTINGS.keys() - paths:
        raise UndocumentedSetting(f"there is no such setting: {', '.join(sorted(unknown))}")
    parts = [PAGE_HEADER]
    for path, fields in sections.items():
        if path:
            parts.append(f"\n## `{path}`\n\n{SETTINGS[path].description}\n")
        own = [field for field in fields if field.path not in {*sections, "limits"}]
        parts.append(_render_table(map(_setting_row, own)))
    parts += [LIMITS_INTRO, REPLICATED_LIMITS_INTRO, _render_table(_limit_rows(Limits))]
    parts += [HTTP_LIMITS_INTRO, _render_table(_limit_rows(config.HttpLimits))]
    return "".join(parts)


def _setting_row(field: SettingField) -> _Row:
    setting = SETTINGS.get(field.path) or SettingDoc(_find_description(field))
    return field.name, _format_default(field), setting


def _limit_rows(owner: type) -> Iterator[_Row]:
    docs = attribute_docstrings(owner)
    for each in dataclasses.fields(owner):
        if type(each.default) is int:
            setting = SettingDoc(docs[each.name], LIMIT_RANGES.get(each.name))
            yield each.name, f"{each.default:,}", setting


def _find_description(field: SettingField) -> str:
    """Return a setting's attribute docstring, from its section's struct or from `ClusterConfig`, with its choices."""
    owner, _, name = field.path.removesuffix("[]").rpartition(".")
    struct = setting_paths.section_type_at_path(
        config.ClusterFile, f"$.{owner.replace('[]', '[0]')}" if owner else "$"
    )
    becomes = config.ClusterConfig if not owner else None
    for each in (struct, becomes):
        if each is not None and name in (docs := attribute_docstrings(each)):
            choices = get_args(field.type) if get_origin(field.type) is Literal else ()
            words = [f"`{word}`" for word in choices]
            if all(word in docs[name] for word in words):
                return docs[name]
            return f"{docs[name]} Values: {', '.join(words)}."
    raise UndocumentedSetting(
        f"{field.path}: put a docstring below it in {struct and struct.__name__}, or add it to SETTINGS"
    )


def attribute_docstrings(owner: type) -> dict[str, str]:
    """Return the first paragraph of each attribute docstring of a class, by name and joined into one line."""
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
            yield before.target.id, " ".join(after.value.value.partition("\n\n")[0].split())


def _format_default(field: SettingField) -> str:
    value = field.default
    if value is msgspec.NODEFAULT:
        return "required"
    if value is None:
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return f"{value:,}"
    return f"`{value}`" if value else "none"


def _render_table(rows: Iterable[_Row]) -> str:
    lines = ["| setting | default | meaning |", "|---|---|---|"]
    for name, default, setting in rows:
        meaning = setting.description.replace("|", "\\|")
        # A lower bound of 0 or 1 alone is not worth a sentence in each row.
        limits = setting.limits
        if limits is not None and (limits.low > 1 or limits.high < wire.INTEGER_MAX):
            meaning += f" Range: {limits}."
        lines.append(f"| `{name}` | {default} | {meaning} |")
    return "\n" + "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(render_config_reference())
