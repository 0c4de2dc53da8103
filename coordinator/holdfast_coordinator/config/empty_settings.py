"""Rejects settings that are present in cluster.yml but empty.

Commenting out a list's last item, or an unset template variable, leaves an empty setting. Treating it as absent could grant access
to every key or switch off TLS. Only the settings in `HARMLESS_IF_EMPTY` may be empty, so new settings are safe by default.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.text import spelling
from holdfast_coordinator.access import EMPTY_PREFIXES_REMEDY
from holdfast_coordinator.config.types import ConfigError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

HARMLESS_IF_EMPTY: Final = frozenset(
    {
        # Absent, these allow the least.
        *("insecure", "encrypted_by", "secondary_secret", "secondary_secret_file", "nodes[].redis"),
        *("access.metrics_open", "access.identities[].may"),
        *("access.identities[].bearer_sha256", "access.identities[].certificate_names"),
        # A quota needs one of the two, and its name is only a label.
        *("quotas[].prefix", "quotas[].owner", "quotas[].name"),
        # Without entries, these mean what they say.
        *("limits", "quotas"),
        # These have safe defaults.
        *("timing", "timing.*", "snapshots", "snapshots.*", "history", "history.*", "log", "log.*"),
        "epoch",
    }
)
"""The settings that count as absent if they are null or have no entries; `.*` stands for all settings of a section."""

_EFFECT_OF_ABSENCE: Final = {
    "access": "allow every caller everything",
    "raft_tls": "run without TLS between the nodes",
    "http_tls": "serve plain HTTP",
    "http_tls.ca": "ask for no client certificates",
    "http_tls.require_client_certificate": "accept connections without a client certificate",
    "secret": "run without a secret",
    "secret_file": "run without a secret",
    "console": "serve the console",
    "redis_databases": "keep the cluster's mode, which may be shared",
    "format_level_max": "let the format level rise, which cannot be undone",
}
_INDEX: Final = re.compile(r"\[\d+\]")


def reject_empty_settings(path: Path, document: Any, unused: Collection[str]) -> None:
    """Raise `ConfigError` for the first empty setting in a validated document, unless `HARMLESS_IF_EMPTY` lists the setting.

    `unused` names the settings that may be empty because another source, such as the environment, overrides them.
    """
    for where, value in _find_empty_values(document, "$"):
        setting = _INDEX.sub("[]", where).removeprefix("$.")
        is_listed = {setting, f"{setting.rpartition('.')[0]}.*"} & HARMLESS_IF_EMPTY
        # Blank text is not read as absent: it would be a prefix or a name that matches nothing.
        if setting in unused or (is_listed and not isinstance(value, str)):
            continue
        raise ConfigError(path, where, f"is empty; {_choose_remedy(setting)}")


def _choose_remedy(setting: str) -> str:
    if setting.endswith("prefixes"):
        return EMPTY_PREFIXES_REMEDY
    if setting in _EFFECT_OF_ABSENCE:
        return f"give it a value, or remove the setting to {_EFFECT_OF_ABSENCE[setting]}"
    return "give it a value, or remove it if its default is intended"


def _find_empty_values(value: Any, where: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for name, each in value.items():
            yield from _find_empty_values(each, f"{where}.{name}")
    elif isinstance(value, list) and value:
        for number, each in enumerate(value):
            yield from _find_empty_values(each, f"{where}[{number}]")
    elif value in (None, [], {}) or (
        isinstance(value, str) and not spelling.strip_invisible(value)
    ):
        yield where, value
